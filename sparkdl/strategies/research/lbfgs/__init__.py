"""Full-batch training with L-BFGS."""
