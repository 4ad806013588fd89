"""Weighted sums of embedded events, and their gradients.

`events` (M, G - 1 + K + C) concatenates the events of N histories, whose boundaries are `offsets` (N + 1,). Each row
holds G - 1 distances, K numeric inputs z and C category indices. The event's position from the end of its history is
prepended to the stored distances, which gives G distances d. With U (K + 1, D), E (V, D) and rates (G, H), an event's
embedding is `h = relu([z, 1] @ U + sum_c E[index_c])`, and its weights are `w = exp(-d @ rates)`.
"""

from __future__ import annotations

from itertools import pairwise

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import dispatch_to
from sparkdl.ops.embedding import embed_grad

MAX_DECAY = 30.0  # keeps the weights above the subnormal numbers


@dispatch_to("sparkdl.ops.fast.events")
def pool_events(events: Array, offsets: Array, U: Array, E: Array, rates: Array) -> tuple[Array, Array]:
    """Return the sums `w.T @ h` (N, H, D) and the total weights (N, H) of the histories."""
    *_, h, w = _embed_events(events, offsets, U, E, rates)
    h = np.column_stack([h, np.ones(len(h), h.dtype)])
    sums = np.empty((len(offsets) - 1, w.shape[1], h.shape[1]), h.dtype)
    for n, (start, stop) in enumerate(pairwise(offsets.tolist())):
        sums[n] = w[start:stop].T @ h[start:stop]
    return sums[..., :-1], sums[..., -1]


@dispatch_to("sparkdl.ops.fast.events")
def pool_events_grad(
    events: Array, offsets: Array, U: Array, E: Array, rates: Array, dsums: Array, dtotals: Array
) -> tuple[Array, Array, Array]:
    """Return the gradients of U, E and `rates`, given the gradients `dsums` and `dtotals` of `pool_events`' outputs."""
    d, z, index, h, w = _embed_events(events, offsets, U, E, rates)
    dh = np.empty_like(h)
    dw = dtotals.repeat(np.diff(offsets), axis=0)
    for n, (start, stop) in enumerate(pairwise(offsets.tolist())):
        dh[start:stop] = w[start:stop] @ dsums[n]
        dw[start:stop] += h[start:stop] @ dsums[n].T
    dh *= h > 0
    dE = np.zeros_like(E)
    for column in index:
        embed_grad(dE, column, dh)
    return z.T @ dh, dE, -d.T @ (dw * w)


def _embed_events(events: Array, offsets: Array, U: Array, E: Array, rates: Array) -> tuple[Array, ...]:
    """Return d (M, G), [z, 1] (M, K + 1), the indices (C, M), h (M, D) and w (M, H)."""
    distances, numbers, indices = np.split(events, np.cumsum([len(rates) - 1, len(U) - 1]), axis=1)
    positions = offsets[1:].repeat(np.diff(offsets)) - np.arange(1, len(events) + 1)
    d = np.column_stack([positions.astype(U.dtype), distances])
    z = np.column_stack([numbers, np.ones(len(events), U.dtype)])
    index = np.ascontiguousarray(indices.T, np.int64)
    h = np.maximum(z @ U + E[index].sum(axis=0), 0)
    return d, z, index, h, np.exp(-np.minimum(d @ rates, MAX_DECAY))
