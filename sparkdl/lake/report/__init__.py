"""The HTML report of all retraining runs."""
