"""Conversion of PyTorch modules, optimizers and schedulers to the arguments of a fit."""
