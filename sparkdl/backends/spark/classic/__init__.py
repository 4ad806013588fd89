"""The backend for classic (non-Connect) Spark sessions."""
