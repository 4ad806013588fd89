"""The code that runs in each worker process: connection setup, training and progress reports to the driver."""

from sparkdl._compat import build_forwarding_getattr

__getattr__ = build_forwarding_getattr(__name__)
