"""Dataset statistics, collected in one pass and merged across tasks."""

from sparkdl._compat import build_forwarding_getattr

__getattr__ = build_forwarding_getattr(__name__)
