"""FFT convolution, whose cost does not grow with the filter size (Mathieu et al. 2014).

Let X, K and D be the 2-D transforms of the padded x, the dilated W and the zero-upsampled dy, and * the complex
conjugate. At each frequency

    y <- sum_c X K*,    dW <- sum_n X D*,    dx <- sum_f D K

Circular wrap-around only affects discarded outputs. Images are processed in blocks to bound memory use.

Maximum float32 error, relative to the largest float64 output, for 16 to 512 channels of Gaussian inputs: 5e-7. Small
outputs have the same absolute error as large ones.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.ops.pad import pad2d
from sparkdl.ops.window import Pair, Window

BLOCK_ELEMENTS = 1 << 22  # transform elements per block


def supports_convolution(win: Window, groups: int) -> bool:
    """Return whether FFT convolution supports this window, which requires non-negative padding."""
    return min(map(min, win.pads)) >= 0


def fft_conv2d(x: Array, W: Array, win: Window, groups: int, b: Array | None = None) -> Array:
    """Convolve: x (N, H, W, C), W (kh, kw, C/groups, F), b (F,) or None -> y (N, OH, OW, F) in the dtype of W."""
    size, (oh, ow) = _choose_fft_size(x.shape[1:3], win), win.out_size(x.shape[1:3])
    K = _transform_filters(W, win, size, groups).conj()
    y = np.empty((len(x), oh, ow, W.shape[3]), W.dtype)
    for images in _iter_batch_slices(len(x), size, x.shape[3] + W.shape[3]):
        Y = _merge_groups(_compute_image_fft(pad2d(x[images], win.pads), size, groups) @ K)
        full = _inverse_transform(Y, size, W.dtype)
        y[images] = full[:, : oh * win.stride[0] : win.stride[0], : ow * win.stride[1] : win.stride[1]]
    if b is not None:
        y += b
    return y


def fft_grad_weights(x: Array, dy: Array, win: Window, groups: int) -> Array:
    """Compute the filter gradient: x (N, H, W, C), dy (N, OH, OW, F) -> dW (kh, kw, C/groups, F)."""
    size, (eh, ew), (dh, dw) = _choose_fft_size(x.shape[1:3], win), win.dilated_kernel_size, win.dilation
    dW = np.zeros((*win.kernel, x.shape[3] // groups, dy.shape[3]), dy.dtype)
    for images in _iter_batch_slices(len(x), size, x.shape[3] + dy.shape[3]):
        X = _compute_image_fft(pad2d(x[images], win.pads), size, groups)
        D = _compute_image_fft(_upsample_with_zeros(dy[images], win), size, groups)
        product = (X.swapaxes(-1, -2) @ D.conj()).transpose(0, 1, 3, 2, 4)  # (lh, lw, c, groups, f)
        taps = np.fft.irfft2(product.reshape(*product.shape[:3], -1), size, axes=(0, 1))
        dW += taps[:eh:dh, :ew:dw]
    return dW


def fft_grad_data(dy: Array, W: Array, size: Pair, win: Window, groups: int) -> Array:
    """Compute the input gradient: dy (N, OH, OW, F), W (kh, kw, C/groups, F), size = (H, W) -> dx (N, H, W, C)."""
    fft_size, ((top, _), (left, _)) = _choose_fft_size(size, win), win.pads
    K = _transform_filters(W, win, fft_size, groups).swapaxes(-1, -2)
    dx = np.empty((len(dy), *size, W.shape[2] * groups), W.dtype)
    for images in _iter_batch_slices(len(dy), fft_size, dx.shape[3] + W.shape[3]):
        full = _inverse_transform(
            _merge_groups(_compute_image_fft(_upsample_with_zeros(dy[images], win), fft_size, groups) @ K),
            fft_size,
            W.dtype,
        )
        dx[images] = full[:, top : top + size[0], left : left + size[1]]
    return dx


def _choose_fft_size(size: Pair, win: Window) -> Pair:
    """Return the smallest fast FFT size that holds the padded image."""
    rows, cols = (_next_fast_length(n + sum(p)) for n, p in zip(size, win.pads, strict=True))
    return rows, cols


def _next_fast_length(n: int) -> int:
    """Return the smallest integer >= n that has no prime factor above 5."""
    for m in itertools.count(max(n, 1)):
        rest = m
        for factor in (2, 3, 5):
            while rest % factor == 0:
                rest //= factor
        if rest == 1:
            return m
    raise AssertionError


def _upsample_with_zeros(dy: Array, win: Window) -> Array:
    """Upsample dy (n, OH, OW, F) by the stride, inserting zeros."""
    (sh, sw), (n, oh, ow, f) = win.stride, dy.shape
    if win.stride == (1, 1):
        return dy
    spread = np.zeros((n, (oh - 1) * sh + 1, (ow - 1) * sw + 1, f), dy.dtype)
    spread[:, ::sh, ::sw] = dy
    return spread


def _transform_filters(W: Array, win: Window, size: Pair, groups: int) -> Array:
    """Compute the FFT of the dilated filters, shape (lh, lw, groups, C/groups, F/groups)."""
    dilated = np.zeros((*win.dilated_kernel_size, *W.shape[2:]), W.dtype)
    dilated[:: win.dilation[0], :: win.dilation[1]] = W
    K = np.fft.rfft2(dilated, size, axes=(0, 1))
    return K.reshape(*K.shape[:3], groups, -1).transpose(0, 1, 3, 2, 4)


def _compute_image_fft(x: Array, size: Pair, groups: int) -> Array:
    """Compute the FFT of images: x (n, h, w, C) -> X (lh, lw, groups, n, C/groups)."""
    X = np.fft.rfft2(x, size, axes=(1, 2))
    return X.reshape(*X.shape[:3], groups, -1).transpose(1, 2, 3, 0, 4)


def _merge_groups(Y: Array) -> Array:
    """Merge the groups into one channel axis: (lh, lw, groups, n, F/groups) -> (n, lh, lw, F)."""
    Y = Y.transpose(3, 0, 1, 2, 4)
    return Y.reshape(*Y.shape[:3], math.prod(Y.shape[3:]))


def _inverse_transform(Y: Array, size: Pair, dtype: np.dtype[np.float32]) -> Array:
    return np.fft.irfft2(Y, size, axes=(1, 2)).astype(dtype, copy=False)


def _iter_batch_slices(n: int, size: Pair, channels: int) -> Iterator[slice]:
    step = max(1, BLOCK_ELEMENTS // (math.prod(size) * channels))
    return (slice(start, min(start + step, n)) for start in range(0, n, step))
