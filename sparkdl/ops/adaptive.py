"""Adaptive pooling of x (N, H, W, C) to a fixed output size (N, *out, C).

Window i spans floor(i size / out) to ceil((i + 1) size / out), so adjacent windows can overlap by one position.
"""

from __future__ import annotations

import numpy as np

from sparkdl._base.limits import MAX_BINS, check_limit
from sparkdl._base.typing import Array
from sparkdl.ops.pool import max_pool, max_pool_grad
from sparkdl.ops.resample import resample_separable
from sparkdl.ops.window import Pair, Window


def compute_window_bounds(size: int, out: int) -> tuple[Array, Array]:
    """Return the start and stop indices, each (out,), of the adaptive pooling windows along one axis."""
    check_limit("The size of adaptive pooling", out, MAX_BINS)
    at = np.arange(out + 1) * size
    return at[:-1] // out, -(-at[1:] // out)


def adaptive_avg_pool(x: Array, out: Pair) -> Array:
    """Average-pool x (N, H, W, C) to (N, *out, C)."""
    return resample_separable(
        x, _build_averaging_matrix(x.shape[1], out[0], x), _build_averaging_matrix(x.shape[2], out[1], x)
    )


def adaptive_avg_pool_grad(dy: Array, size: Pair) -> Array:
    """Compute the input gradient (N, *size, C) of adaptive average pooling from dy (N, *out, C)."""
    return resample_separable(
        dy, _build_averaging_matrix(size[0], dy.shape[1], dy).T, _build_averaging_matrix(size[1], dy.shape[2], dy).T
    )


def adaptive_max_pool(x: Array, out: Pair) -> tuple[Array, Array]:
    """Max-pool x (N, H, W, C) to (N, *out, C). Return the maxima and their argmax indices.

    Short windows are extended by repeating their last position, which reduces this to ordinary max pooling.
    """
    rows, cols = (_list_window_positions(n, o) for n, o in zip(x.shape[1:3], out, strict=True))
    return max_pool(x.take(rows.ravel(), axis=1).take(cols.ravel(), axis=2), _build_pooling_window(rows, cols))


def adaptive_max_pool_grad(dy: Array, at: Array, size: Pair) -> Array:
    """Compute the input gradient (N, *size, C) of adaptive max pooling from dy and the argmax indices `at`."""
    rows, cols = (_list_window_positions(n, o) for n, o in zip(size, dy.shape[1:3], strict=True))
    dx = max_pool_grad(dy, at, (rows.size, cols.size), _build_pooling_window(rows, cols))
    return _scatter_add(_scatter_add(dx, 1, rows, size[0]), 2, cols, size[1])


def _build_averaging_matrix(size: int, out_size: int, like: Array) -> Array:
    """Build the (out_size, size) matrix that averages each window, in the dtype of `like`."""
    (start, stop), at = compute_window_bounds(size, out_size), np.arange(size)
    inside = (at >= start[:, None]) & (at < stop[:, None])
    weights: Array = inside / inside.sum(axis=1, keepdims=True)
    return weights.astype(like.dtype)


def _list_window_positions(size: int, out_size: int) -> Array:
    """Return each window's input positions (out_size, K), padded to the length K of the longest window."""
    start, stop = compute_window_bounds(size, out_size)
    positions: Array = np.minimum(start[:, None] + np.arange((stop - start).max()), stop[:, None] - 1)
    return positions


def _build_pooling_window(rows: Array, cols: Array) -> Window:
    kernel = rows.shape[1], cols.shape[1]
    return Window(kernel, kernel)


def _scatter_add(grad: Array, axis: int, positions: Array, size: int) -> Array:
    """Scatter-add per-window gradients back to the `size` input positions along `axis`."""
    if positions.size == size:
        return grad
    grad = np.moveaxis(grad, axis, 0)
    total, k = np.zeros((size, *grad.shape[1:]), grad.dtype), positions.shape[1]
    for i, window in enumerate(positions):  # the padding repeats of a window have zero gradient
        length = window[-1] - window[0] + 1
        total[window[0] : window[0] + length] += grad[i * k : i * k + length]
    return np.moveaxis(total, 0, axis)
