"""Deduplication of a matrix's rows, so that a function is computed only once per distinct row."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.typing import Array


def find_distinct_rows(x: Array) -> tuple[Array, Array]:
    """Deduplicate x (N, width) bitwise. Return the indices of its distinct rows, and the inverse indices (N,)."""
    buffers = [None, pa.py_buffer(np.ascontiguousarray(x))]
    size = x.shape[1] * x.itemsize
    rows = pa.Array.from_buffers(pa.int64() if size == 8 else pa.binary(size), len(x), buffers)
    # Arrow's default pool would keep tens of megabytes.
    rows = pc.dictionary_encode(rows, memory_pool=pa.system_memory_pool())
    index = rows.indices.to_numpy()
    positions = np.empty(len(rows.dictionary), np.intp)
    positions[index] = np.arange(len(x))
    return positions, index


def apply_to_distinct_rows(function: Callable[[Array], Array], x: Array) -> Array:
    """Return `function(x)` for a row-wise function, computing it only once per distinct row of x (N, width)."""
    positions, index = find_distinct_rows(x)
    return function(x) if len(positions) == len(x) else function(x.take(positions, axis=0)).take(index, axis=0)
