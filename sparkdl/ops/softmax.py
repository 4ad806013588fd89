"""Softmax and related functions over the last axis. Each subtracts the row maximum to avoid overflow."""

from __future__ import annotations

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import dispatch_to


@dispatch_to("sparkdl.ops.fast.softmax")
def softmax(z: Array) -> Array:
    """Compute the softmax over the last axis of the logits z: y_k = e^z_k / sum_j e^z_j."""
    y: Array = np.exp(z - z.max(axis=-1, keepdims=True))
    y /= y.sum(axis=-1, keepdims=True)
    return y


@dispatch_to("sparkdl.ops.fast.softmax")
def softmax_grad(y: Array, dy: Array) -> Array:
    """Compute dz = y (dy - <y, dy>), the product with the full Jacobian diag(y) - y y^T. y, dy, dz (..., K)."""
    # dz is invariant to a constant shift of dy. Subtracting the first entry makes dz exactly 0 for a constant dy,
    # despite rounding in sum(y).
    d = dy - dy[..., :1]
    dz: Array = y * (d - (y * d).sum(axis=-1, keepdims=True))
    return dz


@dispatch_to("sparkdl.ops.fast.softmax")
def log_softmax(z: Array) -> Array:
    """Compute the log-softmax over the last axis of the logits z: y_k = z_k - log sum_j e^z_j."""
    y: Array = z - z.max(axis=-1, keepdims=True)
    y -= np.log(np.exp(y).sum(axis=-1, keepdims=True))
    return y


def log_softmax_grad(y: Array, dy: Array) -> Array:
    """Compute the input gradient of log-softmax from its output y (..., K): dz = dy - e^y sum_k dy_k."""
    dz: Array = dy - np.exp(y) * dy.sum(axis=-1, keepdims=True)
    return dz


@dispatch_to("sparkdl.ops.fast.softmax")
def gather_log_softmax(z: Array, y: Array) -> tuple[Array, Array]:
    """Compute the log-softmax (N,) of the logits z (N, K) at the valid classes y (N,).

    Also return each row's maximum and the sum of its shifted exponentials (N, 2), which the gradient reuses.
    """
    top = z.max(axis=1)
    total = np.exp(z - top[:, None]).sum(axis=1)
    return z[np.arange(len(z)), y] - top - np.log(total), np.column_stack([top, total])


@dispatch_to("sparkdl.ops.fast.softmax")
def gather_log_softmax_grad(z: Array, y: Array, shifts: Array, dy: Array) -> Array:
    """Compute the gradient of `gather_log_softmax`: dz_k = dy (1(k = y) - softmax(z)_k)."""
    dz: Array = np.exp(z - shifts[:, :1]) * (-dy / shifts[:, 1])[:, None]
    dz[np.arange(len(z)), y] += dy
    return dz


@dispatch_to("sparkdl.ops.fast.softmax")
def cross_entropy_and_grad(z: Array, y: Array, a: Array, w: Array, u: Array | None) -> tuple[float, Array]:
    """Return the summed softmax cross-entropy and its gradient dz (N, K).

    The target is q_nk = a_n 1(k = y_n) + w_n u_k. With p = softmax(z), the loss is -sum q log p and dz = p sum_k q - q.

    Args:
        z: Logits (N, K).
        y: Class indices (N,).
        a: Float64 weights (N,) of the true classes.
        w: Float64 weights (N,) of the label smoothing term.
        u: Float64 label smoothing mass per class (K,), or None for no smoothing.
    """
    at, log_p = np.arange(len(z)), log_softmax(z)
    loss, total = -float(a @ log_p[at, y]), a
    if u is not None:
        loss -= float(w @ (log_p @ u))
        total = a + w * u.sum()
    dz = np.exp(log_p) * total.astype(z.dtype)[:, None]
    dz[at, y] -= a
    if u is not None:
        dz -= np.outer(w, u)
    return loss, dz
