"""The rules that choose default hyperparameters from the data and the model, never from the cluster.

The recipes apply them, and `data/rules.py` says which of them a version of the defaults has.
"""
