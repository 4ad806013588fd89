"""Conversion between dataclasses and plain data, shared by configurations, saved models and Spark ML params."""
