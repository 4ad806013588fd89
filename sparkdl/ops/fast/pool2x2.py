"""Numba kernels for 2x2 max pooling with stride 2, vectorized over channels.

`sparkdl.ops.fast.pool` handles all other windows.
"""

from __future__ import annotations

import numpy as np

from sparkdl._typing import Array
from sparkdl.compiled import Byte2, Real2, kernel, supports_dtypes
from sparkdl.ops.window import Pair, Window

__all__ = ["max_pool_2x2", "max_pool_2x2_grad", "max_values_2x2", "supports_2x2"]

WINDOW_2X2, MIN_CHANNELS = Window((2, 2), (2, 2)), 8  # 8 channels fill a vector register


def supports_2x2(x: Array, win: Window) -> bool:
    """Return whether the 2x2 kernels support x (N, H, W, C) and this window."""
    return win == WINDOW_2X2 and x.shape[3] >= MIN_CHANNELS and supports_dtypes(x)


def max_values_2x2(x: Array) -> Array:
    """Max-pool x (N, H, W, C) to (N, H // 2, W // 2, C), without argmax indices."""
    n, h, w, c = x.shape
    y = np.empty((n, h // 2, w // 2, c), x.dtype)
    _max_values(_as_rows(x), h, c, _as_rows(y))
    return y


def max_pool_2x2(x: Array) -> tuple[Array, Array]:
    """Max-pool x (N, H, W, C) over 2x2 windows. Return the maxima and their argmax indices, 0 to 3."""
    n, h, w, c = x.shape
    y, at = np.empty((n, h // 2, w // 2, c), x.dtype), np.empty((n, h // 2, w // 2, c), np.uint8)
    _max_with_indices(_as_rows(x), h, c, _as_rows(y), _as_rows(at))
    return y, at


def max_pool_2x2_grad(dy: Array, at: Array, size: Pair) -> Array:
    """Route dy (N, OH, OW, C) to the argmax positions `at`. Return dx (N, *size, C)."""
    c, whole = dy.shape[3], size == (2 * dy.shape[1], 2 * dy.shape[2])
    dx = (np.empty if whole else np.zeros)((len(dy), *size, c), dy.dtype)
    _max_grad(_as_rows(dy), _as_rows(at), size[0], c, _as_rows(dx))
    return dx


def _as_rows(x: Array) -> Array:
    """Reshape (N, H, W, C) to contiguous image rows (N H, W C)."""
    n, h, w, c = x.shape
    return np.ascontiguousarray(x).reshape(n * h, w * c)


@kernel
def _max_values(x: Real2, height: int, c: int, y: Real2) -> None:
    out = height // 2
    for r in range(len(y)):
        top = r // out * height + r % out * 2
        for w in range(0, y.shape[1], c):
            p, q, best = x[top, 2 * w :], x[top, 2 * w + c :], y[r, w : w + c]
            s, t = x[top + 1, 2 * w :], x[top + 1, 2 * w + c :]
            for k in range(c):
                a, b, d, e = p[k], q[k], s[k], t[k]
                a = a if (b <= a) | (a != a) else b  # propagates NaN
                a = a if (d <= a) | (a != a) else d
                best[k] = a if (e <= a) | (a != a) else e


@kernel
def _max_with_indices(x: Real2, height: int, c: int, y: Real2, at: Byte2) -> None:
    out = height // 2
    zero, one, two, three = np.uint8(0), np.uint8(1), np.uint8(2), np.uint8(3)
    for r in range(len(y)):
        top = r // out * height + r % out * 2
        for w in range(0, y.shape[1], c):
            p, q, best, place = x[top, 2 * w :], x[top, 2 * w + c :], y[r, w : w + c], at[r, w : w + c]
            s, t = x[top + 1, 2 * w :], x[top + 1, 2 * w + c :]
            for k in range(c):
                a, b, d, e = p[k], q[k], s[k], t[k]
                argmax = one if b > a else zero
                a = a if (b <= a) | (a != a) else b
                argmax = two if d > a else argmax
                a = a if (d <= a) | (a != a) else d
                place[k] = three if e > a else argmax
                best[k] = a if (e <= a) | (a != a) else e


@kernel
def _max_grad(dy: Real2, at: Byte2, height: int, c: int, dx: Real2) -> None:
    out, zero = height // 2, dy.dtype.type(0)
    places = np.empty(dy.shape[1], dy.dtype)  # same element size as dy, so that the loop vectorizes
    for r in range(len(dy)):
        top, taken = r // out * height + r % out * 2, at[r]
        for k in range(len(taken)):
            places[k] = taken[k]
        for w in range(0, dy.shape[1], c):
            d, place = dy[r, w : w + c], places[w : w + c]
            for i in range(2):
                p, q = dx[top + i, 2 * w :], dx[top + i, 2 * w + c :]
                first, second = dy.dtype.type(2 * i), dy.dtype.type(2 * i + 1)
                for k in range(c):
                    v, tap = d[k], place[k]
                    p[k], q[k] = v if tap == first else zero, v if tap == second else zero
