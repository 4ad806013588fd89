"""Training as planned, and finishing the model."""
