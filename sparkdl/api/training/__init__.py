"""The `fit` entry point, its presets and resumption."""
