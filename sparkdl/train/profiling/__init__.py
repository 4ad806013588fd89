"""Time and resource usage of a fit."""
