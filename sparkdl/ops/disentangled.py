"""Disentangled attention (He et al. 2021, arXiv:2006.03654), whose scores also pair contents with distances.

q, k, v (N, h, T, d). Q, K (h, 2 T - 1, d) are the queries and the keys of the distances 1 - T, ..., T - 1:

    S[t, s] = q[t] k[s] + q[t] K[t - s] + Q[t - s] k[s],   y = softmax(S / sqrt(d)) v
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.ops.attention import attention_grad, biased_attention, compute_bias_grad


def disentangled_attention(q: Array, k: Array, v: Array, Q: Array, K: Array, out: Array) -> Array:
    """Write the result to `out` (N, h, T, d), and return the attention probabilities (N, h, T, T)."""
    bias = _view_pairs(q @ K.swapaxes(1, 2)) + _view_pairs((k @ Q.swapaxes(1, 2))[..., ::-1]).swapaxes(2, 3)
    bias /= math.sqrt(q.shape[3])
    return biased_attention(q, k, v, bias, out)


def disentangled_attention_grad(inputs: Sequence[Array], P: Array, dy: Array, grads: Sequence[Array]) -> None:
    """Backpropagate to the `inputs` q, k, v, Q and K. Overwrite the first three `grads`, and add to the other two."""
    q, k, v, Q, K = inputs
    dq, dk, dv, dQ, dK = grads
    attention_grad(q, k, v, P, dy, dq, dk, dv)
    dS = compute_bias_grad(v, P, dy) / math.sqrt(q.shape[3])
    by_query, by_key = np.zeros((2, *q.shape[:3], Q.shape[1]), q.dtype)
    _view_pairs(by_query)[...] = dS
    _view_pairs(by_key[..., ::-1])[...] = dS.swapaxes(2, 3)
    dq += by_query @ K
    dk += by_key @ Q
    dK += (by_query.swapaxes(2, 3) @ q).sum(axis=0)
    dQ += (by_key.swapaxes(2, 3) @ k).sum(axis=0)


def _view_pairs(A: Array) -> Array:
    """Return the view B (N, h, T, T) of scores A (N, h, T, 2 T - 1) by distance: B[t, s] = A[t, t - s + T - 1]."""
    tokens = A.shape[2]
    sample, head, row, column = A.strides
    strides = sample, head, row + column, -column
    return np.lib.stride_tricks.as_strided(A[..., tokens - 1 :], (*A.shape[:3], tokens), strides)
