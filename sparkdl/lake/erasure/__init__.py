"""Removing the rows that a lake has lost from a registry."""
