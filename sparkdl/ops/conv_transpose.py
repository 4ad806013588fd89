"""Transposed 2-D convolution, whose forward pass is the input gradient of an ordinary convolution.

x (N, H, W, C), W (kh, kw, C/groups, F), y (N, OH, OW, F). Within group k of the channels and of the filters every
input pixel adds a window to the output:

    y[n, h*sh - top + i*dh, w*sw - left + j*dw, f] += sum_c x[n, h, w, c] W[i, j, c, f]

Swapping the channel and filter axes of W gives that ordinary convolution, from (OH, OW) to (H, W), so this module only
rearranges calls to `sparkdl.ops.conv`.
"""

from __future__ import annotations

from sparkdl._base.typing import Array
from sparkdl.ops.conv import conv2d, conv2d_grad_data, conv2d_grad_weights
from sparkdl.ops.window import Pair, Window


def conv2d_transpose(x: Array, W: Array, size: Pair, win: Window, groups: int = 1, b: Array | None = None) -> Array:
    """Apply a transposed convolution: x (N, H, W, C), W (kh, kw, C/groups, F) -> y (N, *size, F)."""
    y = conv2d_grad_data(x, _swap_in_out_channels(W, groups), size, win, groups)
    if b is not None:
        y += b
    return y


def conv2d_transpose_grad_data(dy: Array, W: Array, win: Window, groups: int = 1) -> Array:
    """Compute the input gradient: dy (N, OH, OW, F), W (kh, kw, C/groups, F) -> dx (N, H, W, C)."""
    return conv2d(dy, _swap_in_out_channels(W, groups), win, groups)


def conv2d_transpose_grad_weights(x: Array, dy: Array, win: Window, groups: int = 1) -> Array:
    """Compute the filter gradient: x (N, H, W, C), dy (N, OH, OW, F) -> dW (kh, kw, C/groups, F)."""
    return _swap_in_out_channels(conv2d_grad_weights(dy, x, win, groups), groups)


def _swap_in_out_channels(W: Array, groups: int) -> Array:
    """Swap input and output channels within each group: (kh, kw, C/groups, F) <-> (kh, kw, F/groups, C)."""
    kh, kw, c, f = W.shape
    swapped = W.reshape(kh, kw, c, groups, f // groups).transpose(0, 1, 4, 3, 2)
    return swapped.reshape(kh, kw, f // groups, groups * c)
