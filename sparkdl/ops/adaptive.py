"""Pooling to a given size: window i of `out` over `size` positions is floor(i size / out) to ceil((i + 1) size / out).

Neighbouring windows overlap by one position where the sizes do not divide. x (N, H, W, C), y (N, *out, C).
"""

from __future__ import annotations

import numpy as np

from sparkdl._typing import Array
from sparkdl.ops.pool import max_pool, max_pool_grad
from sparkdl.ops.resample import resample_separable
from sparkdl.ops.window import Pair, Window

__all__ = ["adaptive_avg", "adaptive_avg_grad", "adaptive_max", "adaptive_max_grad", "bounds"]


def bounds(size: int, out: int) -> tuple[Array, Array]:
    """Where the windows start, and where they stop: (out,) each."""
    at = np.arange(out + 1) * size
    return at[:-1] // out, -(-at[1:] // out)


def adaptive_avg(x: Array, out: Pair) -> Array:
    """y: the mean of each window, as a linear map along each axis."""
    return resample_separable(x, _shares(x.shape[1], out[0], x), _shares(x.shape[2], out[1], x))


def adaptive_avg_grad(dy: Array, size: Pair) -> Array:
    """dy (N, *out, C), size = (H, W) -> dx."""
    return resample_separable(dy, _shares(size[0], dy.shape[1], dy).T, _shares(size[1], dy.shape[2], dy).T)


def adaptive_max(x: Array, out: Pair) -> tuple[Array, Array]:
    """y: the largest of each window, and what `max_pool` tells of its place.

    Shorter windows repeat their last position, until all are equally long and lie side by side.
    """
    rows, cols = (_side_by_side(n, o) for n, o in zip(x.shape[1:3], out, strict=True))
    return max_pool(x.take(rows.ravel(), axis=1).take(cols.ravel(), axis=2), _window(rows, cols))


def adaptive_max_grad(dy: Array, at: Array, size: Pair) -> Array:
    """dy, at (N, *out, C), size = (H, W) -> dx."""
    rows, cols = (_side_by_side(n, o) for n, o in zip(size, dy.shape[1:3], strict=True))
    dx = max_pool_grad(dy, at, (rows.size, cols.size), _window(rows, cols))
    return _back(_back(dx, 1, rows, size[0]), 2, cols, size[1])


def _shares(size: int, out: int, like: Array) -> Array:
    """A (out, size): 1 / length within each window."""
    (start, stop), at = bounds(size, out), np.arange(size)
    inside = (at >= start[:, None]) & (at < stop[:, None])
    shares: Array = inside / inside.sum(axis=1, keepdims=True)
    return shares.astype(like.dtype)


def _side_by_side(size: int, out: int) -> Array:
    """The positions of each window (out, K), K the longest one's length."""
    start, stop = bounds(size, out)
    positions: Array = np.minimum(start[:, None] + np.arange((stop - start).max()), stop[:, None] - 1)
    return positions


def _window(rows: Array, cols: Array) -> Window:
    kernel = rows.shape[1], cols.shape[1]
    return Window(kernel, kernel)


def _back(d: Array, axis: int, positions: Array, size: int) -> Array:
    """Add up what each of `size` positions got in the windows where it lies."""
    if positions.size == size:
        return d
    d = np.moveaxis(d, axis, 0)
    total, k = np.zeros((size, *d.shape[1:]), d.dtype), positions.shape[1]
    for i, window in enumerate(positions):  # within one, only its last position may repeat, and repeats get nothing
        length = window[-1] - window[0] + 1
        total[window[0] : window[0] + length] += d[i * k : i * k + length]
    return np.moveaxis(total, 0, axis)
