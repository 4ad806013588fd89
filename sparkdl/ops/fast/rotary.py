"""Numba kernel for `sparkdl.ops.rotary`."""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import inline, kernel, supports_dtypes
from sparkdl.compiled.kernels import Strided4, get_entry_point
from sparkdl.compiled.simd import count_lanes, get_pointer, load_vector, store_vector


def rotate_halves(x: Array, cos: Array, sin: Array) -> Any:
    """Rotate the pairs of features in one pass. The result has the memory order of x."""
    operands = (x, np.broadcast_to(cos, x.shape), np.broadcast_to(sin, x.shape), np.empty_like(x))
    if not supports_dtypes(*operands) or any(each.strides[3] != each.itemsize for each in operands):
        return NotImplemented
    get_entry_point(_rotate_rows, x.dtype)(*operands)
    return operands[3]


@inline
def _locate_row(x: Any, sample: int, head: int, token: int) -> Any:
    return get_pointer(x) + (sample * x.strides[0] + head * x.strides[1] + token * x.strides[2]) // x.itemsize


@kernel
def _rotate_rows(x: Strided4, cos: Strided4, sin: Strided4, y: Strided4) -> None:
    half = x.shape[3] // 2
    for n in range(x.shape[0]):
        for t in range(x.shape[2]):
            for h in range(x.shape[1]):
                row = _locate_row(x, n, h, t)
                c = _locate_row(cos, n, h, t)
                s = _locate_row(sin, n, h, t)
                out = _locate_row(y, n, h, t)
                for i in range(0, half, count_lanes(x)):
                    count = half - i
                    j = half + i
                    u = load_vector(row + i, count)
                    v = load_vector(row + j, count)
                    store_vector(out + i, u * load_vector(c + i, count) - v * load_vector(s + i, count), count)
                    store_vector(out + j, v * load_vector(c + j, count) + u * load_vector(s + j, count), count)
