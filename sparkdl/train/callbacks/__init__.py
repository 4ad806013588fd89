"""Training callbacks."""

from sparkdl._compat import build_forwarding_getattr

__getattr__ = build_forwarding_getattr(__name__)
