"""The code that runs in each worker process: connection setup, training and progress reports to the driver."""

from sparkdl._compat import forward_attributes

__getattr__ = forward_attributes(__name__)
