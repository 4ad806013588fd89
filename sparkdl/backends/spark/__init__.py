"""Backends that run training workers as Spark tasks, in classic or Spark Connect sessions."""

from sparkdl._compat import forward_attributes

__getattr__ = forward_attributes(__name__)
