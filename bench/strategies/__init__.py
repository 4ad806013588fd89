"""The training strategies against each other."""
