"""Arithmetic on packed histories: a matrix with one row per event, in which each history is a run of rows."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.ops.attention import attention, attention_grad, softmax_in_place

MIN_PADDED_LENGTH = 4


def concat_ranges(starts: Array, lengths: Array) -> Array:
    """Concatenate `arange(start, start + length)` for each start and length."""
    return np.asarray(np.repeat(starts - np.cumsum(lengths) + lengths, lengths) + np.arange(lengths.sum()))


class Bucket(NamedTuple):
    """Histories of similar length, padded on the right. Under a causal mask, the padding affects no real position."""

    at: Array  # (N, T), the packed row of each position; padding repeats a history's last row
    is_real: Array  # (N, T)
    rows: Array  # `at[is_real]`


def iter_buckets(lengths: Array) -> Iterator[Bucket]:
    """Group the non-empty histories by the power of two above their length."""
    starts = np.cumsum(lengths) - lengths
    levels = np.frexp(np.maximum(lengths, MIN_PADDED_LENGTH) - 1)[1] * (lengths > 0)
    for level in np.unique(levels[levels > 0]):
        own = lengths[levels == level, None]
        positions = np.arange(own.max())
        at = starts[levels == level, None] + np.minimum(positions, own - 1)
        yield Bucket(at, positions < own, at[positions < own])


def attend_to_past(qkv: Array, buckets: list[Bucket]) -> tuple[Array, list[tuple[Array, Array]]]:
    """Apply causal attention with one head: qkv (E, 3 D) -> y (E, D), and the values that the gradient needs."""
    y = np.empty((len(qkv), qkv.shape[1] // 3), qkv.dtype)
    saved = []
    for bucket in buckets:
        padded = qkv.take(bucket.at, axis=0)[:, None]
        q, k, v = _split_in_three(padded)
        out = np.empty(q.shape, qkv.dtype)
        saved.append((padded, attention(q, k, v, None, True, out)))
        y[bucket.rows] = out[:, 0][bucket.is_real]
    return y, saved


def attend_to_past_grad(dy: Array, buckets: list[Bucket], saved: list[tuple[Array, Array]]) -> Array:
    """Backpropagate through `attend_to_past`: dy (E, D) -> dqkv (E, 3 D)."""
    dqkv = np.empty((len(dy), 3 * dy.shape[1]), dy.dtype)
    for bucket, (padded, P) in zip(buckets, saved, strict=True):
        dpadded = np.empty_like(padded)
        attention_grad(*_split_in_three(padded), P, _pad_with_zeros(dy, bucket)[:, None], *_split_in_three(dpadded))
        dqkv[bucket.rows] = dpadded[:, 0][bucket.is_real]
    return dqkv


def pool_past(h: Array, buckets: list[Bucket], transpose: bool = False) -> Array:
    """Compute y_t = sum_{s <= t} h_s / sqrt(t) within each history. With `transpose`, this is its own gradient."""
    y = np.empty(h.shape, h.dtype)
    for bucket in buckets:
        length = bucket.at.shape[1]
        M = (np.tri(length) / np.sqrt(np.arange(1, length + 1))[:, None]).astype(h.dtype)
        y[bucket.rows] = ((M.T if transpose else M) @ _pad_with_zeros(h, bucket))[bucket.is_real]
    return y


def pool_others(h: Array, lengths: Array) -> Array:
    """Compute y_t = sum_{s != t} h_s / sqrt(n - 1) within each history of n events. This is its own gradient."""
    lengths = lengths[lengths > 0]
    y: Array = np.repeat(np.add.reduceat(h, np.cumsum(lengths) - lengths), lengths, axis=0) - h
    y /= np.repeat(np.sqrt(np.maximum(lengths - 1, 1)), lengths).astype(h.dtype)[:, None]
    return y


def softmax_loss_in_place(logits: Array) -> Array:
    """Return the cross-entropies (T,) of the first column of logits (T, K), and replace them by their gradient."""
    first = logits[:, 0].copy()
    best = np.arange(len(logits)), logits.argmax(axis=1)
    top = logits[best]
    softmax_in_place(logits, 1.0)
    losses: Array = top - first - np.log(logits[best])  # the first column's probability may have underflowed
    logits[:, 0] -= 1
    return losses


def _split_in_three(qkv: Array) -> tuple[Array, Array, Array]:
    d = qkv.shape[-1] // 3
    return qkv[..., :d], qkv[..., d : 2 * d], qkv[..., 2 * d :]


def _pad_with_zeros(h: Array, bucket: Bucket) -> Array:
    padded = h.take(bucket.at, axis=0)
    padded[~bucket.is_real] = 0
    return padded
