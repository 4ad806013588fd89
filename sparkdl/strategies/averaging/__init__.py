"""Local SGD with periodic model averaging."""
