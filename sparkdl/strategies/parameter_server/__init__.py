"""Sharded parameter servers, to which workers push gradients and from which they pull weights."""

from typing import TYPE_CHECKING

from sparkdl.lazy import export_lazily

if TYPE_CHECKING:
    from sparkdl.strategies.parameter_server.strategy import ParameterServer

export_lazily(__name__)

__all__ = ["ParameterServer"]
