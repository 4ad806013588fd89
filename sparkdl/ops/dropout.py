"""Dropout's product with its mask; x, y (N, ...), kept (N, ...) of booleans."""

from __future__ import annotations

from sparkdl._typing import Array
from sparkdl.compiled import dispatch_to

__all__ = ["drop"]


@dispatch_to("sparkdl.ops.fast.dropout")
def drop(x: Array, kept: Array, rate: float) -> Array:
    """y = x / (1 - rate) where kept, else 0; x where kept for a rate of 1, which keeps nothing."""
    y: Array = x * kept
    if rate < 1:
        y *= 1 / (1 - rate)
    return y
