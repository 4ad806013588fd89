"""Virtual workers, which make results independent of the worker count."""
