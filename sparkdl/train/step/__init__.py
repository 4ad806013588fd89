"""Gradient computation for one training step."""
