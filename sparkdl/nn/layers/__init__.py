"""Built-in layers, one module per family."""
