"""Embedding lookup and its gradient."""

from __future__ import annotations

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import dispatch_to


def embed(table: Array, at: Array) -> Array:
    """Look up the rows (M, D) of an embedding table (V, D) at the indices `at` (M,)."""
    return table.take(at, axis=0)


@dispatch_to("sparkdl.ops.fast.embedding")
def embed_grad(dtable: Array, at: Array, drows: Array) -> None:
    """Scatter-add the row gradients `drows` (M, D) into `dtable` (V, D) at the indices `at`, in place.

    NumPy's indexed += drops duplicate indices, so the rows are sorted by index and summed first.
    """
    if not len(at):
        return
    order = at.argsort(kind="stable")
    ordered = at[order]
    starts = np.flatnonzero(np.concatenate(([True], ordered[1:] != ordered[:-1])))
    dtable[ordered[starts]] += np.add.reduceat(drows[order], starts, axis=0)


@dispatch_to("sparkdl.ops.fast.embedding")
def scatter_columns(dy: Array, at: Array, width: int) -> Array:
    """Compute the gradient (N, width) of `x.take(at, axis=1)` from dy (N, M), for indices `at` in 0..width-1."""
    dx = np.zeros((width, len(dy)), dy.dtype)
    embed_grad(dx, at, dy.T)
    return dx.T
