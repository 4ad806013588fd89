"""Depthwise convolution: one filter per channel. x (N, H, W, C), filters (kh, kw, C), y (N, OH, OW, C).

y[n, h, w, c] = sum_ij x[n, h*sh - top + i*dh, w*sw - left + j*dw, c] filters[i, j, c]
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.compiled import dispatch_to
from sparkdl.ops import window
from sparkdl.ops.activation import activate_in_place
from sparkdl.ops.scratch import iter_batch_slices

BLOCK_ELEMENTS = 1 << 17  # output elements per block


@dispatch_to("sparkdl.ops.fast.depthwise")
def depthwise_conv2d(
    x: Array, filters: Array, win: window.Window, *, bias: Array | None = None, activation: str | None = None
) -> Array:
    """Convolve each channel of x (N, H, W, C) with its filter (kh, kw, C), in the filters' dtype.

    Then add the bias (C,) and apply one of the `FUSED_ACTIVATIONS`.
    """
    y = np.empty((len(x), *win.out_size((x.shape[1], x.shape[2])), x.shape[3]), filters.dtype)
    for block, views in _iter_windows(x, y.shape, win):
        np.einsum("nhwijc,ijc->nhwc", views, filters, out=y[block])
    if bias is not None:
        y += bias
    return activate_in_place(y, activation)


@dispatch_to("sparkdl.ops.fast.depthwise")
def depthwise_grad_weights(x: Array, dy: Array, win: window.Window) -> Array:
    """Compute the gradient of the depthwise filters, shape (kh, kw, C)."""
    total = np.zeros((*win.kernel, x.shape[3]), dy.dtype)
    for block, views in _iter_windows(x, dy.shape, win):
        total += np.einsum("nhwijc,nhwc->ijc", views, dy[block])
    return total


@dispatch_to("sparkdl.ops.fast.depthwise")
def depthwise_grad_data(dy: Array, filters: Array, size: window.Pair, win: window.Window) -> Array:
    """Compute the input gradient of a depthwise convolution, shape (N, *size, C)."""
    dx, kw = np.zeros((len(dy), *size, dy.shape[3]), filters.dtype), win.kernel[1]
    for images in iter_batch_slices(dy, BLOCK_ELEMENTS):
        dx_block, dy_block = dx[images], dy[images]
        for tap in window.iter_kernel_taps(size, (dy.shape[1], dy.shape[2]), win):
            dx_block[(slice(None), *tap.inside)] += (
                dy_block[(slice(None), *tap.out)] * filters[tap.place // kw, tap.place % kw]
            )
    return dx


def _iter_windows(x: Array, out_shape: Shape, win: window.Window) -> Iterator[tuple[window.Block, Array]]:
    """Split a convolution's output into blocks, and yield each block's position and its input windows.

    The position is an (image slice, row slice) pair. The windows are a view of shape (n, oh, ow, kh, kw, C).
    """
    for block in window.iter_output_blocks(out_shape, BLOCK_ELEMENTS // x.shape[3]):
        yield block, window.view_sliding_windows(window.extract_padded_patch(x, block, win, out_shape[2]), win)
