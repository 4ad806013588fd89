"""2-D max and average pooling. x and dx have shape (N, H, W, C); y and dy have shape (N, OH, OW, C).

The loops run over the positions within a window, and are vectorized over a block of windows.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.compiled import dispatch_to
from sparkdl.ops import window

BLOCK_ELEMENTS = 1 << 17  # output elements per block


@dispatch_to("sparkdl.ops.fast.pool")
def max_pool(x: Array, win: window.Window) -> tuple[Array, Array]:
    """Max-pool x. Return the maxima and their argmax indices i * kw + j within each window.

    Ties go to the first position, NaN propagates, and an argmax never points into the padding.
    """
    kh, kw = win.kernel
    y = np.empty((len(x), *win.out_size(x.shape[1:3]), x.shape[3]), x.dtype)
    at = np.empty(y.shape, np.min_scalar_type(kh * kw))
    first = _find_first_valid_indices(x.shape[1:3], win)
    for block in window.iter_output_blocks(y.shape, BLOCK_ELEMENTS // y.shape[3]):
        views = window.view_sliding_windows(window.extract_padded_patch(x, block, win, y.shape[2], -np.inf), win)
        best, place = y[block], at[block]
        best[...], place[...] = views[:, :, :, 0, 0], first[block[1], :, None]
        for tap in range(1, kh * kw):
            value = views[:, :, :, tap // kw, tap % kw]
            # Taps ascend, so the last strict improvement is the first maximum.
            np.maximum(place, np.multiply(value > best, tap, dtype=at.dtype), out=place)
            np.maximum(best, value, out=best)
    return y, at


@dispatch_to("sparkdl.ops.fast.pool")
def max_pool_values(x: Array, win: window.Window) -> Array:
    """Max-pool x without computing argmax indices, for inference."""
    kh, kw = win.kernel
    y = np.empty((len(x), *win.out_size(x.shape[1:3]), x.shape[3]), x.dtype)
    for block in window.iter_output_blocks(y.shape, BLOCK_ELEMENTS // y.shape[3]):
        views = window.view_sliding_windows(window.extract_padded_patch(x, block, win, y.shape[2], -np.inf), win)
        best = y[block]
        best[...] = views[:, :, :, 0, 0]
        for tap in range(1, kh * kw):
            np.maximum(best, views[:, :, :, tap // kw, tap % kw], out=best)
    return y


@dispatch_to("sparkdl.ops.fast.pool")
def max_pool_grad(dy: Array, at: Array, size: window.Pair, win: window.Window) -> Array:
    """Compute the input gradient (N, *size, C) of max pooling by routing dy to the argmax indices `at`."""
    dx = _allocate_grad(dy, size, win)
    for images in _iter_batch_slices(dy.shape):
        for tap in window.iter_kernel_taps(size, dy.shape[1:3], win):
            taken, target = at[(images, *tap.out)] == tap.place, dx[(images, *tap.inside)]
            if _are_windows_disjoint(win):
                np.multiply(dy[(images, *tap.out)], taken, out=target)
            else:
                target += dy[(images, *tap.out)] * taken
    return dx


@dispatch_to("sparkdl.ops.fast.pool")
def avg_pool(x: Array, win: window.Window, counts: Array) -> Array:
    """Average-pool x with zero padding, dividing each window's sum by its entry in `counts` (OH, OW)."""
    kh, kw = win.kernel
    y = np.empty((len(x), *win.out_size(x.shape[1:3]), x.shape[3]), x.dtype)
    weights = build_averaging_weights(counts, y).reshape(*y.shape[1:])
    for block in window.iter_output_blocks(y.shape, BLOCK_ELEMENTS // y.shape[3]):
        views = window.view_sliding_windows(window.extract_padded_patch(x, block, win, y.shape[2]), win)
        total = y[block]
        total[...] = views[:, :, :, 0, 0]
        for tap in range(1, kh * kw):
            total += views[:, :, :, tap // kw, tap % kw]
        total *= weights[block[1]]
    return y


@dispatch_to("sparkdl.ops.fast.pool")
def avg_pool_grad(dy: Array, size: window.Pair, win: window.Window, counts: Array) -> Array:
    """Compute the input gradient (N, *size, C) by adding dy / counts to every position of its window."""
    dx, weights = _allocate_grad(dy, size, win), build_averaging_weights(counts, dy).reshape(*dy.shape[1:])
    for images in _iter_batch_slices(dy.shape):
        spread = dy[images] * weights
        for tap in window.iter_kernel_taps(size, dy.shape[1:3], win):
            target = dx[(images, *tap.inside)]
            if _are_windows_disjoint(win):
                target[...] = spread[(slice(None), *tap.out)]
            else:
                target += spread[(slice(None), *tap.out)]
    return dx


def count_window_elements(size: window.Pair, win: window.Window, margin: window.Pads = ((0, 0), (0, 0))) -> Array:
    """Count the input pixels in each pooling window, giving the divisors (OH, OW) for average pooling.

    `size` is the input's (H, W). `margin` is the padding that also counts as input.
    """
    axes = zip(size, win.out_size(size), win.kernel, win.stride, win.dilation, win.pads, margin, strict=True)
    rows, cols = (_count_axis_elements(*axis) for axis in axes)
    return np.multiply.outer(rows, cols)


def _count_axis_elements(
    size: int, out_size: int, kernel: int, stride: int, dilation: int, pads: window.Pair, margin: window.Pair
) -> Array:
    at = np.arange(out_size)[:, None] * stride - pads[0] + np.arange(kernel) * dilation
    count: Array = ((at >= -margin[0]) & (at < size + margin[1])).sum(axis=1)
    return count


def _find_first_valid_indices(size: window.Pair, win: window.Window) -> Array:
    """Return the index of the first non-padding element in each window, shape (OH, OW)."""
    axes = zip(win.out_size(size), win.stride, win.dilation, win.pads, strict=True)
    rows, cols = (np.maximum(0, -((np.arange(out) * s - p[0]) // d)) for out, s, d, p in axes)
    first: Array = np.add.outer(rows * win.kernel[1], cols)
    return first


def build_averaging_weights(counts: Array, y: Array) -> Array:
    """Return 1 / counts repeated per channel, shape (OH, OW C), for fast row-wise multiplication."""
    return np.repeat((1 / counts).astype(y.dtype), y.shape[3], axis=1)


def _iter_batch_slices(shape: Shape) -> Iterator[slice]:
    """Yield cache-sized batch slices for an output of the given shape."""
    pixels = shape[1] * shape[2]
    for images, _ in window.iter_output_blocks(shape, max(BLOCK_ELEMENTS // shape[3], pixels)):
        yield images


def _are_windows_disjoint(win: window.Window) -> bool:
    """Return whether the pooling windows never overlap."""
    return all(e <= s for e, s in zip(win.dilated_kernel_size, win.stride, strict=True))


def _allocate_grad(dy: Array, size: window.Pair, win: window.Window) -> Array:
    """Allocate dx, zero-filled unless the windows tile the input exactly."""
    reach = (o * s - p[0] for o, s, p in zip(dy.shape[1:3], win.stride, win.pads, strict=True))
    tiled = (
        win.kernel == win.stride and win.dilation == (1, 1) and all(r >= n for r, n in zip(reach, size, strict=True))
    )
    return (np.empty if tiled else np.zeros)((len(dy), *size, dy.shape[3]), dy.dtype)
