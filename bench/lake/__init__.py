"""Retraining, promotion and monitoring."""
