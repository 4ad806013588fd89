"""Locally connected layers: a convolution with separate filters at each output position.

x (N, H, W, C), W (OH, OW, kh, kw, C, F), y (N, OH, OW, F):

    y[n, h, w, f] = sum_ijc x[n, h*sh - top + i*dh, w*sw - left + j*dw, c] W[h, w, i, j, c, f]

Each output pixel is one (N, kh*kw*C) by (kh*kw*C, F) product. One output row is computed at a time to bound memory use.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.ops.window import Pair, Window, extract_padded_patch, iter_kernel_taps, view_sliding_windows


def locally_connected2d(x: Array, W: Array, win: Window) -> Array:
    """Apply per-position filters: x (N, H, W, C), W (OH, OW, kh, kw, C, F) -> y (N, OH, OW, F)."""
    oh, ow, f = W.shape[0], W.shape[1], W.shape[5]
    y = np.empty((len(x), oh, ow, f), W.dtype)
    for h, rows in _iter_window_rows(x, (oh, ow), win):
        np.matmul(rows, W[h].reshape(ow, -1, f), out=y[:, h].transpose(1, 0, 2))
    return y


def locally_connected2d_grad_weights(x: Array, dy: Array, win: Window) -> Array:
    """Compute the filter gradient: x (N, H, W, C), dy (N, OH, OW, F) -> dW (OH, OW, kh, kw, C, F)."""
    _, oh, ow, f = dy.shape
    dW = np.empty((oh, ow, *win.kernel, x.shape[3], f), dy.dtype)
    for h, rows in _iter_window_rows(x, (oh, ow), win):
        np.matmul(rows.transpose(0, 2, 1), dy[:, h].transpose(1, 0, 2), out=dW[h].reshape(ow, -1, f))
    return dW


def locally_connected2d_grad_data(dy: Array, W: Array, size: Pair, win: Window) -> Array:
    """Compute the input gradient: dy (N, OH, OW, F), W (OH, OW, kh, kw, C, F), size = (H, W) -> dx (N, H, W, C)."""
    oh, ow, _, kw, c, _ = W.shape
    dx = np.zeros((len(dy), *size, c), W.dtype)
    for tap in iter_kernel_taps(size, (oh, ow), win):
        filters = W[:, :, tap.place // kw, tap.place % kw][tap.out]  # (h, w, C, F), where the tap is not in the padding
        grads = dy[(slice(None), *tap.out)].transpose(1, 2, 0, 3)
        dx[(slice(None), *tap.inside)] += (grads @ filters.transpose(0, 1, 3, 2)).transpose(2, 0, 1, 3)
    return dx


def _iter_window_rows(x: Array, out_size: Pair, win: Window) -> Iterator[tuple[int, Array]]:
    """Yield each output row's index and its flattened windows (OW, N, kh*kw*C)."""
    oh, ow = out_size
    k = math.prod(win.kernel) * x.shape[3]
    for h in range(oh):
        views = view_sliding_windows(extract_padded_patch(x, (slice(0, len(x)), slice(h, h + 1)), win, ow), win)[:, 0]
        yield h, views.transpose(1, 0, 2, 3, 4).reshape(ow, len(x), k)
