"""Compiled twins of the curves of `sparkdl.ops.piecewise`: numbers are added to, and looked up, by their bins."""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.compiled import Index2, Real2, Real3, kernel, takes

__all__ = ["piecewise", "piecewise_grad"]


def piecewise(position: Array, z: Array, w: Array, v: Array, l: Array) -> Any:  # noqa: E741  # as in the formula
    """See `sparkdl.ops.piecewise.piecewise`."""
    if not takes(z, w, v, l):
        return NotImplemented
    b, f, z, w, v, l = map(np.ascontiguousarray, (*_parted(position, w.dtype), z, w, v, l))  # noqa: E741
    y = np.empty((*position.shape, w.shape[2]), w.dtype)
    _curves(b, f, z, w, v, l, np.empty_like(w), y)
    return y


def piecewise_grad(position: Array, z: Array, dy: Array, bins: int) -> Any:
    """See `sparkdl.ops.piecewise.piecewise_grad`."""
    if not takes(z, dy):
        return NotImplemented
    numbers, dim = dy.shape[1:]
    dw, dv, dl = (np.zeros(shape, dy.dtype) for shape in ((numbers, bins + 1, dim), (numbers, dim), (numbers, dim)))
    b, f, z, dy = map(np.ascontiguousarray, (*_parted(position, dy.dtype), z, dy))
    _slopes(b, f, z, dy, np.zeros_like(dw), dw, dv, dl)
    return dw, dv, dl


def _parted(position: Array, dtype: Any) -> tuple[Array, Array]:
    """Bins, -1 for a missing number, and fractions."""
    b = np.floor(position)
    return b.astype(np.int64), (position - b).astype(dtype, copy=False)


@kernel
def _curves(b: Index2, f: Real2, z: Real2, w: Real3, v: Real2, l: Real2, reached: Real3, y: Real3) -> None:  # noqa: E741
    numbers, rows, dim = w.shape
    for j in range(numbers):  # reached[j, b] = v + sum_{m<b} w_m
        for k in range(dim):
            reached[j, 0, k] = v[j, k]
        for m in range(1, rows):
            below, before, here = reached[j, m - 1], w[j, m - 1], reached[j, m]
            for k in range(dim):
                here[k] = below[k] + before[k]
    for n in range(len(b)):
        for j in range(numbers):
            out, at, part, value, line = y[n, j], b[n, j], f[n, j], z[n, j], l[j]
            start, slope = (v[j], w[j, rows - 1]) if at < 0 else (reached[j, at], w[j, at])
            if at < 0:
                for k in range(dim):
                    out[k] = start[k] + slope[k]
            else:
                for k in range(dim):
                    out[k] = start[k] + part * slope[k]
            for k in range(dim):
                out[k] += value * line[k]


@kernel
def _slopes(b: Index2, f: Real2, z: Real2, dy: Real3, reached: Real3, dw: Real3, dv: Real2, dl: Real2) -> None:
    numbers, rows, dim = dw.shape
    for n in range(len(b)):
        for j in range(numbers):
            d, at, part, value, to_v, to_l = dy[n, j], b[n, j], f[n, j], z[n, j], dv[j], dl[j]
            for k in range(dim):
                to_v[k] += d[k]
                to_l[k] += value * d[k]
            if at < 0:
                missing = dw[j, rows - 1]
                for k in range(dim):
                    missing[k] += d[k]
            else:
                here, after = dw[j, at], reached[j, at]
                for k in range(dim):
                    here[k] += part * d[k]
                    after[k] += d[k]
    for j in range(numbers):  # w_m is part of all sums that end beyond it
        for m in range(rows - 2, -1, -1):
            above, to_w, here = reached[j, m + 1], dw[j, m], reached[j, m]
            for k in range(dim):
                to_w[k] += above[k]
                here[k] += above[k]
