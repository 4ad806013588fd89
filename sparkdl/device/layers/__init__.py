"""The forward passes of the built-in layers in PyTorch. Tensors are batch-first and channels-last, as in NumPy."""
