"""Convolution of very small images, as in the last stage of a CNN: one matrix product per filter position.

Each product covers only the pixels for which that filter position is inside the image. On 2x2 images, this skips more
than half of a padded 3x3 convolution, and the large filters of such layers are read once and never transformed.
"""

from __future__ import annotations

import math

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.ops.matmul import matmul
from sparkdl.ops.scratch import allocate_aligned
from sparkdl.ops.window import Pair, Window, iter_kernel_taps


def count_non_padding_kernel_reads(size: Pair, win: Window) -> int:
    """Count the pairs of an output pixel and a filter position that read a pixel of the image, not of its padding."""
    taps = iter_kernel_taps(size, win.out_size(size), win)
    return sum(math.prod(axis.stop - axis.start for axis in tap.out) for tap in taps)


def conv2d_skip_padding(x: Array, W: Array, win: Window, b: Array | None) -> Array:
    """Convolve x (N, H, W, C) with W (kh, kw, C, F) and add the bias b, skipping all products with the padding."""
    size, (c, f) = (x.shape[1], x.shape[2]), W.shape[2:]
    y = np.full((len(x), *win.out_size(size), f), 0 if b is None else b, W.dtype)
    for tap, filters in zip(iter_kernel_taps(size, win.out_size(size), win), W.reshape(-1, c, f), strict=True):
        out = y[(slice(None), *tap.out)]
        out += matmul(x[(slice(None), *tap.inside)].reshape(-1, c), filters).reshape(out.shape)
    return y


def conv2d_skip_padding_grad_data(dy: Array, W: Array, size: Pair, win: Window) -> Array:
    """Compute a convolution's input gradient (N, *size, C), skipping all products with the padding."""
    c, f = W.shape[2:]
    dx = np.zeros((len(dy), *size, c), W.dtype)
    for tap, filters in zip(iter_kernel_taps(size, win.out_size(size), win), W.reshape(-1, c, f), strict=True):
        out = dx[(slice(None), *tap.inside)]
        out += matmul(dy[(slice(None), *tap.out)].reshape(-1, f), filters.T).reshape(out.shape)
    return dx


def conv2d_skip_padding_grad_weights(x: Array, dy: Array, win: Window, buffer: Array | None = None) -> Array:
    """Compute a convolution's filter gradient (kh, kw, C, F), in `buffer` if given, skipping the padding."""
    size, c, f = (x.shape[1], x.shape[2]), x.shape[3], dy.shape[3]
    dW = allocate_aligned((*win.kernel, c, f), dy.dtype) if buffer is None else buffer
    for tap, out in zip(iter_kernel_taps(size, win.out_size(size), win), dW.reshape(-1, c, f), strict=True):
        matmul(x[(slice(None), *tap.inside)].reshape(-1, c).T, dy[(slice(None), *tap.out)].reshape(-1, f), out)
    return dW
