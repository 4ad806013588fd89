"""Hierarchical parameter servers for clusters that span several zones."""
