"""Self-attention over packed sequences. Sequences of equal length attend together, so that none needs padding.

The tokens are the rows of an array (T, heads + 2 key_heads, d), which holds the queries, the keys and the values.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator
from typing import Any

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from sparkdl._base.typing import Array
from sparkdl.nn.layers.transformer_options import TransformerOptions
from sparkdl.ops import attention as ops
from sparkdl.ops.disentangled import disentangled_attention, disentangled_attention_grad
from sparkdl.ops.scratch import allocate_aligned

RELATIVE_BUCKETS = 32
RELATIVE_DISTANCE = 128  # from which all distances share a bucket
MAX_WHOLE_TOKENS = 8192  # a longer sequence attends in blocks of queries, which bounds the memory of its scores
MAX_KEPT_KEYS = 1024  # with more keys per query, the backward pass computes the weights again, head by head


class PackedAttention:
    """Causal or bidirectional attention with an optional window. Adjacent sequences of equal `lengths` form a group."""

    def __init__(self, net: TransformerOptions, lengths: Array, for_backward: bool) -> None:
        self.net = net
        self.for_backward = for_backward
        self.groups = [(length, len(list(run))) for length, run in itertools.groupby(lengths.tolist())]
        self.tokens = int(lengths.sum())
        self.longest = int(lengths.max())
        self.own_heads = slice(None)  # those in a group's arrays

    def split_kinds(self, heads: Array) -> list[Array]:
        """Return views of the queries, the keys and the values."""
        first_value = self.net.heads + self.net._key_heads
        return [heads[:, : self.net.heads], heads[:, self.net.heads : first_value], heads[:, first_value:]]

    def forward(self, heads: Array, window: int) -> tuple[Array, Any]:
        """Return the results (T, heads, d), and the cache of the backward pass."""
        q, k, v = self.split_kinds(heads)
        if k.shape != q.shape:
            k, v = (np.repeat(each, q.shape[1] // each.shape[1], axis=1) for each in (k, v))
        y = allocate_aligned((self.tokens, *q.shape[1:]), q.dtype)
        weights = [self._attend(window, *group) for group in self._iter_groups(q, k, v, y)]
        return y, (q, k, v, weights, window)

    def backward(self, cache: Any, dy: Array) -> Array:
        """Return the gradient of the queries, keys and values."""
        q, k, v, weights, window = cache
        rows, heads, size = q.shape
        dheads = allocate_aligned((rows, 3 * heads, size), q.dtype)
        dheads[self.tokens :] = 0
        dq, dk, dv = dheads[:, :heads], dheads[:, heads : 2 * heads], dheads[:, 2 * heads :]
        for P, group in zip(weights, self._iter_groups(q, k, v, dy, dq, dk, dv), strict=True):
            self._backprop(window, P, *group)
        if self.net._key_heads == heads:
            return dheads
        shared = (each.reshape(rows, self.net._key_heads, -1, size).sum(axis=2) for each in (dk, dv))
        return np.concatenate([dq, *shared], axis=1)

    def _attend(self, window: int, *group: Array) -> Any:
        """Compute attention for one group (q, k, v, out) of equal-length sequences. Return the backward cache."""
        length = group[0].shape[2]
        keeps = self.for_backward and min(window or length, length) <= MAX_KEPT_KEYS
        weights = self._compute_weights(window, keeps, *group)
        return weights if keeps else None

    def _compute_weights(self, window: int, for_backward: bool, *group: Array) -> Any:
        q, k, v, out = group
        if q.shape[2] > (window or MAX_WHOLE_TOKENS):
            return ops.windowed_attention(q, k, v, window or q.shape[2], self.net.causal, out, for_backward)
        return ops.attention(q, k, v, None, self.net.causal, out, for_backward=for_backward)

    def _backprop(self, window: int, P: Any, *group: Array) -> None:
        """Backpropagate through attention for one group (q, k, v, dy, dq, dk, dv), writing to dq, dk and dv."""
        q, k, v, dy, dq, dk, dv = group
        if P is None:
            for head in range(q.shape[1]):
                self.own_heads = slice(head, head + 1)
                own = [each[:, self.own_heads] for each in group]
                self._backprop(window, self._compute_weights(window, True, *own[:3], np.empty_like(own[0])), *own)
            self.own_heads = slice(None)
        elif q.shape[2] > (window or MAX_WHOLE_TOKENS):
            ops.windowed_attention_grad(q, k, v, P, dy, dq, dk, dv)
        else:
            ops.attention_grad(q, k, v, P, dy, dq, dk, dv, causal=self.net.causal)

    def _iter_groups(self, *arrays: Array) -> Iterator[list[Array]]:
        """For each length, yield views (sequences, heads, length, d) of arrays (T, heads, d)."""
        start = 0
        for length, count in self.groups:
            rows = slice(start, start + count * length)
            yield [each[rows].reshape(count, length, *each.shape[1:]).transpose(0, 2, 1, 3) for each in arrays]
            start = rows.stop


class BiasedAttention(PackedAttention):
    """The attention of T5 and MPNet, which adds a bias for each head and distance to the scores.

    `bias` (heads, 2 * longest - 1) has one column per distance, in the order of `bucket_distances`. If `dbias` is set,
    the gradient of `bias` is accumulated in it.
    """

    bias: Array
    dbias: Array | None = None

    def bucket_distances(self) -> Array:
        """Return the row of the bias table for each distance from a key to a query, in ascending order of distance."""
        return bucket_relative_distances(np.arange(1 - self.longest, self.longest), self.net.causal)

    def _compute_weights(self, window: int, for_backward: bool, *group: Array) -> Any:
        q, k, v, out = group
        length = q.shape[2]
        by_key = sliding_window_view(self.bias, length, axis=1)[:, self.longest - length : self.longest][:, ::-1]
        bias = by_key[self.own_heads].swapaxes(1, 2)
        return ops.attention(q, k, v, None, self.net.causal, out, for_backward=for_backward, bias=bias)

    def _backprop(self, window: int, P: Any, *group: Array) -> None:
        if P is None:
            super()._backprop(window, P, *group)
            return
        q, k, v, dy, dq, dk, dv = group
        ops.attention_grad(q, k, v, P, dy, dq, dk, dv, causal=self.net.causal)
        if self.dbias is not None:
            for key, dscores in enumerate(ops.compute_bias_grad(v, P, dy).sum(axis=0).transpose(2, 0, 1)):
                self.dbias[self.own_heads, self.longest - 1 - key :][:, : q.shape[2]] += dscores


def bucket_relative_distances(distances: Array, causal: bool) -> Array:
    """Return the row of the relative bias table for each distance, which is a query's position minus a key's.

    Half of a direction's buckets hold one distance each. The others are spaced logarithmically up to a distance of 128.
    """
    buckets = RELATIVE_BUCKETS if causal else RELATIVE_BUCKETS // 2
    exact = buckets // 2
    growth = np.log(np.maximum(abs(distances), exact) / exact) / math.log(RELATIVE_DISTANCE / exact)
    far = exact + (growth * exact + 1e-9).astype(np.intp)  # a whole number must not round down
    near = np.minimum(abs(distances), far.clip(max=buckets - 1))
    return np.asarray(near if causal else near + buckets * (distances < 0))


class DisentangledAttention(PackedAttention):
    """DeBERTa's disentangled attention.

    The input has one row per token, followed by the projected relative position embeddings of `bucket_distances`.
    """

    def bucket_distances(self) -> Array:
        """Return the embedding index of each relative distance in the longest sequence, in ascending order of distance.

        In each direction, half of the buckets hold one distance each, and the others are spaced logarithmically.
        """
        buckets = self.net.distance_buckets
        exact = buckets // 2
        distances = np.arange(1 - self.longest, self.longest)
        growth = np.log(np.maximum(abs(distances), exact) / exact) / math.log((self.net.max_distance - 1) / exact)
        far = exact + np.ceil(growth * (exact - 1) - 1e-9).astype(np.intp)  # a whole number must not round up
        return np.asarray(np.clip(np.sign(distances) * np.minimum(abs(distances), far) + buckets, 0, 2 * buckets - 1))

    def _attend(self, window: int, *group: Array) -> Any:
        q, k, v, out, distance_q, distance_k, _ = group
        return disentangled_attention(q, k, v, distance_q, distance_k, out)

    def _backprop(self, window: int, P: Any, *group: Array) -> None:
        q, k, v, dy, dq, dk, dv, distance_q, distance_k, _, ddistance_q, ddistance_k, _ = group
        disentangled_attention_grad((q, k, v, distance_q, distance_k), P, dy, (dq, dk, dv, ddistance_q, ddistance_k))

    def _iter_groups(self, *arrays: Array) -> Iterator[list[Array]]:
        """Yield each group's token views, followed by views (heads, 2 length - 1, d) of its relative position rows."""
        zero = self.tokens + self.longest - 1
        for (length, _), group in zip(self.groups, super()._iter_groups(*arrays), strict=True):
            rows = slice(zero + 1 - length, zero + length)
            yield group + [each[rows].swapaxes(0, 1) for each in arrays if len(each) > self.tokens]


def start_attention(net: TransformerOptions, lengths: Array, for_backward: bool) -> PackedAttention:
    """Return the attention of a transformer for sequences of these lengths."""
    relative = BiasedAttention if net.relative_bias else DisentangledAttention if net.distance_buckets else None
    return (relative or PackedAttention)(net, lengths, for_backward)
