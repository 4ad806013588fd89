"""The model registry and its run records."""
