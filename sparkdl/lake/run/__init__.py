"""The steps of one retraining run."""
