"""Reverse-mode automatic differentiation of NumPy code."""
