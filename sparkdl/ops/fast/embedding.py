"""Numba kernel for the embedding gradient: a scatter-add that needs no sorting."""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.compiled import Index1, Real2, kernel, supports_dtypes

__all__ = ["embed_grad"]


def embed_grad(dtable: Array, at: Array, drows: Array) -> Any:
    """Add the gradients `drows` of looked-up embeddings to the rows `at` of the table's gradient, in place."""
    if not supports_dtypes(dtable, drows) or not dtable.flags.c_contiguous:
        return NotImplemented
    _accumulate_embedding_grad(dtable, np.ascontiguousarray(at), np.ascontiguousarray(drows))
    return None


@kernel
def _accumulate_embedding_grad(dtable: Real2, indices: Index1, drows: Real2) -> None:
    for m in range(len(indices)):
        target, row = dtable[indices[m]], drows[m]
        for k in range(len(row)):
            target[k] += row[k]
