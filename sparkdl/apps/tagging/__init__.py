"""Tagging: one class for each word of a text, or for each step of a recording."""
