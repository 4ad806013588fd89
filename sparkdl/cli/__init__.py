"""Implementation of the `sparkdl` command."""
