"""Numba kernels for piecewise-linear embeddings of numeric features, using per-bin prefix sums."""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import Index2, Real2, inline, kernel, supports_dtypes
from sparkdl.compiled.kernels import Double2, Real3
from sparkdl.compiled.simd import count_lanes, fill_vector, get_pointer, load_vector, multiply_add, store_vector


def piecewise_linear_embed(position: Array, z: Array, w: Array, v: Array, l: Array) -> Any:  # noqa: E741  # as in the formula
    """Compute the piecewise-linear embeddings (N, J, D) of J numeric features.

    z holds the standardized values, w the bins' weights, v the bias and l the weights of the term that is linear in z.
    """
    if not supports_dtypes(z, w, v, l):
        return NotImplemented
    features, _, dim = w.shape
    y = np.empty((len(z), features * dim), w.dtype)
    embed_numbers(*_interleave(position, z, dim), w, v, l, y)
    return y.reshape(len(z), features, dim)


def piecewise_linear_embed_grad(position: Array, z: Array, dy: Array, bins: int) -> Any:
    """Compute the parameter gradients of a piecewise-linear embedding from the output gradient dy (N, J, D)."""
    if not supports_dtypes(z, dy):
        return NotImplemented
    rows, features, dim = dy.shape
    return embed_numbers_grad(*_interleave(position, z, dim), dy.reshape(rows, features * dim), bins, dim)


def _interleave(position: Array, z: Array, dim: int) -> tuple[Array, Array]:
    """Arrange positions and values (N, J) as input rows. Return the rows and the features' columns."""
    rows, features = z.shape
    return np.stack([position, z], axis=2).reshape(rows, 2 * features), np.arange(features)[:, None] * (2, dim)


def embed_numbers(x: Array, columns: Array, w: Array, v: Array, l: Array, y: Array) -> Any:  # noqa: E741
    """Compiled version of `ops.piecewise.embed_numbers`."""
    if not supports_dtypes(w, v, l, y):
        return NotImplemented
    x = np.ascontiguousarray(x, np.float64)
    w, v, l = map(np.ascontiguousarray, (w, v, l))  # noqa: E741
    if not _compute_embeddings(x, columns, w, v, l, np.empty_like(w), y):
        raise IndexError(
            f"A bin position must be a number below {w.shape[1]}. Encode the rows with the model's encoder."
        )
    return None


def embed_numbers_grad(x: Array, columns: Array, dy: Array, bins: int, dim: int) -> Any:
    """Compiled version of `ops.piecewise.embed_numbers_grad`."""
    if not supports_dtypes(dy):
        return NotImplemented
    dw = np.zeros((2, len(columns), bins + 1, dim), dy.dtype)  # the second half is scratch memory
    dvl = np.zeros((2, len(columns), dim), dy.dtype)
    _compute_parameter_grads(np.ascontiguousarray(x, np.float64), columns, np.ascontiguousarray(dy), dw[1], dw[0], dvl)
    return dw[0], dvl[0], dvl[1]


@kernel
def _compute_embeddings(
    x: Double2, columns: Index2, bin_weights: Real3, bias: Real2, linear_weights: Real2, prefix_sums: Real3, y: Real2
) -> bool:
    """Write the embeddings into y. Return False if a position is beyond the last bin or NaN."""
    features, rows, dim = bin_weights.shape
    for j in range(features):
        for k in range(0, dim, count_lanes(y)):
            count = dim - k
            weights = get_pointer(bin_weights) + (j * rows * dim + k)
            sums = get_pointer(prefix_sums) + (j * rows * dim + k)
            total = load_vector(get_pointer(bias) + (j * dim + k), count)
            if_missing = total + load_vector(weights + (rows - 1) * dim, count)
            for m in range(rows):  # sums[m] = bias + sum_{i<m} weights[i]
                store_vector(sums + m * dim, total, count)
                total = total + load_vector(weights + m * dim, count)
            line = load_vector(get_pointer(linear_weights) + (j * dim + k), count)
            for n in range(len(x)):
                position = x[n, columns[j, 0]]
                if not position < rows:
                    return False
                out = if_missing
                if position >= 0:
                    at = int(position)
                    slope = load_vector(weights + at * dim, count)
                    out = multiply_add(fill_vector(y, position - at), slope, load_vector(sums + at * dim, count))
                out = multiply_add(fill_vector(y, x[n, columns[j, 0] + 1]), line, out)
                store_vector(get_pointer(y) + (n * y.shape[1] + columns[j, 1] + k), out, count)
    return True


@inline
def _add_vector(target: Any, vector: Any, count: int) -> None:
    store_vector(target, load_vector(target, count) + vector, count)


@kernel
def _compute_parameter_grads(
    x: Double2, columns: Index2, dy: Real2, dprefix_sums: Real3, dbin_weights: Real3, dbias_and_line: Real3
) -> None:
    features, rows, dim = dbin_weights.shape
    for j in range(features):
        for k in range(0, dim, count_lanes(dy)):
            count = dim - k
            dweights = get_pointer(dbin_weights) + (j * rows * dim + k)
            dsums = get_pointer(dprefix_sums) + (j * rows * dim + k)
            dbias = dline = fill_vector(dy, 0)
            for n in range(len(x)):
                position = x[n, columns[j, 0]]
                d = load_vector(get_pointer(dy) + (n * dy.shape[1] + columns[j, 1] + k), count)
                dbias = dbias + d
                dline = multiply_add(fill_vector(dy, x[n, columns[j, 0] + 1]), d, dline)
                if position < 0:
                    _add_vector(dweights + (rows - 1) * dim, d, count)
                elif position < rows:
                    at = int(position)
                    dslope = multiply_add(fill_vector(dy, position - at), d, load_vector(dweights + at * dim, count))
                    store_vector(dweights + at * dim, dslope, count)
                    _add_vector(dsums + at * dim, d, count)
            store_vector(get_pointer(dbias_and_line) + (j * dim + k), dbias, count)
            store_vector(get_pointer(dbias_and_line) + ((features + j) * dim + k), dline, count)
            above = load_vector(dsums + (rows - 1) * dim, count)
            for m in range(rows - 2, -1, -1):  # the weights of bin m contribute to all later bins
                _add_vector(dweights + m * dim, above, count)
                above = load_vector(dsums + m * dim, count) + above
