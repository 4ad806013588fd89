"""Numba kernels for weighted sums of embedding rows. They skip entries whose weight dropout has set to 0."""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import Index1, Real1, Real2, inline, kernel, supports_dtypes
from sparkdl.compiled.simd import (
    count_lanes,
    fill_vector,
    get_pointer,
    load_vector,
    multiply_add,
    prefetch,
    store_vector,
)

AHEAD = 16  # entries between the current row and the prefetched one


def sum_bags(table: Array, offsets: Array, indices: Array, weights: Array) -> Any:
    """Compute the weighted sum of the embeddings in each bag of indices, like PyTorch's `EmbeddingBag`."""
    if not supports_dtypes(table, weights) or not table.flags.c_contiguous:
        return NotImplemented
    y = np.zeros((len(offsets) - 1, table.shape[1]), table.dtype)
    offsets, indices, weights = map(np.ascontiguousarray, (offsets, indices, weights))
    _sum_embeddings_per_bag(table, offsets, indices, weights, y)
    return y


def sum_bags_grad(dtable: Array, offsets: Array, indices: Array, weights: Array, dy: Array) -> Any:
    """Backpropagate through an embedding bag, adding the embedding table's gradient to `dtable` in place."""
    if not supports_dtypes(dtable, weights, dy) or not dtable.flags.c_contiguous:
        return NotImplemented
    _accumulate_embedding_grad(dtable, *map(np.ascontiguousarray, (offsets, indices, weights, dy)))
    return None


@inline
def _prefetch_row(table: Any, indices: Any, m: int) -> None:
    """Start loading the table's row for an entry that follows entry m."""
    width = table.shape[1]
    row = get_pointer(table) + indices[min(m + AHEAD, len(indices) - 1)] * width
    for k in range(0, width, count_lanes(table)):
        prefetch(row + k)
    prefetch(row + (width - 1))


@inline
def _add_scaled(target: Any, source: Any, weight: Any, width: int) -> None:
    factor = fill_vector(target, weight)
    whole = width - width % count_lanes(target)
    for k in range(0, whole, count_lanes(target)):  # a masked store would stall the next load of its row
        store_vector(target + k, multiply_add(factor, load_vector(source + k), load_vector(target + k)))
    for k in range(whole, width):
        target[k] += weight * source[k]


@kernel
def _sum_embeddings_per_bag(table: Real2, offsets: Index1, indices: Index1, weights: Real1, y: Real2) -> None:
    width = table.shape[1]
    for n in range(len(y)):
        for m in range(offsets[n], offsets[n + 1]):
            _prefetch_row(table, indices, m)
            if weights[m] != 0:
                _add_scaled(get_pointer(y) + n * width, get_pointer(table) + indices[m] * width, weights[m], width)


@kernel
def _accumulate_embedding_grad(dtable: Real2, offsets: Index1, indices: Index1, weights: Real1, dy: Real2) -> None:
    width = dtable.shape[1]
    for n in range(len(dy)):
        for m in range(offsets[n], offsets[n + 1]):
            _prefetch_row(dtable, indices, m)
            if weights[m] != 0:
                _add_scaled(get_pointer(dtable) + indices[m] * width, get_pointer(dy) + n * width, weights[m], width)
