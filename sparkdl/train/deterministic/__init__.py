"""Training that gives bitwise identical results for any number of workers."""
