"""Training on one GPU, against PyTorch and transformers."""
