"""Numba kernels for piecewise-linear embeddings of numeric features, using per-bin prefix sums."""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.compiled import Index2, Real2, Real3, kernel, supports_dtypes

__all__ = ["piecewise_linear_embed", "piecewise_linear_embed_grad"]


def piecewise_linear_embed(position: Array, z: Array, w: Array, v: Array, l: Array) -> Any:  # noqa: E741  # as in the formula
    """Compute the piecewise-linear embeddings (N, J, D) of J numeric features."""
    if not supports_dtypes(z, w, v, l):
        return NotImplemented
    b, f, z, w, v, l = map(np.ascontiguousarray, (*_split_bin_and_fraction(position, w.dtype), z, w, v, l))  # noqa: E741
    y = np.empty((*position.shape, w.shape[2]), w.dtype)
    _compute_embeddings(b, f, z, w, v, l, np.empty_like(w), y)
    return y


def piecewise_linear_embed_grad(position: Array, z: Array, dy: Array, bins: int) -> Any:
    """Compute the parameter gradients of a piecewise-linear embedding from the output gradient dy (N, J, D)."""
    if not supports_dtypes(z, dy):
        return NotImplemented
    features, dim = dy.shape[1:]
    dw, dv, dl = (np.zeros(shape, dy.dtype) for shape in ((features, bins + 1, dim), (features, dim), (features, dim)))
    b, f, z, dy = map(np.ascontiguousarray, (*_split_bin_and_fraction(position, dy.dtype), z, dy))
    _compute_parameter_grads(b, f, z, dy, np.zeros_like(dw), dw, dv, dl)
    return dw, dv, dl


def _split_bin_and_fraction(position: Array, dtype: Any) -> tuple[Array, Array]:
    """Split fractional bin numbers, such as 2.25, into the bin index and the fraction within that bin.

    A missing value gets the index -1.
    """
    b = np.floor(position)
    return b.astype(np.int64), (position - b).astype(dtype, copy=False)


@kernel
def _compute_embeddings(b: Index2, f: Real2, z: Real2, w: Real3, v: Real2, l: Real2, prefix: Real3, y: Real3) -> None:  # noqa: E741
    features, rows, dim = w.shape
    for j in range(features):  # prefix[j, b] = v + sum_{m<b} w_m
        for k in range(dim):
            prefix[j, 0, k] = v[j, k]
        for m in range(1, rows):
            below, before, here = prefix[j, m - 1], w[j, m - 1], prefix[j, m]
            for k in range(dim):
                here[k] = below[k] + before[k]
    for n in range(len(b)):
        for j in range(features):
            out, at, fraction, value, line = y[n, j], b[n, j], f[n, j], z[n, j], l[j]
            start, slope = (v[j], w[j, rows - 1]) if at < 0 else (prefix[j, at], w[j, at])
            if at < 0:
                for k in range(dim):
                    out[k] = start[k] + slope[k]
            else:
                for k in range(dim):
                    out[k] = start[k] + fraction * slope[k]
            for k in range(dim):
                out[k] += value * line[k]


@kernel
def _compute_parameter_grads(
    b: Index2, f: Real2, z: Real2, dy: Real3, prefix: Real3, dw: Real3, dv: Real2, dl: Real2
) -> None:
    features, rows, dim = dw.shape
    for n in range(len(b)):
        for j in range(features):
            d, at, fraction, value, to_v, to_l = dy[n, j], b[n, j], f[n, j], z[n, j], dv[j], dl[j]
            for k in range(dim):
                to_v[k] += d[k]
                to_l[k] += value * d[k]
            if at < 0:
                missing = dw[j, rows - 1]
                for k in range(dim):
                    missing[k] += d[k]
            else:
                here, after = dw[j, at], prefix[j, at]
                for k in range(dim):
                    here[k] += fraction * d[k]
                    after[k] += d[k]
    for j in range(features):  # w_m contributes to all later bins
        for m in range(rows - 2, -1, -1):
            above, to_w, here = prefix[j, m + 1], dw[j, m], prefix[j, m]
            for k in range(dim):
                to_w[k] += above[k]
                here[k] += above[k]
