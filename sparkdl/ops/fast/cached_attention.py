"""Numba kernel for `sparkdl.ops.cached_attention`, which reads each key and value once for all queries of a sample."""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import Index1, Real2, inline
from sparkdl.compiled.kernels import Index2, Real, Real4, float32_kernel
from sparkdl.compiled.simd import (
    count_lanes,
    fill_vector,
    get_pointer,
    load_vector,
    multiply_add,
    prefetch,
    store_vector,
    sum_of_elements,
)
from sparkdl.ops.fast.attention import LANES
from sparkdl.ops.fast.softmax import _apply_softmax_in_place

SLOTS = 4  # that are read together, and share each load of a query or a result


def attend_to_cache(q: Array, cache: Array, slots: Array, counts: Array, bias: Array) -> Any:
    """Return the attention's results (N, G, h, d) for the G queries q (N, G, h, d) of each of N samples."""
    if not q.dtype == cache.dtype == bias.dtype == np.float32 or q.shape[3] % LANES:
        return NotImplemented
    q, cache, slots, counts, bias = map(
        np.ascontiguousarray, (q, cache, slots, counts, bias.reshape(-1, slots.shape[1]))
    )
    weights = np.full((math.prod(q.shape[:3]), slots.shape[1] + SLOTS), -np.inf, q.dtype)
    _score_keys(q, cache, slots, counts, bias, 1 / math.sqrt(q.shape[3]), weights)
    _apply_softmax_in_place(weights, np.float32(1))
    y = np.zeros(q.shape, q.dtype)
    _mix_values(weights, cache, slots, counts, y)
    return y


@inline
def _locate_slots(table: Any, slots: Any, first: int, count: int) -> tuple[Any, Any, Any, Any]:
    """Return pointers to the entries `slots[first : first + 4]` of `table` (S, h, d).

    Only `count` slots are valid. Positions beyond them repeat the last valid slot.
    """
    start, size = get_pointer(table), table.shape[1] * table.shape[2]
    return (
        start + slots[min(first, count - 1)] * size,
        start + slots[min(first + 1, count - 1)] * size,
        start + slots[min(first + 2, count - 1)] * size,
        start + slots[min(first + 3, count - 1)] * size,
    )


@float32_kernel
def _score_keys(q: Real4, cache: Real4, slots: Index2, counts: Index1, bias: Real2, scale: Real, scores: Real2) -> None:
    samples, queries, heads, d = q.shape
    for n in range(samples):
        for t in range(0, counts[n], SLOTS):
            keys = _locate_slots(cache[0], slots[n], t, counts[n])
            upcoming = _locate_slots(cache[0], slots[n], t + SLOTS, counts[n])
            for h in range(heads):
                addends = bias[(n * heads + h) % len(bias)]
                for g in range(queries):
                    row = (n * queries + g) * heads + h
                    s0 = s1 = s2 = s3 = fill_vector(q, 0)
                    for j in range(h * d, (h + 1) * d, count_lanes(q)):
                        x = load_vector(get_pointer(q) + ((row - h) * d + j))
                        s0 = multiply_add(x, load_vector(keys[0] + j), s0)
                        s1 = multiply_add(x, load_vector(keys[1] + j), s1)
                        s2 = multiply_add(x, load_vector(keys[2] + j), s2)
                        s3 = multiply_add(x, load_vector(keys[3] + j), s3)
                    sums = sum_of_elements(s0), sum_of_elements(s1), sum_of_elements(s2), sum_of_elements(s3)
                    for i in range(min(SLOTS, counts[n] - t)):
                        scores[row, t + i] = scale * sums[i] + addends[t + i]
                _prefetch_head(upcoming, h, d)


@float32_kernel
def _mix_values(weights: Real2, cache: Real4, slots: Index2, counts: Index1, y: Real4) -> None:
    samples, queries, heads, d = y.shape
    for n in range(samples):
        for t in range(0, counts[n], SLOTS):
            values = _locate_slots(cache[1], slots[n], t, counts[n])
            upcoming = _locate_slots(cache[1], slots[n], t + SLOTS, counts[n])
            for h in range(heads):
                for g in range(queries):
                    row = (n * queries + g) * heads + h
                    w0, w1 = fill_vector(y, weights[row, t]), fill_vector(y, weights[row, t + 1])
                    w2, w3 = fill_vector(y, weights[row, t + 2]), fill_vector(y, weights[row, t + 3])
                    for j in range(h * d, (h + 1) * d, count_lanes(y)):
                        out = get_pointer(y) + ((row - h) * d + j)
                        total = multiply_add(w0, load_vector(values[0] + j), load_vector(out))
                        total = multiply_add(w1, load_vector(values[1] + j), total)
                        total = multiply_add(w2, load_vector(values[2] + j), total)
                        store_vector(out, multiply_add(w3, load_vector(values[3] + j), total))
                _prefetch_head(upcoming, h, d)


@inline
def _prefetch_head(entries: Any, head: int, d: int) -> None:
    for j in range(head * d, (head + 1) * d, 16):  # a cache line holds 16 values
        for entry in entries:
            prefetch(entry + j)
