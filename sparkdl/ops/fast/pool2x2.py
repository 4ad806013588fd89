"""Numba kernels for 2x2 max pooling with stride 2, vectorized over channels.

`sparkdl.ops.fast.pool` handles all other windows.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import Real2, inline, kernel, supports_dtypes
from sparkdl.compiled.kernels import Byte2
from sparkdl.compiled.simd import (
    count_lanes,
    fill_vector,
    get_pointer,
    load_bytes_as_vector,
    load_vector,
    prefetch,
    select_if_equal,
    select_if_greater,
    store_vector,
    store_vector_as_bytes,
)
from sparkdl.ops.scratch import allocate_aligned
from sparkdl.ops.window import Pair, Window

WINDOW_2X2, MIN_CHANNELS = Window((2, 2), (2, 2)), 4  # with fewer channels, most of a SIMD vector is unused


def can_use_2x2_pooling_kernel(x: Array, win: Window) -> bool:
    """Return whether the 2x2 kernels support x (N, H, W, C) and this window."""
    return win == WINDOW_2X2 and x.shape[3] >= MIN_CHANNELS and supports_dtypes(x)


def max_pool_2x2_values(x: Array) -> Array:
    """Max-pool x (N, H, W, C) to (N, H // 2, W // 2, C), without argmax indices."""
    n, h, w, c = x.shape
    y = allocate_aligned((n, h // 2, w // 2, c), x.dtype)
    _find_window_maxima(_flatten_to_image_rows(x), h, c, _flatten_to_image_rows(y), np.empty((0, 0), np.uint8))
    return y


def max_pool_2x2(x: Array) -> tuple[Array, Array]:
    """Max-pool x (N, H, W, C) over 2x2 windows. Return the maxima and their argmax indices, 0 to 3."""
    n, h, w, c = x.shape
    y, at = allocate_aligned((n, h // 2, w // 2, c), x.dtype), allocate_aligned((n, h // 2, w // 2, c), np.uint8)
    _find_window_maxima(_flatten_to_image_rows(x), h, c, _flatten_to_image_rows(y), _flatten_to_image_rows(at))
    return y, at


def max_pool_2x2_grad(dy: Array, at: Array, size: Pair) -> Array:
    """Route dy (N, OH, OW, C) to the argmax positions `at`. Return dx (N, *size, C)."""
    c, whole = dy.shape[3], size == (2 * dy.shape[1], 2 * dy.shape[2])
    dx = (allocate_aligned if whole else np.zeros)((len(dy), *size, c), dy.dtype)
    _route_grad_to_maxima(
        _flatten_to_image_rows(dy), _flatten_to_image_rows(at), size[0], c, _flatten_to_image_rows(dx)
    )
    return dx


def _flatten_to_image_rows(x: Array) -> Array:
    """Reshape (N, H, W, C) to contiguous image rows (N H, W C)."""
    n, h, w, c = x.shape
    return np.ascontiguousarray(x).reshape(n * h, w * c)


@inline
def update_maximum(best: Any, argmax: Any, candidate: Any, position: int) -> tuple[Any, Any]:
    """Update a running maximum and its argmax, both SIMD vectors. Ties keep the first position, and NaN propagates."""
    larger = select_if_equal(candidate, candidate, select_if_greater(candidate, best, candidate, best), candidate)
    return larger, select_if_greater(candidate, best, fill_vector(best, position), argmax)


@kernel
def _find_window_maxima(x: Real2, height: int, channels: int, y: Real2, argmax_indices: Byte2) -> None:
    out, line = height // 2, x.shape[1]
    for r in range(len(y)):
        top = get_pointer(x) + (r // out * height + r % out * 2) * line
        for w in range(0, y.shape[1], channels):
            for k in range(0, channels, count_lanes(x)):
                corner, count, position = top + (2 * w + k), channels - k, r * y.shape[1] + w + k
                for row in range(2, 4):  # the next pair of image rows
                    prefetch(corner + row * line)
                    prefetch(corner + (row * line + channels))
                best, argmax = load_vector(corner, count), fill_vector(x, 0)
                for tap in range(1, 4):
                    candidate = load_vector(corner + (tap // 2 * line + tap % 2 * channels), count)
                    best, argmax = update_maximum(best, argmax, candidate, tap)
                store_vector(get_pointer(y) + position, best, count)
                if argmax_indices.size:
                    store_vector_as_bytes(argmax, get_pointer(argmax_indices) + position, count)


@kernel
def _route_grad_to_maxima(dy: Real2, argmax_indices: Byte2, height: int, channels: int, dx: Real2) -> None:
    out, line = height // 2, dx.shape[1]
    for r in range(len(dy)):
        top = get_pointer(dx) + (r // out * height + r % out * 2) * line
        for w in range(0, dy.shape[1], channels):
            for k in range(0, channels, count_lanes(dy)):
                corner, count, position = top + (2 * w + k), channels - k, r * dy.shape[1] + w + k
                grad = load_vector(get_pointer(dy) + position, count)
                argmax = load_bytes_as_vector(dy, get_pointer(argmax_indices) + position, count)
                for tap in range(4):
                    prefetch(corner + ((2 + tap // 2) * line + tap % 2 * channels))
                    routed = select_if_equal(argmax, fill_vector(dy, tap), grad, fill_vector(dy, 0))
                    store_vector(corner + (tap // 2 * line + tap % 2 * channels), routed, count)
