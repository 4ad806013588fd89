"""Imported modules and losses, whose stored steps replay on the operators of ATen."""
