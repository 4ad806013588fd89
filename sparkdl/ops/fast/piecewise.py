"""Numba kernels for piecewise-linear embeddings of numeric features, using per-bin prefix sums."""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.compiled import Index2, Real2, Real3, kernel, supports_dtypes

__all__ = ["piecewise_linear_embed", "piecewise_linear_embed_grad"]


def piecewise_linear_embed(position: Array, z: Array, w: Array, v: Array, l: Array) -> Any:  # noqa: E741  # as in the formula
    """Compute the piecewise-linear embeddings (N, J, D) of J numeric features.

    z holds the standardized values, w the bins' weights, v the bias and l the weights of the term that is linear in z.
    """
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
def _compute_embeddings(
    bin_indices: Index2,
    fractions: Real2,
    z: Real2,
    bin_weights: Real3,
    bias: Real2,
    linear_weights: Real2,
    prefix_sums: Real3,
    y: Real3,
) -> None:
    features, rows, dim = bin_weights.shape
    for j in range(features):  # prefix_sums[j, b] = bias + sum_{m<b} bin_weights[j, m]
        for k in range(dim):
            prefix_sums[j, 0, k] = bias[j, k]
        for m in range(1, rows):
            below, before, here = prefix_sums[j, m - 1], bin_weights[j, m - 1], prefix_sums[j, m]
            for k in range(dim):
                here[k] = below[k] + before[k]
    for n in range(len(bin_indices)):
        for j in range(features):
            out, at, fraction, value, line = y[n, j], bin_indices[n, j], fractions[n, j], z[n, j], linear_weights[j]
            start, slope = (bias[j], bin_weights[j, rows - 1]) if at < 0 else (prefix_sums[j, at], bin_weights[j, at])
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
    bin_indices: Index2,
    fractions: Real2,
    z: Real2,
    dy: Real3,
    dprefix_sums: Real3,
    dbin_weights: Real3,
    dbias: Real2,
    dlinear_weights: Real2,
) -> None:
    features, rows, dim = dbin_weights.shape
    for n in range(len(bin_indices)):
        for j in range(features):
            d, at, fraction, value, to_v, to_l = (
                dy[n, j],
                bin_indices[n, j],
                fractions[n, j],
                z[n, j],
                dbias[j],
                dlinear_weights[j],
            )
            for k in range(dim):
                to_v[k] += d[k]
                to_l[k] += value * d[k]
            if at < 0:
                missing = dbin_weights[j, rows - 1]
                for k in range(dim):
                    missing[k] += d[k]
            else:
                here, after = dbin_weights[j, at], dprefix_sums[j, at]
                for k in range(dim):
                    here[k] += fraction * d[k]
                    after[k] += d[k]
    for j in range(features):  # the weights of bin m contribute to all later bins
        for m in range(rows - 2, -1, -1):
            above, to_w, here = dprefix_sums[j, m + 1], dbin_weights[j, m], dprefix_sums[j, m]
            for k in range(dim):
                to_w[k] += above[k]
                here[k] += above[k]
