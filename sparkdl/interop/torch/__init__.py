"""Import of PyTorch modules. Only `importing` may be imported where PyTorch is not installed."""
