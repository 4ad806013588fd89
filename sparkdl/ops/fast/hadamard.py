"""Numba kernel for `sparkdl.ops.hadamard`."""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import Real1, Real2, inline, kernel, supports_dtypes
from sparkdl.compiled.simd import count_lanes, fill_vector, get_pointer, load_vector, store_vector
from sparkdl.ops.hadamard import BLOCK
from sparkdl.ops.scratch import allocate_aligned


def rotate_blocks(x: Array) -> Any:
    """Apply the fast Walsh-Hadamard transform of size 64, as two transforms of size 8."""
    if x.shape[1] % BLOCK or not supports_dtypes(x):
        return NotImplemented
    y = allocate_aligned(x.shape, x.dtype)
    _transform_rows(np.ascontiguousarray(x), y, np.empty(x.shape[1], x.dtype))
    return y


@inline
def _transform_four(a: Any, b: Any, c: Any, d: Any) -> Any:
    return (a + b) + (c + d), (a - b) + (c - d), (a + b) - (c + d), (a - b) - (c - d)


@inline
def _transform_eight(source: Any, target: Any, part: int, scale: Any) -> None:
    """Write to `target` the size-8 Walsh-Hadamard transform across eight consecutive runs of `part` values."""
    for i in range(0, part, count_lanes(source)):
        at = source + i
        n = part - i
        low = _transform_four(
            load_vector(at, n), load_vector(at + part, n), load_vector(at + 2 * part, n), load_vector(at + 3 * part, n)
        )
        at = at + 4 * part
        high = _transform_four(
            load_vector(at, n), load_vector(at + part, n), load_vector(at + 2 * part, n), load_vector(at + 3 * part, n)
        )
        for j in range(4):
            store_vector(target + (i + j * part), (low[j] + high[j]) * scale, n)
            store_vector(target + (i + (j + 4) * part), (low[j] - high[j]) * scale, n)


@kernel
def _transform_rows(x: Real2, y: Real2, scratch: Real1) -> None:
    width = x.shape[1]
    scale = fill_vector(x, 8**-0.5)
    for row in range(len(x)):
        _transform_eight(get_pointer(x) + row * width, get_pointer(scratch), width // 8, scale)
        for start in range(0, width, width // 8):
            _transform_eight(
                get_pointer(scratch) + start, get_pointer(y) + (row * width + start), width // BLOCK, scale
            )
