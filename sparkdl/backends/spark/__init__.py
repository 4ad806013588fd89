"""Backends that run training workers as Spark tasks, in classic or Spark Connect sessions."""

from sparkdl._compat import build_forwarding_getattr

__getattr__ = build_forwarding_getattr(__name__)
