"""Sharded parameter servers, to which workers push gradients and from which they pull weights."""

from sparkdl.strategies.parameter_server.strategy import ParameterServer

__all__ = ["ParameterServer"]
