"""Numba kernel for convolutions with narrow groups, as in RegNet and ResNeXt, and for their filter gradient.

The windows of a few pixels are gathered for one group at a time, and multiplied while they are in the cache. Groups
that would not fill a register are merged, with block-diagonal filters. A NaN then spreads to all merged groups.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import Index1, Real1, kernel, supports_dtypes
from sparkdl.compiled.emitter import BYTES
from sparkdl.compiled.kernels import Real4
from sparkdl.compiled.simd import count_lanes, fill_vector, get_pointer, load_vector, store_vector
from sparkdl.ops.fast.matmul import get_matmul_workspace
from sparkdl.ops.fast.products import AVX512, clear_prefetch_queue, multiply_in_tiles
from sparkdl.ops.scratch import allocate_aligned, get_scratch_buffer
from sparkdl.ops.window import Window

PIXELS = 96  # that are gathered at once
MAX_WEIGHTS = 9 * 64 * 64  # per group; larger filters repay the packing of a blocked matrix product


def _convolve_into(x: Array, W: Array, win: Window, groups: int, b: Array | None, y: Array) -> Any:
    return y if groups > 1 and _multiply(x, W, win, groups, 0 if b is None else b, y) else NotImplemented


def _write_filter_grad(x: Array, dy: Array, win: Window, groups: int, dW: Array) -> Any:
    return dW if groups > 1 and _multiply(x, dW, win, groups, None, np.ascontiguousarray(dy)) else NotImplemented


def _multiply(x: Array, W: Array, win: Window, groups: int, b: Any, y: Array) -> bool:
    """Compute y, or if b is None, the filter gradient W from the output gradient y. Return False if unsupported."""
    kh, kw, channels, f = W.shape
    lanes = BYTES // x.itemsize // (1 if AVX512 else 2)
    merged = math.gcd(groups, max(1, lanes * groups // max(1, f)))
    is_efficient = 0 < W.size <= groups * MAX_WEIGHTS and merged * f >= lanes * groups
    are_matching = (len(x), x.shape[3], y.shape[3], win.kernel) == (len(y), groups * channels, f, (kh, kw))
    if not (is_efficient and supports_dtypes(x, W, y) and are_matching):
        return False
    filters = allocate_aligned((groups // merged, kh * kw, merged * channels, merged * f // groups), x.dtype)
    filters.fill(0)
    diagonal = np.einsum("gtmcmf->tcgmf", filters.reshape(len(filters), kh * kw, merged, channels, merged, -1))
    if b is not None:
        diagonal[...] = W.reshape(diagonal.shape)
    bias = np.zeros(0, x.dtype) if b is None else np.full(f, b, x.dtype)
    geometry = np.array((kw, *win.stride, *win.dilation, win.pads[0][0], win.pads[1][0]), np.int64)
    # The last store may reach one vector beyond the windows.
    rows = get_scratch_buffer("grouped", (PIXELS * kh * kw * merged * channels + BYTES,), x.dtype)
    _multiply_groups(np.ascontiguousarray(x), filters, bias, y, geometry, rows, get_matmul_workspace(x.dtype))
    if b is None:
        W[...] = diagonal.reshape(W.shape)
    return True


@kernel
def _multiply_groups(x: Real4, W: Real4, b: Real1, y: Real4, window: Index1, rows: Real1, workspace: Real1) -> None:
    """Write the convolution to y. With an empty bias b, add the filter gradient for the output gradient y to W."""
    groups, taps, channels, outputs = W.shape
    n, out_height, out_width, f = y.shape
    _, height, width, c = x.shape
    kw, sh, sw, dh, dw, top, left = window
    windows = get_pointer(rows)
    terms = taps * channels
    offsets = np.empty(PIXELS * taps, np.int64)
    work = get_pointer(workspace)
    clear_prefetch_queue(work)
    for first in range(0, n * out_height * out_width, PIXELS):
        count = min(PIXELS, n * out_height * out_width - first)
        for t in range(count):
            image, pixel = divmod(first + t, out_height * out_width)
            for tap in range(taps):
                h = pixel // out_width * sh - top + tap // kw * dh
                w = pixel % out_width * sw - left + tap % kw * dw
                is_inside = 0 <= h < height and 0 <= w < width
                offsets[t * taps + tap] = ((image * height + h) * width + w) * c if is_inside else -1
        for g in range(groups):
            # Backward, because a last vector that is too long overwrites the start of the next pixel.
            for k in range((channels - 1) // count_lanes(x) * count_lanes(x), -1, -count_lanes(x)):
                for i in range(count * taps):
                    at = offsets[i] + g * channels + k
                    values = fill_vector(x, 0) if offsets[i] < 0 else load_vector(get_pointer(x) + at, x.size - at)
                    store_vector(windows + (i * channels + k), values)
            filters = (get_pointer(W) + g * terms * outputs, outputs)
            out = (get_pointer(y) + (first * f + g * outputs), f)
            if len(b):
                right, addend = (filters[0], 0, outputs), (get_pointer(b) + g * outputs, 0)
                multiply_in_tiles((windows, terms, 0, 1), right, out, addend, 1, terms, count, outputs, work)
            else:
                grads = (out[0], 0, f)
                multiply_in_tiles((windows, 1, 0, terms), grads, filters, filters, 1, count, terms, outputs, work)
