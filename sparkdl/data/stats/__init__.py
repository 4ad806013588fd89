"""Dataset statistics, collected in one pass and merged across tasks."""

from sparkdl._compat import forward_attributes

__getattr__ = forward_attributes(__name__)
