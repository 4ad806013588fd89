"""Numba kernels for weighted sums of embedding rows. They skip entries whose weight dropout has set to 0."""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.compiled import Index1, Real1, Real2, kernel, supports_dtypes

__all__ = ["sum_bags", "sum_bags_grad"]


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


@kernel
def _sum_embeddings_per_bag(table: Real2, offsets: Index1, indices: Index1, weights: Real1, y: Real2) -> None:
    for n in range(len(y)):
        target = y[n]
        for m in range(offsets[n], offsets[n + 1]):
            row, weight = table[indices[m]], weights[m]
            if weight != 0:
                for k in range(len(row)):
                    target[k] += weight * row[k]


@kernel
def _accumulate_embedding_grad(dtable: Real2, offsets: Index1, indices: Index1, weights: Real1, dy: Real2) -> None:
    for n in range(len(dy)):
        row = dy[n]
        for m in range(offsets[n], offsets[n + 1]):
            target, weight = dtable[indices[m]], weights[m]
            if weight != 0:
                for k in range(len(row)):
                    target[k] += weight * row[k]
