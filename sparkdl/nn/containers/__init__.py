"""Layers composed of other layers."""
