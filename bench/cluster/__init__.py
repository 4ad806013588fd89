"""Fits on Spark: overhead, failures and checkpoints."""
