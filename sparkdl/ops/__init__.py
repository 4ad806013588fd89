"""Stateless numerical operations on NumPy arrays: the forward and backward computations of the layers."""
