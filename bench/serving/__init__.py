"""Scoring single rows and DataFrames."""
