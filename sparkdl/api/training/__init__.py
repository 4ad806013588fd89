"""The `fit` function, its default hyperparameters, and resuming from checkpoints."""
