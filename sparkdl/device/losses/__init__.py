"""The built-in losses in PyTorch, without their gradients."""
