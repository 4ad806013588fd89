"""Numba kernels for `sparkdl.ops.events`, which embed, weight and sum one event at a time.

The backward pass recomputes the embeddings and the weights instead of storing them.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import Index1, Real1, Real2, inline, supports_dtypes
from sparkdl.compiled.kernels import Real3, float32_kernel
from sparkdl.compiled.simd import (
    count_lanes,
    fill_vector,
    get_pointer,
    load_vector,
    multiply_add,
    select_if_greater,
    store_vector,
)
from sparkdl.ops.events import MAX_DECAY
from sparkdl.ops.fast.elementary import _exp_of_vector

LANES = 16  # the widths are multiples of this, so that all vectors are whole


def pool_events(events: Array, offsets: Array, U: Array, E: Array, rates: Array) -> Any:
    """Return the weighted sums of the embedded events, and the total weights."""
    if not supports_dtypes(events, U, E, rates) or U.dtype != np.float32 or U.shape[1] % LANES:
        return NotImplemented
    heads = rates.shape[1]
    rates = _pad(rates)
    sums = np.zeros((len(offsets) - 1, heads, U.shape[1]), U.dtype)
    totals = np.zeros((len(sums), rates.shape[1]), U.dtype)
    _pool(events, offsets, U, E, rates, sums, totals, np.zeros(U.shape[1] + rates.shape[1], U.dtype))
    return sums, totals[:, :heads]


def pool_events_grad(
    events: Array, offsets: Array, U: Array, E: Array, rates: Array, dsums: Array, dtotals: Array
) -> Any:
    """Return the gradients of U, E and the rates."""
    if not supports_dtypes(events, U, E, rates, dsums, dtotals) or U.dtype != np.float32 or U.shape[1] % LANES:
        return NotImplemented
    rates = _pad(rates)
    dU, dE, drates = map(np.zeros_like, (U, E, rates))
    given = np.ascontiguousarray(dsums), _pad(dsums.transpose(0, 2, 1)), _pad(dtotals)
    _pool_grad(events, offsets, U, E, rates, *given, dU, dE, drates, np.zeros(U.shape[1] + rates.shape[1], U.dtype))
    return dU, dE, -drates[:, : dtotals.shape[1]]


def _pad(x: Array) -> Array:
    """Return a copy of x whose last axis is zero-padded to a multiple of LANES."""
    padded = np.zeros((*x.shape[:-1], -(-x.shape[-1] // LANES) * LANES), x.dtype)
    padded[..., : x.shape[-1]] = x
    return padded


@inline
def _add_product(total: Any, x: Any, count: int, matrix: Any, stride: int) -> Any:
    """Return the vector `total + x[:count] @ matrix`."""
    for i in range(count):
        total = multiply_add(fill_vector(matrix, x[i]), load_vector(matrix + i * stride), total)
    return total


@inline
def _add_outer(matrix: Any, stride: int, x: Any, count: int, vector: Any) -> None:
    """Add the outer product of `x[:count]` and a vector to a matrix, in place."""
    for i in range(count):
        row = matrix + i * stride
        store_vector(row, multiply_add(fill_vector(matrix, x[i]), vector, load_vector(row)))


@inline
def _embed_event(event: Any, width: int, position: int, U: Any, E: Any, rates: Any, h: Any) -> None:
    """Write an event's embedding to h, followed by its weights."""
    distances, numbers, dim, heads = len(rates) - 1, len(U) - 1, U.shape[1], rates.shape[1]
    for k in range(0, dim, count_lanes(U)):
        v = _add_product(
            load_vector(get_pointer(U) + (numbers * dim + k)), event + distances, numbers, get_pointer(U) + k, dim
        )
        for c in range(distances + numbers, width):
            v = v + load_vector(get_pointer(E) + (int(event[c]) * dim + k))
        store_vector(h + k, select_if_greater(v, fill_vector(U, 0), v, fill_vector(U, 0)))
    for k in range(0, heads, count_lanes(U)):
        first = get_pointer(rates) + k
        v = _add_product(fill_vector(U, position) * load_vector(first), event, distances, first + heads, heads)
        v = select_if_greater(v, fill_vector(U, MAX_DECAY), fill_vector(U, MAX_DECAY), v)
        store_vector(h + (dim + k), _exp_of_vector(fill_vector(U, 0) - v))


@float32_kernel
def _pool(
    events: Real2, offsets: Index1, U: Real2, E: Real2, rates: Real2, sums: Real3, totals: Real2, scratch: Real1
) -> None:
    width, (_, heads, dim), h = events.shape[1], sums.shape, get_pointer(scratch)
    for n in range(len(sums)):
        total = get_pointer(totals) + n * totals.shape[1]
        for m in range(offsets[n], offsets[n + 1]):
            _embed_event(get_pointer(events) + m * width, width, offsets[n + 1] - 1 - m, U, E, rates, h)
            for k in range(0, dim, count_lanes(U)):
                _add_outer(get_pointer(sums) + (n * heads * dim + k), dim, h + dim, heads, load_vector(h + k))
            for k in range(0, heads, count_lanes(U)):
                store_vector(total + k, load_vector(total + k) + load_vector(h + (dim + k)))


@float32_kernel
def _pool_grad(
    events: Real2,
    offsets: Index1,
    U: Real2,
    E: Real2,
    rates: Real2,
    dsums: Real3,
    transposed: Real3,
    dtotals: Real2,
    dU: Real2,
    dE: Real2,
    drates: Real2,
    scratch: Real1,
) -> None:
    width, (_, heads, dim), h = events.shape[1], dsums.shape, get_pointer(scratch)
    distances, numbers, padded = len(rates) - 1, len(U) - 1, rates.shape[1]
    zero = fill_vector(U, 0)
    for n in range(len(dsums)):
        for m in range(offsets[n], offsets[n + 1]):
            event, position = get_pointer(events) + m * width, offsets[n + 1] - 1 - m
            _embed_event(event, width, position, U, E, rates, h)
            for k in range(0, dim, count_lanes(U)):
                dh = _add_product(zero, h + dim, heads, get_pointer(dsums) + (n * heads * dim + k), dim)
                dh = select_if_greater(load_vector(h + k), zero, dh, zero)
                _add_outer(get_pointer(dU) + k, dim, event + distances, numbers, dh)
                bias = get_pointer(dU) + (numbers * dim + k)
                store_vector(bias, load_vector(bias) + dh)
                for c in range(distances + numbers, width):
                    row = get_pointer(dE) + (int(event[c]) * dim + k)
                    store_vector(row, load_vector(row) + dh)
            for k in range(0, heads, count_lanes(U)):
                dw = load_vector(get_pointer(dtotals) + (n * padded + k))
                dw = _add_product(dw, h, dim, get_pointer(transposed) + (n * dim * padded + k), padded)
                dw = dw * load_vector(h + (dim + k))
                first = get_pointer(drates) + k
                store_vector(first, multiply_add(fill_vector(U, position), dw, load_vector(first)))
                _add_outer(first + padded, padded, event, distances, dw)
