"""Application of a boolean dropout mask."""

from __future__ import annotations

from sparkdl._typing import Array
from sparkdl.compiled import dispatch_to

__all__ = ["apply_dropout"]


@dispatch_to("sparkdl.ops.fast.dropout")
def apply_dropout(x: Array, kept: Array, rate: float) -> Array:
    """Compute x / (1 - rate) where the mask `kept` is True, and 0 elsewhere. A rate of 1 skips the scaling."""
    y: Array = x * kept
    if rate < 1:
        y *= 1 / (1 - rate)
    return y
