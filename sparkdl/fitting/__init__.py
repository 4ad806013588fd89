"""From the arguments of `fit` to a trained model. `fit.py` calls the steps, and each folder holds one."""
