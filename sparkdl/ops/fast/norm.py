"""Single-pass numba kernels for batch normalization and per-channel sums.

The sums read the rows from last to first and the other kernels from first to last, so that each pass starts with the
rows that the previous pass left in the cache.
"""

from __future__ import annotations

import functools
import math
from typing import Any

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.compiled import Real2, inline, kernel, supports_dtypes
from sparkdl.compiled.kernels import Double2
from sparkdl.compiled.simd import (
    add_to_float64,
    count_lanes,
    fill_vector,
    get_pointer,
    load_vector,
    multiply_add,
    prefetch,
    store_vector,
)
from sparkdl.ops.activation import FUSED_ACTIVATIONS
from sparkdl.ops.fast.activation import RELU, activate_vector, backpropagate_vector, can_fuse
from sparkdl.ops.norm import Gate
from sparkdl.ops.scratch import allocate_aligned, reuse_or_allocate

ROWS = 16  # rows summed in the dtype of x before the partial sum is added to a float64 total
MIN_SUMMED, MIN_CHANNELS = 1 << 13, 8  # elements and columns of a matrix, below which NumPy's sum is as fast
MIN_STACKED = 64  # the same for each matrix of a stack
AHEAD = 1024  # elements between the current position and the prefetched one


def channel_sum(x: Array) -> Any:
    """Sum x (N, ..., C) over all but the channel axis, in the dtype of x."""
    if not supports_dtypes(x):
        return NotImplemented
    total = np.zeros((1, x.shape[-1]))
    rows = _view_as_matrix(x)
    _sum_columns(rows, rows[:0], total)
    return total[0].astype(x.dtype)


def sum_axes(x: Array, axes: Shape, factors: Array | None = None) -> Any:
    """Sum x, or its product with `factors`, over axes that are adjacent in memory and not the innermost."""
    is_alike = factors is None or (factors.shape == x.shape and factors.dtype == x.dtype)
    if not (plan := _plan_sum(x.shape, x.strides, axes)) or not is_alike or not supports_dtypes(x):
        return NotImplemented
    order, inverse, groups, channels, shape = plan
    if not (dense := x.transpose(order)).flags.c_contiguous:
        return NotImplemented
    rows = dense.reshape(-1, channels)
    others = rows[:0] if factors is None else np.ascontiguousarray(factors.transpose(order)).reshape(rows.shape)
    totals = np.zeros((groups, channels))
    _sum_columns(rows, others, totals)
    return totals.astype(x.dtype).reshape(shape).transpose(inverse)


@functools.lru_cache(maxsize=1024)
def _plan_sum(shape: Shape, strides: Shape, axes: Shape) -> tuple[Any, ...] | None:
    """Plan a sum over `axes` as column sums of a stack of matrices. Return None if it is small or not contiguous.

    The plan has the axes in memory order, the inverse permutation, the numbers of matrices and columns, and the sum's
    shape in memory order.
    """
    order = sorted(range(len(shape)), key=lambda axis: -strides[axis])
    first = min(map(order.index, axes), default=0)
    groups, channels = (math.prod(shape[axis] for axis in part) for part in (order[:first], order[first + len(axes) :]))
    is_small = channels < MIN_CHANNELS or math.prod(shape) < max(groups, 1) * (MIN_SUMMED if 0 in axes else MIN_STACKED)
    if is_small or not axes or {*order[first : first + len(axes)]} != {*axes}:
        return None
    return order, np.argsort(order).tolist(), groups, channels, [1 if axis in axes else shape[axis] for axis in order]


def channel_sums_and_square_sums(x: Array) -> Any:
    """Return the per-channel sums of x and x^2, shape (2, C), for x (N, ..., C)."""
    if not supports_dtypes(x):
        return NotImplemented
    sums = np.zeros((2, x.shape[-1]))
    _sum_values_and_squares(_view_as_matrix(x), np.zeros((1, x.shape[-1]), x.dtype), sums)
    return sums


def batch_norm(
    x: Array, mean: Array, scale: Array, shift: Array, relu: bool = False, *, activation: str | None = None
) -> Any:
    """Compute y = (x - mean) scale + shift with per-channel vectors (C,), followed by ReLU or another activation."""
    if not supports_dtypes(x) or not can_fuse(x, activation):
        return NotImplemented
    y = allocate_aligned(x.shape, x.dtype)
    kind = RELU if relu else FUSED_ACTIVATIONS.index(activation)
    _normalize_channels(_view_as_matrix(x), _stack_channel_vectors(x, mean, scale, shift), kind, _view_as_matrix(y))
    return y


def batch_norm_grad_sums(x: Array, dy: Array, mean: Array, relu: Gate | None = None) -> Any:
    """Return the per-channel sums of dy and dy (x - mean), shape (2, C), for BatchNorm's backward pass."""
    if not supports_dtypes(x, dy) or x.shape != dy.shape:
        return NotImplemented
    sums, vectors = np.zeros((2, x.shape[-1])), _stack_channel_vectors(x, mean, *(relu or (0, 0)))
    rows = _view_as_matrix(x)
    _sum_output_gradients(rows, _view_as_matrix(dy), vectors, 0 if relu is None else RELU, rows[:0], sums)
    return sums


def activation_grad_and_sums(x: Array, dy: Array, mean: Array, gate: Gate, activation: str, overwrite: bool) -> Any:
    """Backpropagate through the activation of `batch_norm`. Return that gradient and its `batch_norm_grad_sums`."""
    if not supports_dtypes(x, dy) or x.shape != dy.shape or not can_fuse(x, activation):
        return NotImplemented
    dz = reuse_or_allocate(dy, overwrite)
    sums = np.zeros((2, x.shape[-1]))
    vectors = _stack_channel_vectors(x, mean, *gate)
    kind = FUSED_ACTIVATIONS.index(activation)
    _sum_output_gradients(_view_as_matrix(x), _view_as_matrix(dy), vectors, kind, _view_as_matrix(dz), sums)
    return dz, sums


def batch_norm_grad(
    x: Array,
    dy: Array,
    mean: Array,
    inv: Array,
    scale: Array,
    sums: Array,
    n: int,
    relu: Gate | None = None,
    *,
    overwrite: bool = False,
) -> Any:
    """Compute the input gradient of batch normalization, given the per-channel sums of dy and dy (x - mean)."""
    if not supports_dtypes(x, dy) or x.shape != dy.shape:
        return NotImplemented
    dx, means = reuse_or_allocate(dy, overwrite), sums * (scale / -max(1, n))
    vectors = _stack_channel_vectors(x, mean, scale, 0 if relu is None else relu[1], means[1] * inv * inv, means[0])
    has_relu = int(relu is not None)
    _compute_input_gradient(_view_as_matrix(x), _view_as_matrix(dy), vectors, has_relu, _view_as_matrix(dx))
    return dx


def _view_as_matrix(x: Array) -> Array:
    return np.ascontiguousarray(x).reshape(-1, x.shape[-1])


def _stack_channel_vectors(x: Array, *vectors: Array | float) -> Array:
    stacked = np.empty((len(vectors), x.shape[-1]), x.dtype)
    for i, vector in enumerate(vectors):
        stacked[i] = vector
    return stacked


@inline
def _load_simd_vector(matrix: Any, row: int, first_col: int) -> Any:
    """Load one SIMD vector from a matrix row, starting at column `first_col`. Columns beyond the row's end are zero."""
    return load_vector(get_pointer(matrix) + (row * matrix.shape[1] + first_col), matrix.shape[1] - first_col)


@inline
def _locate_next_block(stop: int, k: int, c: int) -> int:
    """Return the first offset to prefetch while summing column k of the `ROWS` rows before the row `stop`.

    The caller lowers the offset by one vector per row, so that the prefetches of all columns form a sequential stream.
    """
    return (stop - ROWS) * c - k * ROWS - AHEAD


@kernel
def _sum_columns(x: Real2, factors: Real2, totals: Double2) -> None:
    """Add the column sums of x, or of x * `factors` if those are not empty, to `totals`.

    The rows of x form `len(totals)` groups of equal size, and each group has one row in `totals`.
    """
    c = x.shape[1]
    rows = len(x) // max(1, len(totals))
    for group in range(len(totals) - 1, -1, -1):
        for stop in range((group + 1) * rows, group * rows, -ROWS):
            for k in range(0, c, count_lanes(x)):
                partial = fill_vector(x, 0)
                upcoming = _locate_next_block(stop, k, c)
                for r in range(max(group * rows, stop - ROWS), stop):
                    upcoming -= count_lanes(x)
                    prefetch(get_pointer(x) + upcoming)
                    if len(factors):
                        prefetch(get_pointer(factors) + upcoming)
                        partial = multiply_add(_load_simd_vector(x, r, k), _load_simd_vector(factors, r, k), partial)
                    else:
                        partial += _load_simd_vector(x, r, k)
                add_to_float64(partial, get_pointer(totals) + (group * c + k), c - k)


@kernel
def _sum_values_and_squares(x: Real2, pivots: Real2, sums: Double2) -> None:
    rows, c = x.shape
    for k in range(0, c if rows else 0, count_lanes(x)):  # a rough mean, subtracted to avoid cancellation
        total = fill_vector(x, 0)
        for sample in range(ROWS):
            total += _load_simd_vector(x, sample * (rows - 1) // (ROWS - 1), k)
        store_vector(get_pointer(pivots) + k, total * fill_vector(x, 1 / ROWS), c - k)
    for stop in range(rows, 0, -ROWS):
        for k in range(0, c, count_lanes(x)):
            total, squares, pivot = fill_vector(x, 0), fill_vector(x, 0), _load_simd_vector(pivots, 0, k)
            upcoming = _locate_next_block(stop, k, c)
            for r in range(max(0, stop - ROWS), stop):
                upcoming -= count_lanes(x)
                prefetch(get_pointer(x) + upcoming)
                centered = _load_simd_vector(x, r, k) - pivot
                total, squares = total + centered, multiply_add(centered, centered, squares)
            add_to_float64(total, get_pointer(sums) + k, c - k)
            add_to_float64(squares, get_pointer(sums) + (c + k), c - k)
    for k in range(c):
        p = np.float64(pivots[0, k])
        sums[1, k] += (rows * p + 2 * sums[0, k]) * p
        sums[0, k] += rows * p


@kernel
def _normalize_channels(x: Real2, coefficients: Real2, activation: int, y: Real2) -> None:
    """Compute y = (x - mean) scale + shift and its activation. `coefficients` stacks mean, scale and shift."""
    rows, c = x.shape
    for r in range(rows):
        for k in range(0, c, count_lanes(x)):
            prefetch(get_pointer(x) + (r * c + k + AHEAD))
            prefetch(get_pointer(y) + (r * c + k + AHEAD))
            centered = _load_simd_vector(x, r, k) - _load_simd_vector(coefficients, 0, k)
            v = multiply_add(centered, _load_simd_vector(coefficients, 1, k), _load_simd_vector(coefficients, 2, k))
            store_vector(get_pointer(y) + (r * c + k), activate_vector(v, activation), c - k)


@kernel
def _sum_output_gradients(x: Real2, dy: Real2, coefficients: Real2, activation: int, dz: Real2, sums: Double2) -> None:
    """Sum d and d (x - mean) per channel, where d is the gradient before the activation. A non-empty dz receives d.

    The rows of `coefficients` are mean, scale and shift.
    """
    rows, c = x.shape
    for stop in range(rows, 0, -ROWS):
        for k in range(0, c, count_lanes(x)):
            mean = _load_simd_vector(coefficients, 0, k)
            scale = _load_simd_vector(coefficients, 1, k)
            shift = _load_simd_vector(coefficients, 2, k)
            total = weighted = fill_vector(x, 0)
            upcoming = _locate_next_block(stop, k, c)
            for r in range(max(0, stop - ROWS), stop):
                upcoming -= count_lanes(x)
                prefetch(get_pointer(x) + upcoming)
                prefetch(get_pointer(dy) + upcoming)
                centered, d = _load_simd_vector(x, r, k) - mean, _load_simd_vector(dy, r, k)
                if activation:
                    d = backpropagate_vector(multiply_add(centered, scale, shift), d, activation)
                if len(dz):
                    store_vector(get_pointer(dz) + (r * c + k), d, c - k)
                total, weighted = total + d, multiply_add(centered, d, weighted)
            add_to_float64(total, get_pointer(sums) + k, c - k)
            add_to_float64(weighted, get_pointer(sums) + (c + k), c - k)


@kernel
def _compute_input_gradient(x: Real2, dy: Real2, coefficients: Real2, relu: int, dx: Real2) -> None:
    """Compute BatchNorm's input gradient dx = dy scale + (x - mean) slope + offset.

    The rows of `coefficients` are the per-channel mean, scale, shift, slope and offset.
    """
    rows, c = x.shape
    for r in range(rows):
        for k in range(0, c, count_lanes(x)):
            prefetch(get_pointer(x) + (r * c + k + AHEAD))
            prefetch(get_pointer(dy) + (r * c + k + AHEAD))
            prefetch(get_pointer(dx) + (r * c + k + AHEAD))
            centered = _load_simd_vector(x, r, k) - _load_simd_vector(coefficients, 0, k)
            d, scale = _load_simd_vector(dy, r, k), _load_simd_vector(coefficients, 1, k)
            if relu:
                d = backpropagate_vector(multiply_add(centered, scale, _load_simd_vector(coefficients, 2, k)), d, RELU)
            slope = _load_simd_vector(coefficients, 3, k)
            correction = multiply_add(centered, slope, _load_simd_vector(coefficients, 4, k))
            store_vector(get_pointer(dx) + (r * c + k), multiply_add(d, scale, correction), c - k)
