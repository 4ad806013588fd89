"""Weighted sums of embedding rows and their gradient: products of a sparse (CSR) matrix with a dense one."""

from __future__ import annotations

from itertools import pairwise

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import dispatch_to
from sparkdl.ops.embedding import embed_grad

CHUNK_ENTRIES = 4096  # bounds the temporary array of row gradients


@dispatch_to("sparkdl.ops.fast.embedding_bag")
def sum_bags(table: Array, offsets: Array, indices: Array, weights: Array) -> Array:
    """Compute y (N, D), where y[n] sums `weights[m] * table[indices[m]]` over offsets[n] <= m < offsets[n + 1]."""
    y = np.empty((len(offsets) - 1, table.shape[1]), table.dtype)
    for n, (start, stop) in enumerate(pairwise(offsets.tolist())):
        y[n] = weights[start:stop] @ table.take(indices[start:stop], axis=0)
    return y


@dispatch_to("sparkdl.ops.fast.embedding_bag")
def sum_bags_grad(dtable: Array, offsets: Array, indices: Array, weights: Array, dy: Array) -> None:
    """Add the gradient of `sum_bags` for the output gradient `dy` (N, D) to `dtable` (V, D), in place."""
    rows = np.repeat(np.arange(len(dy)), np.diff(offsets))
    for start in range(0, len(rows), CHUNK_ENTRIES):
        chunk = slice(start, start + CHUNK_ENTRIES)
        embed_grad(dtable, indices[chunk], dy.take(rows[chunk], axis=0) * weights[chunk, None])
