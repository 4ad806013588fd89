"""Scoring and export of trained models."""
