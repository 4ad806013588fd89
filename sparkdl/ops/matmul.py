"""Matrix products, and what is added to them in passing."""

from __future__ import annotations

import numpy as np

from sparkdl._typing import Array
from sparkdl.compiled import dispatch_to
from sparkdl.ops.norm import tile_channels, widen_rows

__all__ = ["add_matmul", "matmul"]


@dispatch_to("sparkdl.ops.fast.matmul")
def matmul(a: Array, b: Array, out: Array | None = None, bias: Array | None = None) -> Array:
    """a (..., R, K), b (..., K, C), bias (C,) or None -> a b + bias (..., R, C), in `out` if given.

    `out` must not share memory with the others.
    """
    out = np.matmul(a, b, out=out)
    if bias is not None and out.size:
        wide = widen_rows(out) if out.flags.c_contiguous else out  # NumPy is slow on short rows
        wide += tile_channels(bias, wide)
    return out


@dispatch_to("sparkdl.ops.fast.matmul")
def add_matmul(a: Array, b: Array, out: Array) -> Array:
    """a (..., R, K), b (..., K, C): out (..., R, C) += a b, in place."""
    out += a @ b
    return out
