"""Numba kernels for `sparkdl.ops.dropout`."""

from __future__ import annotations

from typing import Any

from sparkdl._typing import Array
from sparkdl.compiled import Bool1, Real, Real1, kernel, supports_dtypes
from sparkdl.ops.scratch import allocate_aligned

__all__ = ["apply_dropout"]


def apply_dropout(x: Array, kept: Array, rate: float) -> Any:
    """Apply dropout: zero x where the mask `kept` is False, and scale the rest by 1 / (1 - rate)."""
    if not supports_dtypes(x):
        return NotImplemented
    y = allocate_aligned(x.shape, x.dtype)
    scale = x.dtype.type(1 / (1 - rate) if rate < 1 else 1)
    _apply_dropout_mask(x.reshape(-1), kept.reshape(-1), scale, y.reshape(-1))
    return y


@kernel
def _apply_dropout_mask(x: Real1, kept: Bool1, scale: Real, y: Real1) -> None:
    for i in range(x.size):
        y[i] = x[i] * scale * kept[i]
