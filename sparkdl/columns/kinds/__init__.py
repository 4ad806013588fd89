"""The column kinds. `base` has their contract, and `sparkdl.columns.column_types` their registry."""
