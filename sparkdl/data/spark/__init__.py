"""Materialization of Spark DataFrames as shards on the executors."""

from sparkdl._compat import forward_attributes

__getattr__ = forward_attributes(__name__)
