"""The PyTorch back end, which trains and scores on GPUs. NumPy remains the reference.

Layers and losses have only a forward pass here, and autograd fills the usual flat gradient vector. No other package
imports this one unless a job has a device, so jobs on CPUs need no PyTorch.
"""
