"""Convolution at stride 1 on AMX tiles, which read their windows from a bfloat16 copy of the images.

The images of a batch are stacked into one grid, in which neighbors share their padding. With the grid's pixels as the
rows of X, and `pitch` pixels per line, tap (i, j) reads X from row i pitch + j:

    y = sum_ij X[i pitch + j:] W[i, j]

Outputs on the padding are computed and discarded. Each value is rounded once, where im2row rounds it for every tap.
Without AMX, and in float32, these functions use im2row.
"""

from __future__ import annotations

from sparkdl._base.typing import Array
from sparkdl.compiled import dispatch_to
from sparkdl.ops.conv import conv2d, conv2d_grad_weights
from sparkdl.ops.window import Pair, Window


def supports_convolution(win: Window, groups: int) -> bool:
    """Return whether the window is dense and has stride 1, and whether its padding is smaller than the kernel."""
    has_plain_pads = all(0 <= pad < size for size, pads in zip(win.kernel, win.pads, strict=True) for pad in pads)
    return groups == 1 and win.stride == win.dilation == (1, 1) and has_plain_pads


def measure_grid(size: Pair, win: Window) -> Pair:
    """Return the lines and the pixels per line that an image of `size` takes in the grid."""
    lines, pitch = (
        max(length + max(pads), out) for length, pads, out in zip(size, win.pads, win.out_size(size), strict=True)
    )
    return lines, max(pitch, win.kernel[1])


@dispatch_to("sparkdl.ops.fast.amx_conv")
def amx_conv2d(x: Array, W: Array, win: Window, b: Array | None = None) -> Array:
    """Convolve: x (N, H, W, C), W (kh, kw, C, F), b (F,) or None -> y (N, OH, OW, F)."""
    return conv2d(x, W, win, 1, b)


@dispatch_to("sparkdl.ops.fast.amx_conv")
def amx_grad_weights(x: Array, dy: Array, win: Window) -> Array:
    """Compute the filter gradient: x (N, H, W, C), dy (N, OH, OW, F) -> dW (kh, kw, C, F)."""
    return conv2d_grad_weights(x, dy, win)


def amx_grad_data(dy: Array, W: Array, win: Window) -> Array:
    """Compute the input gradient (N, H, W, C) by convolving dy (N, OH, OW, F) with the flipped filters."""
    kh, kw = win.kernel
    (top, bottom), (left, right) = win.pads
    pads = (kh - 1 - top, kh - 1 - bottom), (kw - 1 - left, kw - 1 - right)
    return amx_conv2d(dy, W[::-1, ::-1].transpose(0, 1, 3, 2), Window(win.kernel, pads=pads))
