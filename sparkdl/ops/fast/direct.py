"""Numba kernels for direct convolution, which read the windows in place from the padded image.

One window row is kw C contiguous elements, and the next output's window starts sw C elements later. An output row is
therefore a matrix product whose left operand has overlapping rows. The filter gradient uses the transpose of that
operand.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.compiled import Real1, Real4, kernel, supports_dtypes
from sparkdl.ops.fast.images import copy_padded
from sparkdl.ops.fast.products import products
from sparkdl.ops.window import Pair, Window

__all__ = ["correlate", "direct_grad_weights"]


def correlate(x: Array, W: Array, win: Window, b: Array | None, y: Array, first: Pair, step: Pair, size: Pair) -> Any:
    """Compiled version of `sparkdl.ops.direct.correlate`."""
    if win.dilation[1] != 1 or not supports_dtypes(x, W, y) or not y.flags.c_contiguous:
        return NotImplemented
    bias = np.zeros(W.shape[3], W.dtype) if b is None else np.ascontiguousarray(b)
    (sh, sw), dh, ((top, _), (left, _)) = win.stride, win.dilation[0], win.pads
    x, W = np.ascontiguousarray(x), np.ascontiguousarray(W)
    _forward(x, W, bias, sh, sw, dh, top, left, y, *first, *step, *size)
    return y


def direct_grad_weights(x: Array, dy: Array, win: Window) -> Any:
    """Compiled version of `sparkdl.ops.direct.direct_grad_weights`."""
    if win.dilation[1] != 1 or not supports_dtypes(x, dy):
        return NotImplemented
    (sh, sw), dh, ((top, _), (left, _)) = win.stride, win.dilation[0], win.pads
    total = np.zeros((*win.kernel, x.shape[3], dy.shape[3]), dy.dtype)
    _grad_weights(np.ascontiguousarray(x), np.ascontiguousarray(dy), sh, sw, dh, top, left, total)
    return total


@kernel
def _forward(
    x: Real4, W: Real4, b: Real1, sh: int, sw: int, dh: int, top: int, left: int, y: Real4,
    h0: int, w0: int, hs: int, ws: int, oh: int, ow: int,
) -> None:  # fmt: skip
    n, _, _, c = x.shape
    kh, kw, _, f = W.shape
    _, rows, cols, _ = y.shape
    padded = np.zeros(((oh - 1) * sh + (kh - 1) * dh + 1, ((ow - 1) * sw + kw) * c), x.dtype)
    line, flat_x, filters, out = padded.shape[1], padded.reshape(-1), W.reshape(-1), y.reshape(-1)
    for image in range(n):
        copy_padded(x[image], padded, top, left)
        for h in range(oh):
            products(
                (flat_x, h * sh * line, sw * c, dh * line, 1),
                (filters, 0, kw * c * f, f),
                (out, ((image * rows + h0 + h * hs) * cols + w0) * f, ws * f),
                (b, 0, 0),
                (kh, kw * c),
                ow,
                f,
            )


@kernel
def _grad_weights(x: Real4, dy: Real4, sh: int, sw: int, dh: int, top: int, left: int, total: Real4) -> None:
    n, oh, ow, f = dy.shape
    kh, kw, c, _ = total.shape
    padded = np.zeros(((oh - 1) * sh + (kh - 1) * dh + 1, ((ow - 1) * sw + kw) * c), x.dtype)
    line, flat_x, flat_dy = padded.shape[1], padded.reshape(-1), dy.reshape(-1)
    flat_total, per_image, zeros = total.reshape(-1), np.empty(total.size, dy.dtype), np.zeros(f, dy.dtype)
    for image in range(n):  # one partial sum per image limits the rounding error
        copy_padded(x[image], padded, top, left)
        for i in range(kh):
            products(
                (flat_x, i * dh * line, 1, sh * line, sw * c),
                (flat_dy, image * oh * ow * f, ow * f, f),
                (per_image, i * kw * c * f, f),
                (zeros, 0, 0),
                (oh, ow),
                kw * c,
                f,
            )
        for p in range(len(flat_total)):
            flat_total[p] += per_image[p]
