"""Inference of the features, the task and the network from the data, for `fit` and the command line."""
