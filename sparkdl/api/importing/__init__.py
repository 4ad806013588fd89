"""Turning a network that was trained elsewhere into a `TrainedModel`."""
