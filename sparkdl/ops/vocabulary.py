"""The output layer of a language model, in slices of rows, so that a batch's logits never exist at once."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.ops.matmul import matmul

LOGITS = 1 << 24  # in one slice


def iter_logits(h: Array, table: Array) -> Iterator[tuple[slice, Array]]:
    """Yield slices of the states h (T, D), with their logits (rows, V) for the embeddings `table` (V, D)."""
    step = max(1, LOGITS // len(table))
    for start in range(0, len(h), step):
        rows = slice(start, start + step)
        yield rows, matmul(h[rows], table.T)


def iter_token_losses(h: Array, table: Array, targets: Array) -> Iterator[tuple[slice, Array, Array]]:
    """Yield (row slice, cross-entropy (rows,), logit gradient (rows, V)) for chunks of the hidden states h (T, D)."""
    for rows, z in iter_logits(h, table):
        chosen = np.arange(len(z)), targets[rows]
        z -= z.max(axis=1, keepdims=True)
        own = z[chosen]
        total = np.exp(z, out=z).sum(axis=1)
        z /= total[:, None]
        z[chosen] -= 1
        yield rows, np.log(total) - own, z
