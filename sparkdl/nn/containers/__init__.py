"""Layers composed of other layers."""

from sparkdl._compat import forward_attributes

__getattr__ = forward_attributes(__name__)
