"""Piecewise-linear embeddings of J numeric features, each with M bins and D output dimensions.

position (N, J) is bin + fraction, from 0 to M, or -1 for a missing value; z (N, J) its standardized value;
w (J, M + 1, D), v and l (J, D):

    y = v + sum_{m<b} w_m + f w_b + z l,        y = v + w_M for a missing value.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import dispatch_to
from sparkdl.ops.embedding import embed, embed_grad


@dispatch_to("sparkdl.ops.fast.piecewise")
def piecewise_linear_embed(position: Array, z: Array, w: Array, v: Array, l: Array) -> Array:  # noqa: E741  # as in the formula
    """Compute the piecewise-linear embeddings (N, J, D) of J numeric features.

    Each feature is given as a standardized value and as a position: its bin index plus the fraction within that bin.
    Both arrays have the shape (N, J).

    Args:
        position: Bin positions, or -1 for missing values.
        z: Standardized values.
        w: Weights (J, M + 1, D) of the M bins, followed by those of a missing value.
        v: Bias (J, D).
        l: Weights (J, D) of the term that is linear in z.
    """
    features, rows, dim = w.shape
    at, f = _locate_bins(position, rows, w.dtype)
    prefix = np.zeros_like(w)  # sum_{m<b} w_m, from 0 for the first bin
    np.cumsum(w[:, :-1], axis=1, out=prefix[:, 1:])
    y = embed(prefix.reshape(-1, dim), at)
    y[position.reshape(-1) < 0] = 0
    y += embed(w.reshape(-1, dim), at) * f[:, None]
    y = y.reshape(-1, features, dim)
    y += v
    y += z[..., None] * l
    return y


@dispatch_to("sparkdl.ops.fast.piecewise")
def piecewise_linear_embed_grad(position: Array, z: Array, dy: Array, bins: int) -> tuple[Array, Array, Array]:
    """Compute the parameter gradients of a piecewise-linear embedding from the output gradient dy (N, J, D).

    Return the gradients of the per-bin vectors w, the bias v and the linear term l, summed over the batch.
    """
    rows, features, dim = len(dy), dy.shape[1], dy.shape[2]
    at, f = _locate_bins(position, bins + 1, dy.dtype)
    flat = dy.reshape(rows * features, dim)
    dw = np.zeros((features * (bins + 1), dim), dy.dtype)
    embed_grad(dw, at, flat * f[:, None])
    dw = dw.reshape(features, bins + 1, dim)
    present = np.flatnonzero(position.reshape(-1) >= 0)
    prefix = np.zeros((features * (bins + 1), dim), dy.dtype)
    embed_grad(prefix, at[present], flat[present])
    # w_m contributes to all later bins.
    after = np.cumsum(prefix.reshape(dw.shape)[:, :0:-1], axis=1)[:, ::-1]
    dw[:, :-1] += after
    return dw, dy.sum(axis=0), np.einsum("nj,njd->jd", z, dy)


@dispatch_to("sparkdl.ops.fast.piecewise")
def embed_numbers(x: Array, columns: Array, w: Array, v: Array, l: Array, y: Array) -> None:  # noqa: E741
    """Embed the numeric features of the input rows x, and write the embeddings into the contiguous output rows y.

    Each row of `columns` (J, 2) holds the column of a feature's position in x, which its value follows, and the column
    at which its embedding starts in y.
    """
    outputs = columns[:, 1:] + np.arange(w.shape[2])
    y[:, outputs] = piecewise_linear_embed(*_read_numbers(x, columns, y.dtype), w, v, l)


@dispatch_to("sparkdl.ops.fast.piecewise")
def embed_numbers_grad(x: Array, columns: Array, dy: Array, bins: int, dim: int) -> tuple[Array, Array, Array]:
    """Compute the gradients of w, v and l from the gradient dy of the output rows of `embed_numbers`."""
    vectors = dy.take(columns[:, 1:] + np.arange(dim), axis=1)
    return piecewise_linear_embed_grad(*_read_numbers(x, columns, dy.dtype), vectors, bins)


def _read_numbers(x: Array, columns: Array, dtype: np.dtype[Any]) -> tuple[Array, Array]:
    """Return the features' positions and values, each (N, J)."""
    return x.take(columns[:, 0], axis=1), x.take(columns[:, 0] + 1, axis=1).astype(dtype)


def _locate_bins(position: Array, rows: int, dtype: np.dtype[Any]) -> tuple[Array, Array]:
    """Convert bin positions (N, J) to row indices into the flattened weights and fractions within the bin."""
    missing = position < 0
    b = np.where(missing, rows - 1, np.floor(position)).astype(np.intp)
    f = np.where(missing, 1.0, position - b).astype(dtype)
    at = b + np.arange(position.shape[1]) * rows
    return at.reshape(-1), f.reshape(-1)
