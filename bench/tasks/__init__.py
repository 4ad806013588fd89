"""Anomaly detection, forecasting and recommendation."""
