"""The kinds of columns and labels, which check, store and encode values for a network."""
