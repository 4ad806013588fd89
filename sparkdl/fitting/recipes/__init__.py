"""Recipes, which decide how a model is trained: its preprocessing, its network and its default hyperparameters."""
