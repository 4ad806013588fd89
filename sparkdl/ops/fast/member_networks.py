"""Numba kernel for `sparkdl.ops.member_networks`.

It passes a few rows at a time through all layers of an ensemble member, so that the activations stay in the L1 cache.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import Index2, Real1, Real2, inline, kernel, supports_dtypes
from sparkdl.compiled.emitter import BYTES
from sparkdl.compiled.kernels import Real3, Real4
from sparkdl.compiled.simd import (
    count_lanes,
    fill_vector,
    get_pointer,
    load_vector,
    multiply_add,
    store_vector,
    sum_of_elements,
)
from sparkdl.compiled.tiles import build_row_loop_intrinsic
from sparkdl.ops.fast.products import TILE_ROWS, TILE_VECTORS
from sparkdl.ops.member_networks import UNIT_MULTIPLE, Affine
from sparkdl.ops.scratch import allocate_aligned

ROWS = 4 * TILE_ROWS
_multiply = build_row_loop_intrinsic((TILE_ROWS, 1), TILE_VECTORS, whole=True)


def run_members(x: Array, index: Array, tables: Array, first: Affine, second: Affine, last: Affine) -> Any:
    """Compiled version of `ops.member_networks.run_members`."""
    units = tables.shape[2]
    if not supports_dtypes(x, tables, *first, *second, *last) or units % UNIT_MULTIPLE:
        return NotImplemented
    W1, W2 = _pack(first[0]), _pack(second[0][None])
    arrays = map(np.ascontiguousarray, (x, index, tables, W1, first[1], W2, second[1], last[0].swapaxes(1, 2)))
    y = np.tile(last[1], (len(x), 1, 1))
    _run_members(*[*arrays, allocate_aligned((2, ROWS, units), x.dtype), y])
    return y


def _pack(W: Array) -> Array:
    """Cut matrices (K, D, H) into panels (K, H / P, D, P) that are as wide as a tile."""
    width = TILE_VECTORS * BYTES // W.itemsize
    view = W.reshape(*W.shape[:2], W.shape[2] // width, width).swapaxes(1, 2)
    panels = allocate_aligned(view.shape, W.dtype)
    panels[...] = view
    return panels


@kernel
def _run_members(
    x: Real2, index: Index2, tables: Real3, W1: Real4, b1: Real2, W2: Real4, b2: Real1, W3: Real3, h: Real3, y: Real3
) -> None:
    """Add the outputs to y. W1 and W2 are packed, W3 is transposed, and h is scratch memory for both hidden layers."""
    members, size, units = tables.shape
    width = x.shape[1]
    panel = TILE_VECTORS * count_lanes(x)
    h1 = get_pointer(h)
    h2 = h1 + ROWS * units
    zero = x.dtype.type(0)
    for k in range(members):
        for start in range(0, len(x), ROWS):
            rows = min(ROWS, len(x) - start)
            for n in range(rows):
                for j in range(0, units, 4 * count_lanes(x)):
                    table = get_pointer(tables) + (k * size * units + j)
                    _sum_rows(table, units, index, start + n, get_pointer(b1) + (k * units + j), h1 + (n * units + j))
            for j in range(0, units, panel):
                a, b = (
                    (get_pointer(x), start * width, width, 0, 1),
                    (get_pointer(W1), (k * units + j) * width, 0, panel),
                )
                _multiply(a, b, (h1, j, units), (h1, j, units, zero), (1, width), rows, panel)
            for j in range(0, units, panel):
                a, b = (h1, 0, units, 0, 1), (get_pointer(W2), j * units, 0, panel)
                _multiply(a, b, (h2, j, units), (get_pointer(b2), j, 0, zero), (1, units), rows, panel)
            for c in range(y.shape[2]):
                weights = get_pointer(W3) + (k * y.shape[2] + c) * units
                for n in range(rows):
                    total = fill_vector(x, 0)
                    for j in range(0, units, count_lanes(x)):
                        total = multiply_add(load_vector(h2 + (n * units + j)), load_vector(weights + j), total)
                    y[start + n, k, c] += sum_of_elements(total)


@inline
def _sum_rows(table: Any, stride: int, index: Any, n: int, bias: Any, out: Any) -> None:
    """Write `bias` plus the sum of the rows `index[n]` of `table` to `out`, for a width of four SIMD vectors."""
    lanes = count_lanes(table)
    a, b = load_vector(bias), load_vector(bias + lanes)
    c, d = load_vector(bias + 2 * lanes), load_vector(bias + 3 * lanes)
    for i in range(index.shape[1]):
        row = table + index[n, i] * stride
        a, b = a + load_vector(row), b + load_vector(row + lanes)
        c, d = c + load_vector(row + 2 * lanes), d + load_vector(row + 3 * lanes)
    store_vector(out, a)
    store_vector(out + lanes, b)
    store_vector(out + 2 * lanes, c)
    store_vector(out + 3 * lanes, d)
