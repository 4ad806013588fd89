"""Scaled dot-product attention (Vaswani et al. 2017), several heads at once.

q, y (N, h, T, d), k, v (N, h, S, d), P (N, h, T, S), keep (N, S) or None for all keys:

    P = softmax(q k^T / sqrt(d)) over the unmasked keys,   y = P v

With `causal`, query t attends to keys 0..t only. A fully masked query gives y = 0. Samples are processed in cache-sized
blocks. Only the last axis must be contiguous.
"""

from __future__ import annotations

import math

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import dispatch_to
from sparkdl.ops.scratch import allocate_aligned, iter_batch_slices

BLOCK_ELEMENTS = 1 << 16  # scores in one block
WINDOW_QUERIES = 64  # that attend together; each also scores the keys that only the others see


@dispatch_to("sparkdl.ops.fast.attention")
def attention(
    q: Array, k: Array, v: Array, keep: Array | None, causal: bool, out: Array, *, for_backward: bool = True,
    bias: Array | None = None,
) -> Array:  # fmt: skip
    """Compute scaled dot-product attention for h heads, writing the result to `out` (N, h, T, d).

    Return the attention probabilities (N, h, T, S) of the T queries over the S keys. Without `for_backward`, the
    result may be empty. `bias` is broadcast and added to the scaled scores. The head size of v and `out` may differ
    from that of q and k.
    """
    P = allocate_aligned((*q.shape[:3], k.shape[2]), q.dtype)
    scale = 1 / math.sqrt(q.shape[3])
    future = np.triu(np.ones(P.shape[2:], bool), 1) if causal else None
    for rows in iter_batch_slices(P, BLOCK_ELEMENTS):
        S = P[rows]
        np.matmul(q[rows], k[rows].transpose(0, 1, 3, 2), out=S)
        if bias is not None:  # a mask of the smallest float would overflow if it were scaled instead
            S *= scale
            S += np.broadcast_to(bias, P.shape)[rows]
        if keep is not None:
            np.copyto(S, -np.inf, where=~keep[rows, None, None])
        if future is not None:
            np.copyto(S, -np.inf, where=future)
        softmax_in_place(S, scale if bias is None else 1.0)
        np.matmul(S, v[rows], out=out[rows])
    return P


@dispatch_to("sparkdl.ops.fast.attention")
def attention_grad(
    q: Array, k: Array, v: Array, P: Array, dy: Array, dq: Array, dk: Array, dv: Array, *, causal: bool = False
) -> None:
    """Backpropagate through attention, writing the query, key and value gradients to dq, dk and dv.

    With dP = dy v^T: dS = P (dP - <dP, P>) / sqrt(d), dq = dS k, dk = dS^T q, dv = P^T dy. `causal` allows
    skipping the zeros of P, if the forward pass was causal.
    """
    for rows in iter_batch_slices(P, BLOCK_ELEMENTS):
        p, d = P[rows], dy[rows]
        np.matmul(p.transpose(0, 1, 3, 2), d, out=dv[rows])
        S = d @ v[rows].transpose(0, 1, 3, 2)
        softmax_grad_in_place(S, p, 1 / math.sqrt(q.shape[3]))
        np.matmul(S, k[rows], out=dq[rows])
        np.matmul(S.transpose(0, 1, 3, 2), q[rows], out=dk[rows])


def biased_attention(q: Array, k: Array, v: Array, bias: Array, out: Array) -> Array:
    """Like `attention` without masks, but add the top left corner of `bias` (..., T, S) to the scaled scores."""
    scale = 1 / math.sqrt(q.shape[3])
    P = allocate_aligned((*q.shape[:3], k.shape[2]), q.dtype)
    np.matmul(q, k.transpose(0, 1, 3, 2), out=P)
    P += bias[..., : P.shape[2], : P.shape[3]] / scale
    softmax_in_place(P, scale)
    np.matmul(P, v, out=out)
    return P


def compute_bias_grad(v: Array, P: Array, dy: Array) -> Array:
    """Return the gradient (N, h, T, S) of the bias of `biased_attention`. `attention_grad` gives the others."""
    dS: Array = dy @ v.transpose(0, 1, 3, 2)
    softmax_grad_in_place(dS, P, 1.0)
    return dS


def windowed_attention(
    q: Array, k: Array, v: Array, window: int, causal: bool, out: Array, for_backward: bool
) -> list[tuple[slice, slice, Array]]:
    """Compute self-attention between tokens less than `window` apart, in time proportional to the window.

    With `for_backward`, return (query slice, key slice, probabilities) for each block of queries, and otherwise [].
    """
    blocks = []
    positions = np.arange(q.shape[2])
    for start in range(0, len(positions), WINDOW_QUERIES):
        queries = slice(start, start + WINDOW_QUERIES)
        keys = slice(max(0, start + 1 - window), queries.stop if causal else queries.stop + window - 1)
        offsets = positions[keys] - positions[queries, None]
        mask = np.where((-window < offsets) & (offsets < (1 if causal else window)), 0, -np.inf).astype(q.dtype)
        P = biased_attention(q[:, :, queries], k[:, :, keys], v[:, :, keys], mask, out[:, :, queries])
        if for_backward:
            blocks.append((queries, keys, P))
    return blocks


def windowed_attention_grad(
    q: Array, k: Array, v: Array, blocks: list[tuple[slice, slice, Array]], dy: Array, dq: Array, dk: Array, dv: Array
) -> None:
    """Backpropagate through `windowed_attention`, writing the query, key and value gradients to dq, dk and dv."""
    dk[...] = dv[...] = 0
    for queries, keys, P in blocks:
        dkeys, dvalues = np.empty((2, *k[:, :, keys].shape), k.dtype)
        inputs = q[:, :, queries], k[:, :, keys], v[:, :, keys]
        attention_grad(*inputs, P, dy[:, :, queries], dq[:, :, queries], dkeys, dvalues)
        dk[:, :, keys] += dkeys
        dv[:, :, keys] += dvalues


@dispatch_to("sparkdl.ops.fast.softmax")
def softmax_in_place(S: Array, scale: float) -> None:
    """Replace the scores S (..., T) by softmax(scale S), in place. A fully masked row becomes zeros."""
    top = S.max(axis=-1, keepdims=True)
    np.copyto(top, 0, where=top == -np.inf)  # avoids -inf - -inf in fully masked rows
    S -= top
    S *= scale
    np.exp(S, out=S)
    total = S.sum(axis=-1, keepdims=True)
    np.copyto(total, 1, where=total == 0)
    S /= total


@dispatch_to("sparkdl.ops.fast.softmax")
def softmax_grad_in_place(S: Array, P: Array, scale: float) -> None:
    """Backpropagate through the attention softmax in place: S <- scale P (S - <S, P>).

    P holds the attention probabilities. S holds their gradient on entry, and the gradient of the scores on return.
    """
    S -= np.einsum("nhqk,nhqk->nhq", S, P)[..., None]
    S *= P
    S *= scale
