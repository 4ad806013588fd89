"""Helpers that every package may import. They import only each other and `sparkdl.errors`."""
