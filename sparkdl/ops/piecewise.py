"""Curves over bins that are linear within each: a vector for a number. J numbers a row, M bins, vectors of D entries.

position (N, J) is bin + fraction, from 0 to M, or -1 for a missing number; z (N, J) its standardised value;
w (J, M + 1, D), v and l (J, D):

    y = v + sum_{m<b} w_m + f w_b + z l,        y = v + w_M for a missing number.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.compiled import dispatch_to
from sparkdl.ops.embedding import embed, embed_grad

__all__ = ["piecewise", "piecewise_grad"]


@dispatch_to("sparkdl.ops.fast.piecewise")
def piecewise(position: Array, z: Array, w: Array, v: Array, l: Array) -> Array:  # noqa: E741  # as in the formula
    """y (N, J, D)."""
    numbers, rows, dim = w.shape
    at, f = _places(position, rows, w.dtype)
    reached = np.zeros_like(w)  # sum_{m<b} w_m, from 0 for the first bin
    np.cumsum(w[:, :-1], axis=1, out=reached[:, 1:])
    y = embed(reached.reshape(-1, dim), at)
    y[position.reshape(-1) < 0] = 0
    y += embed(w.reshape(-1, dim), at) * f[:, None]
    y = y.reshape(-1, numbers, dim)
    y += v
    y += z[..., None] * l
    return y


@dispatch_to("sparkdl.ops.fast.piecewise")
def piecewise_grad(position: Array, z: Array, dy: Array, bins: int) -> tuple[Array, Array, Array]:
    """dy (N, J, D) -> (dw, dv, dl), sums over the rows."""
    rows, numbers, dim = len(dy), dy.shape[1], dy.shape[2]
    at, f = _places(position, bins + 1, dy.dtype)
    flat = dy.reshape(rows * numbers, dim)
    dw = np.zeros((numbers * (bins + 1), dim), dy.dtype)
    embed_grad(dw, at, flat * f[:, None])
    dw = dw.reshape(numbers, bins + 1, dim)
    known = np.flatnonzero(position.reshape(-1) >= 0)
    reached = np.zeros((numbers * (bins + 1), dim), dy.dtype)
    embed_grad(reached, at[known], flat[known])
    # w_m is part of all sums that end beyond it.
    after = np.cumsum(reached.reshape(dw.shape)[:, :0:-1], axis=1)[:, ::-1]
    dw[:, :-1] += after
    return dw, dy.sum(axis=0), np.einsum("nj,njd->jd", z, dy)


def _places(position: Array, rows: int, dtype: np.dtype[Any]) -> tuple[Array, Array]:
    """Rows of the flattened w (N J,), and the fractions."""
    missing = position < 0
    b = np.where(missing, rows - 1, np.floor(position)).astype(np.intp)
    f = np.where(missing, 1.0, position - b).astype(dtype)
    at = b + np.arange(position.shape[1]) * rows
    return at.reshape(-1), f.reshape(-1)
