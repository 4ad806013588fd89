"""Attention of a few queries to a key-value cache. Entries are addressed by slot index, so they are never moved."""

from __future__ import annotations

import math

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import dispatch_to
from sparkdl.ops.attention import softmax_in_place


@dispatch_to("sparkdl.ops.fast.cached_attention")
def attend_to_cache(q: Array, cache: Array, slots: Array, counts: Array, bias: Array) -> Array:
    """Return the attention outputs (N, G, h, d) for the queries q (N, G, h, d), with G queries for each of N samples.

    `cache` (2, S, h, d) holds the keys and values. Sample n attends to the entries at `slots[n, :counts[n]]`. `bias`
    (h, T) or (N, h, T) is added to the scaled scores, where T is the width of `slots`.
    """
    y = np.empty(q.shape, q.dtype)
    bias = np.broadcast_to(bias, (len(q), *bias.shape[-2:]))
    for n, count in enumerate(counts):
        k, v = cache[:, slots[n, :count]].swapaxes(1, 2)
        scores = q[n].swapaxes(0, 1) @ k.swapaxes(1, 2) / math.sqrt(q.shape[3]) + bias[n, :, None, :count]
        softmax_in_place(scores, 1.0)
        y[n] = (scores @ v).swapaxes(0, 1)
    return y
