"""Numba kernels for pooling, vectorized over image rows because a pixel may have few channels.

For stride s, a row's pixels are permuted to 0, s, 2s, ..., 1, s + 1, ..., which makes the inputs of each window column
contiguous. The index arrays hold element offsets, not pixel offsets.
"""

from __future__ import annotations

import functools
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import Index1, Index2, Real2, kernel, supports_dtypes
from sparkdl.compiled.kernels import Byte2
from sparkdl.ops.fast.gather import compute_channel_block_offsets, gather_channel_blocks
from sparkdl.ops.fast.pool2x2 import (
    _flatten_to_image_rows,
    can_use_2x2_pooling_kernel,
    max_pool_2x2,
    max_pool_2x2_grad,
    max_pool_2x2_values,
)
from sparkdl.ops.pool import build_averaging_weights
from sparkdl.ops.window import Pair, Window

MIN_ROW_ELEMENTS = 64  # NumPy is faster for rows with fewer elements


class _RowGatherIndices(NamedTuple):
    """Precomputed indices for pooling one image row."""

    order: Array  # block offsets that permute a row; empty for stride 1
    back: Array  # the inverse permutation
    runs: Array  # (kw, 4): per window column, the input offset, output offset, length and extent of left padding


def max_pool(x: Array, win: Window) -> Any:
    """Max-pool the images x (N, H, W, C). Return the maxima and their argmax indices within each window."""
    if can_use_2x2_pooling_kernel(x, win):
        return max_pool_2x2(x)
    if not _can_use_pooling_kernel(x, x.shape[2], win) or win.kernel[0] * win.kernel[1] > 255:
        return NotImplemented
    y = _allocate_output(x, win)
    at = np.empty(y.shape, np.uint8)
    windows = _describe_windows(x, y, win)
    _max_pool_with_argmax(_flatten_to_image_rows(x), *windows, _flatten_to_image_rows(y), _flatten_to_image_rows(at))
    return y, at


def max_pool_values(x: Array, win: Window) -> Any:
    """Max-pool x without computing argmax indices, for inference."""
    if can_use_2x2_pooling_kernel(x, win):
        return max_pool_2x2_values(x)
    if not _can_use_pooling_kernel(x, x.shape[2], win):
        return NotImplemented
    y = _allocate_output(x, win)
    _max_pool_without_argmax(_flatten_to_image_rows(x), *_describe_windows(x, y, win), _flatten_to_image_rows(y))
    return y


def max_pool_grad(dy: Array, at: Array, size: Pair, win: Window) -> Any:
    """Compute the input gradient (N, *size, C) of max pooling by routing dy to the argmax indices `at`."""
    if at.shape != dy.shape or dy.shape[1:3] != win.out_size(size):
        return NotImplemented
    if can_use_2x2_pooling_kernel(dy, win) and at.dtype == np.uint8:
        return max_pool_2x2_grad(dy, at, size)
    if not _can_use_pooling_kernel(dy, size[1], win) or at.dtype != np.uint8:
        return NotImplemented
    dx = np.empty((len(dy), *size, dy.shape[3]), dy.dtype)
    windows = _describe_windows(dx, dy, win, backward=True)
    _compute_max_pool_grad(_flatten_to_image_rows(dy), _flatten_to_image_rows(at), *windows, _flatten_to_image_rows(dx))
    return dx


def avg_pool(x: Array, win: Window, counts: Array) -> Any:
    """Average-pool x with zero padding, dividing each window's sum by its entry in `counts` (OH, OW)."""
    if not _can_use_pooling_kernel(x, x.shape[2], win):
        return NotImplemented
    y = _allocate_output(x, win)
    windows = _describe_windows(x, y, win)
    _compute_avg_pool(
        _flatten_to_image_rows(x), build_averaging_weights(counts, y), *windows, _flatten_to_image_rows(y)
    )
    return y


def avg_pool_grad(dy: Array, size: Pair, win: Window, counts: Array) -> Any:
    """Compute the input gradient of average pooling by spreading the output gradient dy over each window."""
    if not _can_use_pooling_kernel(dy, size[1], win):
        return NotImplemented
    dx = np.empty((len(dy), *size, dy.shape[3]), dy.dtype)
    windows = _describe_windows(dx, dy, win, backward=True)
    weights = build_averaging_weights(counts, dy)
    _compute_avg_pool_grad(_flatten_to_image_rows(dy), weights, *windows, _flatten_to_image_rows(dx))
    return dx


def _can_use_pooling_kernel(x: Array, width: int, win: Window) -> bool:
    return supports_dtypes(x) and win.dilation == (1, 1) and width * x.shape[3] >= MIN_ROW_ELEMENTS


def _allocate_output(x: Array, win: Window) -> Array:
    return np.empty((len(x), *win.out_size(x.shape[1:3]), x.shape[3]), x.dtype)


def _describe_windows(x: Array, y: Array, win: Window, *, backward: bool = False) -> tuple[Array, Array, Array]:
    """Return the arguments that every kernel takes, from `rows` to `column_runs`, for pooling x into y."""
    _, height, width, c = x.shape
    columns = _build_window_gather_indices(width, y.shape[2], c, win.kernel[1], win.stride[1], win.pads[1][0])
    order = columns.back if backward else columns.order
    rows = np.array((height, y.shape[1], win.kernel[0], win.stride[0], win.pads[0][0]), np.int64)
    return rows, order, columns.runs


@functools.lru_cache(64)
def _build_window_gather_indices(
    width: int, out_width: int, channels: int, kernel: int, stride: int, pad_left: int
) -> _RowGatherIndices:
    order = np.argsort(np.arange(width) % stride, kind="stable")
    place, at = np.argsort(order), np.arange(kernel) - pad_left
    first = np.maximum(0, -(at // stride))
    count = np.maximum(0, np.minimum(out_width, (width - 1 - at) // stride + 1) - first)
    start = place[np.clip(first * stride + at, 0, width - 1)]
    runs = np.vstack((np.where(count > 0, (start, first, count), 0), np.minimum(first, out_width))).T * channels
    there, back = (compute_channel_block_offsets(v[: width if stride > 1 else 0], channels) for v in (order, place))
    return _RowGatherIndices(there, back, np.ascontiguousarray(runs))


@kernel
def _max_pool_with_argmax(
    x: Real2, rows: Index1, gather_order: Index1, column_runs: Index2, y: Real2, argmax: Byte2
) -> None:
    height, out_height, kh, sh, pad_top = rows
    line, place = np.empty(x.shape[1], x.dtype), np.empty(y.shape[1], x.dtype)
    for r in range(len(y)):
        h = r % out_height * sh - pad_top
        first_row, best, taken = r // out_height * height + h, y[r], argmax[r]
        best[:] = -np.inf
        top_row = max(0, -h)
        place[:] = top_row * len(column_runs)  # default to the first unpadded element, in case all inputs are -inf
        for j in range(len(column_runs)):
            for k in range(column_runs[j, 3]):
                place[k] = top_row * len(column_runs) + j + 1
        for i in range(top_row, min(kh, height - h)):
            row = x[first_row + i]
            if gather_order.size:
                gather_channel_blocks(row, gather_order, line)
                row = line
            for j in range(len(column_runs)):
                start, first, count = column_runs[j, 0], column_runs[j, 1], column_runs[j, 2]
                value, b, p = row[start : start + count], best[first : first + count], place[first : first + count]
                tap = x.dtype.type(i * len(column_runs) + j)
                for k in range(count):
                    v, w = value[k], b[k]
                    p[k] = tap if v > w else p[k]
                    b[k] = w if (v <= w) | (w != w) else v
        for k in range(len(place)):
            taken[k] = np.uint8(place[k])


@kernel
def _max_pool_without_argmax(x: Real2, rows: Index1, gather_order: Index1, column_runs: Index2, y: Real2) -> None:
    height, out_height, kh, sh, pad_top = rows
    best, line = np.empty(x.shape[1], x.dtype), np.empty(x.shape[1], x.dtype)
    # Without a factor that it does not know, LLVM stores only the new maxima, with a mask that is slow on AMD CPUs.
    one = x.dtype.type(min(kh, 1))
    for r in range(len(y)):
        image, h = r // out_height, r % out_height * sh - pad_top
        best[:] = -np.inf
        for i in range(max(0, -h), min(kh, height - h)):
            row = x[image * height + h + i]
            for k in range(len(row)):
                v, w = row[k], best[k]
                best[k] = (w if (v <= w) | (w != w) else v) * one
        gather_channel_blocks(best, gather_order, line)
        row, maxima = line if gather_order.size else best, y[r]
        maxima[:] = -np.inf
        for j in range(len(column_runs)):
            start, first, count = column_runs[j, 0], column_runs[j, 1], column_runs[j, 2]
            part, target = row[start : start + count], maxima[first : first + count]
            for k in range(count):
                v, w = part[k], target[k]
                target[k] = (w if (v <= w) | (w != w) else v) * one


@kernel
def _compute_max_pool_grad(
    dy: Real2, argmax: Byte2, rows: Index1, inverse_order: Index1, column_runs: Index2, dx: Real2
) -> None:
    height, out_height, kh, sh, pad_top = rows
    zero, line = dx.dtype.type(0), np.empty(dx.shape[1], dx.dtype)
    for r in range(len(dx)):
        image, h = r // height, r % height + pad_top
        source = h // sh  # the last output row whose window can cover this input row
        i = h - source * sh
        row = line if inverse_order.size else dx[r]
        row[:] = 0
        while i < kh:
            if 0 <= source < out_height:
                d, taken = dy[image * out_height + source], argmax[image * out_height + source]
                for j in range(len(column_runs)):
                    start, first, count = column_runs[j, 0], column_runs[j, 1], column_runs[j, 2]
                    part, p, target = d[first : first + count], taken[first : first + count], row[start : start + count]
                    tap = np.uint8(i * len(column_runs) + j)
                    for k in range(count):
                        target[k] += part[k] if p[k] == tap else zero
            i, source = i + sh, source - 1
        gather_channel_blocks(line, inverse_order, dx[r])


@kernel
def _compute_avg_pool(
    x: Real2, weights: Real2, rows: Index1, gather_order: Index1, column_runs: Index2, y: Real2
) -> None:
    height, out_height, kh, sh, pad_top = rows
    total, line = np.empty(x.shape[1], x.dtype), np.empty(x.shape[1], x.dtype)
    for r in range(len(y)):
        image, h = r // out_height, r % out_height
        total[:] = 0
        for i in range(max(0, pad_top - h * sh), min(kh, height + pad_top - h * sh)):
            row = x[image * height + h * sh - pad_top + i]
            for k in range(len(row)):
                total[k] += row[k]
        gather_channel_blocks(total, gather_order, line)
        row, mean, scale = line if gather_order.size else total, y[r], weights[h]
        mean[:] = 0
        for j in range(len(column_runs)):
            start, first, count = column_runs[j, 0], column_runs[j, 1], column_runs[j, 2]
            part, target = row[start : start + count], mean[first : first + count]
            for k in range(count):
                target[k] += part[k]
        for k in range(len(mean)):
            mean[k] *= scale[k]


@kernel
def _compute_avg_pool_grad(
    dy: Real2, weights: Real2, rows: Index1, inverse_order: Index1, column_runs: Index2, dx: Real2
) -> None:
    height, out_height, kh, sh, pad_top = rows
    total, line = np.empty(dy.shape[1], dx.dtype), np.empty(dx.shape[1], dx.dtype)
    for r in range(len(dx)):
        image, h = r // height, r % height + pad_top
        source = h // sh  # the last output row whose window can cover this input row
        i = h - source * sh
        total[:] = 0
        while i < kh:
            if 0 <= source < out_height:
                d, scale = dy[image * out_height + source], weights[source]
                for k in range(len(d)):
                    total[k] += d[k] * scale[k]
            i, source = i + sh, source - 1
        row = line if inverse_order.size else dx[r]
        row[:] = 0
        for j in range(len(column_runs)):
            start, first, count = column_runs[j, 0], column_runs[j, 1], column_runs[j, 2]
            part, target = total[first : first + count], row[start : start + count]
            for k in range(count):
                target[k] += part[k]
        gather_channel_blocks(line, inverse_order, dx[r])
