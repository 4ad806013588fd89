"""Evaluation, calibration, feature importance and reports."""
