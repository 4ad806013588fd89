"""The packed transformer in PyTorch, which serves every family of pretrained models."""
