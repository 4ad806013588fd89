"""Weighted sums of embedded events, and their gradients. The M events of N histories lie one after another."""

from __future__ import annotations

from itertools import pairwise

import numpy as np

from sparkdl._base.typing import Array


def pool_events(z: Array, index: Array, weights: Array, offsets: Array, W: Array, E: Array) -> tuple[Array, Array]:
    """Embed each event as `h = relu(z @ W + sum_c E[index_c])`, and return each history's `weights.T @ h`, and h.

    z (M, K), index (M, C), weights (M, H), offsets (N + 1,), W (K, D), E (V, D) -> sums (N, H, D), h (M, D).
    """
    h = z @ W
    for column in index.T:
        h += E.take(column, axis=0)
    np.maximum(h, 0, out=h)
    sums = np.empty((len(offsets) - 1, weights.shape[1], W.shape[1]), W.dtype)
    for n, (start, stop) in enumerate(pairwise(offsets.tolist())):
        sums[n] = weights[start:stop].T @ h[start:stop]
    return sums, h


def pool_events_grad(h: Array, weights: Array, offsets: Array, dsums: Array) -> tuple[Array, Array]:
    """Return the gradients of the events' embeddings before the ReLU (M, D), and of their weights (M, H)."""
    dh = np.empty_like(h)
    dweights = np.empty_like(weights)
    for n, (start, stop) in enumerate(pairwise(offsets.tolist())):
        dh[start:stop] = weights[start:stop] @ dsums[n]
        dweights[start:stop] = h[start:stop] @ dsums[n].T
    return dh * (h > 0), dweights
