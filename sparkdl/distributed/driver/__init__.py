"""Launch and supervision of ranks on the driver."""
