"""File readers and Arrow conversion."""
