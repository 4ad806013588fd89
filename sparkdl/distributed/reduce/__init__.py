"""Gradient reduction across ranks."""
