"""Sparse updates of embedding tables."""
