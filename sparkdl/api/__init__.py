"""The main entry points: train, load and apply models."""
