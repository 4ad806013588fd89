"""Converting the arguments of `fit` to objects."""
