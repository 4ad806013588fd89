"""Numba kernel for convolutions with narrow groups, as in RegNet and ResNeXt, and for their filter gradient.

Register tiles read the windows in place, through tables of offsets, for a few pixels and one group at a time. Groups
that would not fill a register are merged, with block-diagonal filters. A NaN then spreads to all merged groups.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import Index1, Real1, Real2, inline, kernel, supports_dtypes
from sparkdl.compiled.emitter import BYTES
from sparkdl.compiled.kernels import Real4
from sparkdl.compiled.simd import count_lanes, get_pointer
from sparkdl.ops.fast.epilogue import _multiply_two_masked, locate_windows
from sparkdl.ops.fast.products import AVX512, _multiply_half, _multiply_masked
from sparkdl.ops.scratch import allocate_aligned
from sparkdl.ops.window import Window, extract_padded_patch, iter_output_blocks

PIXELS = 96  # whose windows stay in the cache while the groups take turns
VECTORS = 2 if AVX512 else 1  # in a row of the widest tile
BLOCK_ELEMENTS = 1 << 17  # of the input that is padded at once
MAX_WEIGHTS = 9 * 64 * 64  # per group; larger filters repay the packing of a blocked matrix product


def _convolve_into(x: Array, W: Array, win: Window, groups: int, b: Array | None, y: Array) -> Any:
    return y if groups > 1 and _multiply(x, W, win, groups, 0 if b is None else b, y) else NotImplemented


def _write_filter_grad(x: Array, dy: Array, win: Window, groups: int, dW: Array) -> Any:
    return dW if groups > 1 and _multiply(x, dW, win, groups, None, np.ascontiguousarray(dy)) else NotImplemented


def _multiply(x: Array, W: Array, win: Window, groups: int, b: Any, y: Array) -> bool:
    """Compute y, or if b is None, the filter gradient W from the output gradient y. Return False if unsupported."""
    kh, kw, channels, f = W.shape
    are_matching = (len(x), x.shape[3], y.shape[3], win.kernel) == (len(y), groups * channels, f, (kh, kw))
    if not (0 < W.size <= groups * MAX_WEIGHTS and supports_dtypes(x, W, y) and are_matching):
        return False
    lanes = BYTES // x.itemsize // (1 if AVX512 else 2)
    merged = max(n for n in range(1, max(1, lanes * groups // f) + 1) if groups % n == 0)
    filters = allocate_aligned((groups // merged, kh * kw, merged * channels, merged * f // groups), x.dtype)
    filters.fill(0)
    diagonal = np.einsum("gtmcmf->tcgmf", filters.reshape(len(filters), kh * kw, merged, channels, merged, -1))
    if b is not None:
        diagonal[...] = W.reshape(diagonal.shape)
    bias = np.zeros(0, x.dtype) if b is None else np.full(f, b, x.dtype)
    unpadded = win._replace(pads=((0, 0), (0, 0)))
    for block in iter_output_blocks(y.shape, BLOCK_ELEMENTS // x.shape[3]):
        seen = np.ascontiguousarray(extract_padded_patch(x, block, win, y.shape[2]))
        _, starts, terms = locate_windows(seen.shape, unpadded, 1, merged * channels)
        taps = terms[:: merged * channels].copy()
        _multiply_groups(seen, starts, taps, terms, filters, bias, y[block].reshape(len(starts), f))
    if b is None:
        W[...] = diagonal.reshape(W.shape)
    return True


@kernel
def _multiply_groups(x: Real4, starts: Index1, taps: Index1, terms: Index1, W: Real4, b: Real1, y: Real2) -> None:
    """Write the grouped convolution of x with the filters W and the bias b to y.

    If b is empty, compute the filter gradient instead: y is then the output gradient, and the result is added to W.
    `starts` holds the offsets of the windows in x. Within a window, `taps` holds the offsets of the pixels, and `terms`
    holds the offsets of the first group's elements.
    """
    groups, _, channels, outputs = W.shape
    pixels, f = y.shape
    for first in range(0, pixels, PIXELS):
        count = min(PIXELS, pixels - first)
        windows = get_pointer(starts) + first
        for g in range(groups):
            for k in range(0, outputs, VECTORS * count_lanes(x)):
                weights = g * len(terms) * outputs + k
                out = (get_pointer(y), first * f + g * outputs + k, f)
                if len(b):
                    left = (get_pointer(x), g * channels, windows, get_pointer(taps), 1)
                    right = (get_pointer(W), weights, channels * outputs, outputs)
                    bias = (get_pointer(b), g * outputs + k, 0)
                    _multiply_columns(left, right, out, bias, (len(taps), channels), count, outputs - k)
                else:
                    turned = (get_pointer(x), g * channels, get_pointer(terms), windows, 0)
                    total = (get_pointer(W), weights, outputs)
                    _multiply_columns(turned, (*out, 0), total, total, (count, 1), len(terms), outputs - k)


@inline
def _multiply_columns(a: Any, b: Any, c: Any, d: Any, size: Any, rows: int, cols: int) -> None:
    if AVX512 and cols > count_lanes(a[0]):
        _multiply_two_masked(a, b, c, d, size, rows, cols)
    elif not AVX512 and cols == count_lanes(a[0]) // 2:
        _multiply_half(a, b, c, d, size, rows, cols)
    else:
        _multiply_masked(a, b, c, d, size, rows, cols)
