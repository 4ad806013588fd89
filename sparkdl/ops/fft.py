"""Convolution through the Fourier transform: its work does not grow with the kernel (Mathieu et al. 2014).

With X, K, D the two-dimensional transforms of the padded x, of W with its dilation spelled out, and of dy with its
strides spelled out, all of one size, and * the complex conjugate, at each frequency

    y <- sum_c X K*,    dW <- sum_n X D*,    dx <- sum_f D K

What wraps around falls on outputs that are not wanted. Blocks of images bound the memory.

Largest error in float32, against float64 and as a share of the largest result, over 16 to 512 channels of normal
numbers: 5e-7. But a small result beside large ones has the error of the large ones.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator

import numpy as np

from sparkdl._typing import Array
from sparkdl.ops.window import Pair, Window

__all__ = ["applies", "fft", "fft_grad_data", "fft_grad_weights"]

BLOCK_ELEMENTS = 1 << 22  # of the transforms of one block


def applies(win: Window, groups: int) -> bool:
    """Whether this is a convolution that can be computed so."""
    return min(map(min, win.pads)) >= 0


def fft(x: Array, W: Array, win: Window, groups: int, b: Array | None = None) -> Array:
    """x (N, H, W, C), W (kh, kw, C/groups, F), b (F,) or None -> y (N, OH, OW, F) in the dtype of W."""
    size, (oh, ow) = _padded(x.shape[1:3], win), win.out_size(x.shape[1:3])
    K = _filters(W, win, size, groups).conj()
    y = np.empty((len(x), oh, ow, W.shape[3]), W.dtype)
    for images in _images(len(x), size, x.shape[3] + W.shape[3]):
        Y = _joined(_transformed(_pad(x[images], win), size, groups) @ K)
        full = _back(Y, size, W.dtype)
        y[images] = full[:, : oh * win.stride[0] : win.stride[0], : ow * win.stride[1] : win.stride[1]]
    if b is not None:
        y += b
    return y


def fft_grad_weights(x: Array, dy: Array, win: Window, groups: int) -> Array:
    """x (N, H, W, C), dy (N, OH, OW, F) -> dW (kh, kw, C/groups, F)."""
    size, (eh, ew), (dh, dw) = _padded(x.shape[1:3], win), win.extent, win.dilation
    dW = np.zeros((*win.kernel, x.shape[3] // groups, dy.shape[3]), dy.dtype)
    for images in _images(len(x), size, x.shape[3] + dy.shape[3]):
        X = _transformed(_pad(x[images], win), size, groups)
        D = _transformed(_spread(dy[images], win), size, groups)
        product = (X.swapaxes(-1, -2) @ D.conj()).transpose(0, 1, 3, 2, 4)  # (lh, lw, c, groups, f)
        taps = np.fft.irfft2(product.reshape(*product.shape[:3], -1), size, axes=(0, 1))
        dW += taps[:eh:dh, :ew:dw]
    return dW


def fft_grad_data(dy: Array, W: Array, size: Pair, win: Window, groups: int) -> Array:
    """dy (N, OH, OW, F), W (kh, kw, C/groups, F), size = (H, W) -> dx (N, H, W, C)."""
    whole, ((top, _), (left, _)) = _padded(size, win), win.pads
    K = _filters(W, win, whole, groups).swapaxes(-1, -2)
    dx = np.empty((len(dy), *size, W.shape[2] * groups), W.dtype)
    for images in _images(len(dy), whole, dx.shape[3] + W.shape[3]):
        full = _back(_joined(_transformed(_spread(dy[images], win), whole, groups) @ K), whole, W.dtype)
        dx[images] = full[:, top : top + size[0], left : left + size[1]]
    return dx


def _padded(size: Pair, win: Window) -> Pair:
    """At least the padded image, of lengths that transform fast."""
    rows, cols = (_smooth(n + sum(p)) for n, p in zip(size, win.pads, strict=True))
    return rows, cols


def _smooth(n: int) -> int:
    """The next integer without prime factors above 5."""
    for m in itertools.count(max(n, 1)):
        rest = m
        for factor in (2, 3, 5):
            while rest % factor == 0:
                rest //= factor
        if rest == 1:
            return m
    raise AssertionError


def _pad(x: Array, win: Window) -> Array:
    return np.pad(x, ((0, 0), *win.pads, (0, 0)))


def _spread(dy: Array, win: Window) -> Array:
    """dy (n, OH, OW, F) with the outputs that a stride leaves out, as zeros."""
    (sh, sw), (n, oh, ow, f) = win.stride, dy.shape
    if win.stride == (1, 1):
        return dy
    spread = np.zeros((n, (oh - 1) * sh + 1, (ow - 1) * sw + 1, f), dy.dtype)
    spread[:, ::sh, ::sw] = dy
    return spread


def _filters(W: Array, win: Window, size: Pair, groups: int) -> Array:
    """K (lh, lw, groups, C/groups, F/groups)."""
    spelled = np.zeros((*win.extent, *W.shape[2:]), W.dtype)
    spelled[:: win.dilation[0], :: win.dilation[1]] = W
    K = np.fft.rfft2(spelled, size, axes=(0, 1))
    return K.reshape(*K.shape[:3], groups, -1).transpose(0, 1, 3, 2, 4)


def _transformed(x: Array, size: Pair, groups: int) -> Array:
    """x (n, h, w, C) -> X (lh, lw, groups, n, C/groups)."""
    X = np.fft.rfft2(x, size, axes=(1, 2))
    return X.reshape(*X.shape[:3], groups, -1).transpose(1, 2, 3, 0, 4)


def _joined(Y: Array) -> Array:
    """(lh, lw, groups, n, F/groups) -> (n, lh, lw, F)."""
    Y = Y.transpose(3, 0, 1, 2, 4)
    return Y.reshape(*Y.shape[:3], math.prod(Y.shape[3:]))


def _back(Y: Array, size: Pair, dtype: np.dtype[np.float32]) -> Array:
    return np.fft.irfft2(Y, size, axes=(1, 2)).astype(dtype, copy=False)


def _images(n: int, size: Pair, channels: int) -> Iterator[slice]:
    step = max(1, BLOCK_ELEMENTS // (math.prod(size) * channels))
    return (slice(start, min(start + step, n)) for start in range(0, n, step))
