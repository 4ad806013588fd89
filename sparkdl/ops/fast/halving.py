"""Maxima of 2x2 windows that lie side by side, which most networks take: a pixel's channels stand in vector registers.

Where windows overlap or have another size, the kernels of `sparkdl.ops.fast.pool` work over whole rows.
"""

from __future__ import annotations

import numpy as np

from sparkdl._typing import Array
from sparkdl.compiled import Byte2, Real2, kernel, takes
from sparkdl.ops.window import Pair, Window

__all__ = ["halves", "halving", "halving_grad", "largest_of_four"]

HALVES, LEAST_CHANNELS = Window((2, 2), (2, 2)), 8  # and what fills a register


def halves(x: Array, win: Window) -> bool:
    """Whether x (N, H, W, C) and the window are such."""
    return win == HALVES and x.shape[3] >= LEAST_CHANNELS and takes(x)


def largest_of_four(x: Array) -> Array:
    """x (N, H, W, C) -> the largest of each window (N, H // 2, W // 2, C)."""
    n, h, w, c = x.shape
    y = np.empty((n, h // 2, w // 2, c), x.dtype)
    _largest(_rows(x), h, c, _rows(y))
    return y


def halving(x: Array) -> tuple[Array, Array]:
    """The same, and the place of each, 0 to 3."""
    n, h, w, c = x.shape
    y, at = np.empty((n, h // 2, w // 2, c), x.dtype), np.empty((n, h // 2, w // 2, c), np.uint8)
    _halve(_rows(x), h, c, _rows(y), _rows(at))
    return y, at


def halving_grad(dy: Array, at: Array, size: Pair) -> Array:
    """dy, at (N, OH, OW, C), size = (H, W) -> dx (N, H, W, C)."""
    c, whole = dy.shape[3], size == (2 * dy.shape[1], 2 * dy.shape[2])
    dx = (np.empty if whole else np.zeros)((len(dy), *size, c), dy.dtype)
    _spread(_rows(dy), _rows(at), size[0], c, _rows(dx))
    return dx


def _rows(x: Array) -> Array:
    """(N, H, W, C) -> (N H, W C)."""
    n, h, w, c = x.shape
    return np.ascontiguousarray(x).reshape(n * h, w * c)


@kernel
def _largest(x: Real2, height: int, c: int, y: Real2) -> None:
    out = height // 2
    for r in range(len(y)):
        top = r // out * height + r % out * 2
        for w in range(0, y.shape[1], c):
            p, q, best = x[top, 2 * w :], x[top, 2 * w + c :], y[r, w : w + c]
            s, t = x[top + 1, 2 * w :], x[top + 1, 2 * w + c :]
            for k in range(c):
                a, b, d, e = p[k], q[k], s[k], t[k]
                a = a if (b <= a) | (a != a) else b  # NaN stays
                a = a if (d <= a) | (a != a) else d
                best[k] = a if (e <= a) | (a != a) else e


@kernel
def _halve(x: Real2, height: int, c: int, y: Real2, at: Byte2) -> None:
    out = height // 2
    zero, one, two, three = np.uint8(0), np.uint8(1), np.uint8(2), np.uint8(3)
    for r in range(len(y)):
        top = r // out * height + r % out * 2
        for w in range(0, y.shape[1], c):
            p, q, best, place = x[top, 2 * w :], x[top, 2 * w + c :], y[r, w : w + c], at[r, w : w + c]
            s, t = x[top + 1, 2 * w :], x[top + 1, 2 * w + c :]
            for k in range(c):
                a, b, d, e = p[k], q[k], s[k], t[k]
                found = one if b > a else zero
                a = a if (b <= a) | (a != a) else b
                found = two if d > a else found
                a = a if (d <= a) | (a != a) else d
                place[k] = three if e > a else found
                best[k] = a if (e <= a) | (a != a) else e


@kernel
def _spread(dy: Real2, at: Byte2, height: int, c: int, dx: Real2) -> None:
    out, zero = height // 2, dy.dtype.type(0)
    places = np.empty(dy.shape[1], dy.dtype)  # as wide as what they are compared beside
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
