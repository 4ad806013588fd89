"""Layer, group and RMS normalization, computed in cache-sized blocks.

Layer norm takes x (R, D) and returns mean and inv as (R, 1), where inv = 1 / sqrt(var + eps). Group norm takes x (N, P,
C) with P pixels and returns them as (N, 1, C), repeated for each channel of a group. Variances are computed from
centered values to avoid cancellation.
"""

from __future__ import annotations

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import dispatch_to
from sparkdl.ops.scratch import iter_batch_slices

BLOCK_ELEMENTS = 1 << 16  # a block of rows stays in the cache


@dispatch_to("sparkdl.ops.fast.layer_norm")
def layer_norm(x: Array, gamma: Array, beta: Array, eps: float) -> tuple[Array, Array, Array]:
    """Normalize the rows of x (R, D). Return y = gamma (x - mean) inv + beta, the mean and inv = 1 / std."""
    y, mean, inv = np.empty_like(x), np.empty((len(x), 1), x.dtype), np.empty((len(x), 1), x.dtype)
    weights = np.full((x.shape[1], 1), 1 / x.shape[1], x.dtype)
    for rows in iter_batch_slices(x, BLOCK_ELEMENTS):
        out = y[rows]
        np.matmul(x[rows], weights, out=mean[rows])
        np.subtract(x[rows], mean[rows], out=out)
        var = np.einsum("rd,rd->r", out, out)[:, None] / x.shape[1]
        np.divide(1, np.sqrt(var + eps), out=inv[rows])
        out *= inv[rows]
        out *= gamma
        out += beta
    return y, mean, inv


@dispatch_to("sparkdl.ops.fast.layer_norm")
def layer_norm_grad(x: Array, dy: Array, gamma: Array, mean: Array, inv: Array) -> tuple[Array, Array, Array]:
    """Return the layer norm gradients dx, dgamma and dbeta. With h = (x - mean) inv and d = gamma dy:

    dx = inv (d - <d> - h <d h>), <> the mean over the row (Ba et al. 2016).

    `mean` and `inv` = 1 / std are those that the forward pass returned.
    """
    dx, dgamma, dbeta = np.empty_like(x), np.zeros_like(gamma), np.zeros_like(gamma)
    weights = gamma[:, None] / x.shape[1]
    for rows in iter_batch_slices(x, BLOCK_ELEMENTS):
        h, d, out = (x[rows] - mean[rows]) * inv[rows], dy[rows], dx[rows]
        dbeta += d.sum(axis=0)
        np.multiply(d, h, out=out)
        dgamma += out.sum(axis=0)
        h *= out @ weights
        h += d @ weights
        np.multiply(d, gamma, out=out)
        out -= h
        out *= inv[rows]
    return dx, dgamma, dbeta


@dispatch_to("sparkdl.ops.fast.layer_norm")
def group_norm(x: Array, groups: int, gamma: Array, beta: Array, eps: float) -> tuple[Array, Array, Array]:
    """Normalize each channel group of each sample of x (N, P, C). Return y, the mean and inv = 1 / std."""
    y, shape = np.empty_like(x), (len(x), 1, x.shape[2])
    mean, inv = np.empty(shape, x.dtype), np.empty(shape, x.dtype)
    for rows in iter_batch_slices(x, BLOCK_ELEMENTS):
        mean[rows] = _compute_group_means(x[rows].sum(axis=1), groups, x.shape[1])
        out = np.subtract(x[rows], mean[rows], out=y[rows])
        var = _compute_group_means(np.einsum("npc,npc->nc", out, out), groups, x.shape[1])
        np.divide(1, np.sqrt(var + eps), out=inv[rows])
        out *= inv[rows] * gamma
        out += beta
    return y, mean, inv


@dispatch_to("sparkdl.ops.fast.layer_norm")
def group_norm_grad(
    x: Array, dy: Array, groups: int, gamma: Array, mean: Array, inv: Array
) -> tuple[Array, Array, Array]:
    """Return the group norm gradients dx (N, P, C), dgamma (C,) and dbeta (C,) (Wu & He 2018).

    `mean` and `inv` = 1 / std are those that the forward pass returned.
    """
    dx, dgamma, dbeta = np.empty_like(x), np.zeros_like(gamma), np.zeros_like(gamma)
    for rows in iter_batch_slices(x, BLOCK_ELEMENTS):
        h, d, out = (x[rows] - mean[rows]) * inv[rows], dy[rows], dx[rows]
        d_sum, dh_sum = d.sum(axis=1), np.einsum("npc,npc->nc", d, h)
        dbeta += d_sum.sum(axis=0)
        dgamma += dh_sum.sum(axis=0)
        h *= _compute_group_means(dh_sum * gamma, groups, x.shape[1])
        np.multiply(d, gamma, out=out)
        out -= h
        out -= _compute_group_means(d_sum * gamma, groups, x.shape[1])
        out *= inv[rows]
    return dx, dgamma, dbeta


@dispatch_to("sparkdl.ops.fast.layer_norm")
def rms_norm(x: Array, gamma: Array, eps: float) -> tuple[Array, Array]:
    """Normalize the rows of x (R, D). Return y = gamma x inv and inv = 1 / sqrt(mean(x^2) + eps) (R, 1)."""
    y, inv = np.empty_like(x), np.empty((len(x), 1), x.dtype)
    for rows in iter_batch_slices(x, BLOCK_ELEMENTS):
        square = np.einsum("rd,rd->r", x[rows], x[rows])[:, None] / x.shape[1]
        np.divide(1, np.sqrt(square + eps), out=inv[rows])
        out = np.multiply(x[rows], inv[rows], out=y[rows])
        out *= gamma
    return y, inv


@dispatch_to("sparkdl.ops.fast.layer_norm")
def rms_norm_grad(x: Array, dy: Array, gamma: Array, inv: Array) -> tuple[Array, Array]:
    """Return the RMS norm gradients dx (R, D) and dgamma (D,).

    With h = x inv and d = gamma dy, dx = inv (d - h mean(d h)) (Zhang & Sennrich 2019).
    """
    dx, dgamma = np.empty_like(x), np.zeros_like(gamma)
    weights = gamma[:, None] / x.shape[1]
    for rows in iter_batch_slices(x, BLOCK_ELEMENTS):
        h, out = x[rows] * inv[rows], dx[rows]
        np.multiply(dy[rows], h, out=out)
        dgamma += out.sum(axis=0)
        h *= out @ weights
        np.multiply(dy[rows], gamma, out=out)
        out -= h
        out *= inv[rows]
    return dx, dgamma


def _compute_group_means(sums: Array, groups: int, pixels: int) -> Array:
    """Convert per-channel sums (n, C) to group means, repeated for each channel (n, 1, C)."""
    n, c = sums.shape
    means = sums.reshape(n, groups, c // groups).sum(axis=2) / (pixels * (c // groups))
    per_channel: Array = means.repeat(c // groups, axis=1)[:, None]
    return per_channel
