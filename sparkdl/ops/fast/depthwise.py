"""Numba kernels for depthwise convolution, vectorized over channels."""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.compiled import Real3, Real4, kernel, supports_dtypes
from sparkdl.ops.fast.images import copy_padded
from sparkdl.ops.fast.products import lanewise_products
from sparkdl.ops.phases import list_stride_phases
from sparkdl.ops.window import Pair, Window

__all__ = ["depthwise", "depthwise_grad_data", "depthwise_grad_weights"]


def depthwise(x: Array, filters: Array, win: Window) -> Any:
    """Compiled version of `sparkdl.ops.depthwise.depthwise`."""
    if not supports_dtypes(x, filters):
        return NotImplemented
    size = win.out_size((x.shape[1], x.shape[2]))
    y = np.empty((len(x), *size, x.shape[3]), filters.dtype)
    _forward(np.ascontiguousarray(x), np.ascontiguousarray(filters), *_window_args(win), y, 0, 0, 1, 1, *size)
    return y


def depthwise_grad_weights(x: Array, dy: Array, win: Window) -> Any:
    """Compiled version of `sparkdl.ops.depthwise.depthwise_grad_weights`."""
    if not supports_dtypes(x, dy):
        return NotImplemented
    total = np.zeros((*win.kernel, x.shape[3]), dy.dtype)
    _grad_weights(np.ascontiguousarray(x), np.ascontiguousarray(dy), *_window_args(win), total)
    return total


def depthwise_grad_data(dy: Array, filters: Array, size: Pair, win: Window) -> Any:
    """Compute the input gradient of a depthwise convolution with a compiled kernel.

    dy is correlated with the flipped filters, once per pixel offset within the stride.
    """
    if not supports_dtypes(dy, filters):
        return NotImplemented
    dx, dy = np.zeros((len(dy), *size, dy.shape[3]), filters.dtype), np.ascontiguousarray(dy)
    rows, cols = list_stride_phases(size, (dy.shape[1], dy.shape[2]), win)
    for r in rows:
        for c in cols:
            taps = np.ascontiguousarray(filters[r.taps, c.taps][::-1, ::-1])
            count = len(range(r.start, size[0], win.stride[0])), len(range(c.start, size[1], win.stride[1]))
            part = 1, 1, r.dilation, c.dilation, r.pads[0], c.pads[0]
            _forward(dy, taps, *part, dx, r.start, c.start, *win.stride, *count)
    return dx


def _window_args(win: Window) -> tuple[int, int, int, int, int, int]:
    (top, _), (left, _) = win.pads
    return (*win.stride, *win.dilation, top, left)


@kernel
def _forward(
    x: Real4, filters: Real3, sh: int, sw: int, dh: int, dw: int, top: int, left: int, y: Real4,
    h0: int, w0: int, hs: int, ws: int, oh: int, ow: int,
) -> None:  # fmt: skip
    n, _, _, channels = x.shape
    kh, kw, _ = filters.shape
    _, rows, cols, _ = y.shape
    padded = np.zeros(((oh - 1) * sh + (kh - 1) * dh + 1, ((ow - 1) * sw + (kw - 1) * dw + 1) * channels), x.dtype)
    line, zeros = padded.shape[1], np.zeros(channels, x.dtype)
    flat_x, taps, out = padded.reshape(-1), filters.reshape(-1), y.reshape(-1)
    for image in range(n):
        copy_padded(x[image], padded, top, left)
        for h in range(oh):
            start = ((image * rows + h0 + h * hs) * cols + w0) * channels
            lanewise_products(
                (flat_x, h * sh * line, sw * channels, dh * line, dw * channels),
                (taps, 0, kw * channels, channels),
                (out, start, ws * channels),
                (zeros, 0, 0),
                (kh, kw),
                ow,
                channels,
            )


@kernel
def _grad_weights(x: Real4, dy: Real4, sh: int, sw: int, dh: int, dw: int, top: int, left: int, total: Real3) -> None:
    n, oh, ow, channels = dy.shape
    kh, kw, _ = total.shape
    padded = np.zeros(((oh - 1) * sh + (kh - 1) * dh + 1, ((ow - 1) * sw + (kw - 1) * dw + 1) * channels), x.dtype)
    line, zeros, per_image = padded.shape[1], np.zeros(channels, x.dtype), np.empty(total.size, x.dtype)
    flat_x, flat_dy, flat_total = padded.reshape(-1), dy.reshape(-1), total.reshape(-1)
    for image in range(n):  # one partial sum per image limits the rounding error
        copy_padded(x[image], padded, top, left)
        for i in range(kh):
            lanewise_products(
                (flat_x, i * dh * line, dw * channels, sh * line, sw * channels),
                (flat_dy, image * oh * ow * channels, ow * channels, channels),
                (per_image, i * kw * channels, channels),
                (zeros, 0, 0),
                (oh, ow),
                kw,
                channels,
            )
        for p in range(len(flat_total)):
            flat_total[p] += per_image[p]
