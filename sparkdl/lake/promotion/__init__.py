"""Comparison of a candidate model with the production version."""
