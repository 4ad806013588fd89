"""Data quality and drift checks."""
