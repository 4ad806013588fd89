"""Column types, vocabularies and feature encoding for tabular data."""
