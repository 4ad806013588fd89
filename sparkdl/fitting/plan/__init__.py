"""Choosing the network, the hyperparameters, the workers and the starting point of a fit."""
