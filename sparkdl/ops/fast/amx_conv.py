"""Numba kernels for `sparkdl.ops.amx_conv`, which take the grid in blocks of lines that stay in the L2 cache."""

from __future__ import annotations

from functools import partial
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import Index1, Real1, Real2, inline, supports_dtypes
from sparkdl.compiled.amx import SIDE, TILE, configure_tiles, release_tiles
from sparkdl.compiled.kernels import Real3, Real4, float32_kernel
from sparkdl.compiled.precision import uses_amx
from sparkdl.compiled.simd import get_pointer
from sparkdl.ops.amx_conv import measure_grid
from sparkdl.ops.fast.amx import (
    CONFIG,
    IN_ORDER,
    LEFT,
    SQUARE,
    TERMS,
    copy_block,
    count_squares,
    get_native_flag,
    multiply_tiles,
    pack_right_operand,
    pack_tiles,
)
from sparkdl.ops.fast.matmul import get_matmul_workspace
from sparkdl.ops.packed_weights import find_packed
from sparkdl.ops.scratch import allocate_aligned
from sparkdl.ops.window import Window

BLOCK_ELEMENTS = 1 << 15  # of a block's input, and of its output
MIN_LINES = 8  # per block; with fewer, the lines that two blocks share would be packed too often


def amx_conv2d(x: Array, W: Array, win: Window, b: Array | None = None) -> Any:
    """Convolve x (N, H, W, C) with W (kh, kw, C, F) on the tiles, or return NotImplemented if they are not in use."""
    if not _can_use_tiles(x, W) or W.shape[:3] != (*win.kernel, x.shape[3]):
        return NotImplemented
    kh, _, c, f = W.shape
    period, pitch, lines = _plan_blocks(x, f, win)
    workspace = get_matmul_workspace(x.dtype)
    pack = partial(_pack_filters, W, workspace)
    filters = find_packed(W, pack)
    bias = _allocate_zeros(_pad(f))
    if b is not None:
        bias[:f] = b
    # Each group of 32 channels has a plane, with one row of pairs per pixel.
    planes = _allocate_zeros(count_squares(c), (_pad((lines + kh) * pitch) + SQUARE) * SIDE)
    offsets = SIDE * _list_tap_offsets(win, pitch)[:, None] + planes.shape[1] * np.arange(len(planes))
    y = allocate_aligned((len(x), *win.out_size((x.shape[1], x.shape[2])), f), x.dtype)
    _convolve(
        np.ascontiguousarray(x), pack() if filters is None else filters, bias, y, period,
        win.pads[0][0], win.pads[1][0], kh, _allocate_zeros(lines + kh, pitch, c), planes,
        offsets.reshape(-1).view(np.float32), allocate_aligned((_pad(lines * pitch), _pad(f)), x.dtype), workspace,
    )  # fmt: skip
    return y


def amx_grad_weights(x: Array, dy: Array, win: Window) -> Any:
    """Compute the filter gradient on the tiles, or return NotImplemented if they are not in use."""
    if not _can_use_tiles(x, dy) or dy.shape[:3] != (len(x), *win.out_size((x.shape[1], x.shape[2]))):
        return NotImplemented
    kh, kw = win.kernel
    c = x.shape[3]
    f = dy.shape[3]
    period, pitch, lines = _plan_blocks(x, f, win)
    # Pixel q of x meets pixel q - offset of dy, so the block of dy starts kh lines earlier.
    shifts = kh * pitch - _list_tap_offsets(win, pitch)
    terms = _pad((lines + kh) * pitch) + SQUARE
    total = _allocate_zeros(kh * kw, _pad(c), _pad(f))
    _accumulate_filter_grad(
        np.ascontiguousarray(x), np.ascontiguousarray(dy), total, period, win.pads[0][0], win.pads[1][0], kh, shifts,
        _allocate_zeros(lines, pitch, c), _allocate_zeros(terms // pitch + 1, pitch, f),
        _allocate_zeros(2, terms * _pad(f) // 2), get_matmul_workspace(x.dtype),
    )  # fmt: skip
    return total[:, :c, :f].reshape(kh, kw, c, f)


def _pack_filters(W: Array, workspace: Array) -> Array:
    kh, kw, c, f = W.shape
    padded = _allocate_zeros(kh, kw, _pad(c), f)
    padded[:, :, :c] = W
    return pack_right_operand(padded.reshape(-1, f), workspace)


def _can_use_tiles(x: Array, other: Array) -> bool:
    return uses_amx(x.dtype) and supports_dtypes(x, other) and x.size > 0 and other.size > 0


def _plan_blocks(x: Array, filters: int, win: Window) -> tuple[int, int, int]:
    """Return the grid's lines per image, its pixels per line, and the lines per block."""
    period, pitch = measure_grid((x.shape[1], x.shape[2]), win)
    lines = max(MIN_LINES, BLOCK_ELEMENTS // (pitch * _pad(max(x.shape[3], filters))))
    return period, pitch, min(lines, len(x) * period)


def _list_tap_offsets(win: Window, pitch: int) -> Array:
    """Return the distance in pixels from a window's first tap to each of its taps."""
    return np.add.outer(pitch * np.arange(win.kernel[0]), np.arange(win.kernel[1])).reshape(-1)


def _pad(size: int) -> int:
    return count_squares(size) * SQUARE


def _allocate_zeros(*shape: int) -> Array:
    zeros = allocate_aligned(shape, np.float32)
    zeros.fill(0)
    return zeros


@inline
def _fill_grid(images: Any, first: int, count: int, period: int, top: int, left: int, grid: Any) -> None:
    """Write `count` lines of the stacked images, from line `first` on. The columns of padding are left alone."""
    n, height, width, c = images.shape
    for line in range(count):
        image = (first + line) // period
        h = (first + line) % period - top
        if 0 <= image < n and 0 <= h < height:
            source = get_pointer(images) + (image * height + h) * width * c
            copy_block((source, 0), (get_pointer(grid) + (line * grid.shape[1] + left) * c, 0), 1, width * c)
        else:
            grid[line] = 0


@float32_kernel
def _convolve(
    x: Real4, filters: Real1, bias: Real1, y: Real4, period: int, top: int, left: int, kh: int, grid: Real3,
    planes: Real2, offsets: Real1, sums: Real2, workspace: Real1,
) -> None:  # fmt: skip
    n, oh, ow, f = y.shape
    _, pitch, c = grid.shape
    lines = len(grid) - kh
    # The offsets are int64 values.
    steps = len(offsets) // 2
    width = len(bias)
    work = get_pointer(workspace)
    configure_tiles(work + CONFIG, get_native_flag(work))
    for first in range(0, n * period, lines):
        count = min(lines, n * period - first)
        _fill_grid(x, first, count + kh, period, top, left, grid)
        for k in range(0, c, SQUARE):
            plane = get_pointer(planes) + k // SQUARE * planes.shape[1]
            pack_tiles((get_pointer(grid) + k, c, 1), (count + kh) * pitch, min(SQUARE, c - k), 1, plane, work)
        for pixel in range(0, count * pitch, SQUARE):
            for j in range(0, width, SQUARE):
                windows = (get_pointer(planes) + pixel * SIDE, TILE)
                right = (get_pointer(filters) + j // SIDE * steps * TILE, steps * TILE)
                out = (get_pointer(sums) + (pixel * width + j), width)
                multiply_tiles(windows, get_pointer(offsets), right, steps, out, (get_pointer(bias) + j, 0), work)
        for line in range(count):
            image = (first + line) // period
            h = (first + line) % period
            if h < oh:
                target = (get_pointer(y) + (image * oh + h) * ow * f, f)
                copy_block((get_pointer(sums) + line * pitch * width, width), target, ow, f)
    release_tiles(work, get_native_flag(work))


@float32_kernel
def _accumulate_filter_grad(
    x: Real4, dy: Real4, dW: Real3, period: int, top: int, left: int, kh: int, shifts: Index1, inputs: Real3,
    grads: Real3, paired: Real2, workspace: Real1,
) -> None:  # fmt: skip
    lines, pitch, c = inputs.shape
    f = dy.shape[3]
    _, height, width = dW.shape
    work = get_pointer(workspace)
    configure_tiles(work + CONFIG, get_native_flag(work))
    for first in range(0, len(x) * period, lines):
        count = min(lines, len(x) * period - first)
        _fill_grid(x, first, count, period, top, left, inputs)
        _fill_grid(dy, first - kh, count + kh, period, 0, 0, grads)
        # The terms are pixels. An odd shift pairs each pixel with its other neighbor, so dy is packed twice.
        terms = (count_squares((count + kh) * pitch) + 1) * SQUARE
        half = terms // SQUARE * TILE
        for parity in range(2):
            target = get_pointer(paired) + parity * paired.shape[1]
            pack_tiles((get_pointer(grads) + parity * f, 1, f), f, terms, 0, target, work)
        for pixel in range(0, count * pitch, TERMS):
            pixels = min(TERMS, count * pitch - pixel)
            steps = count_squares(pixels)
            for k in range(0, c, SQUARE):
                source = (get_pointer(inputs) + (pixel * c + k), 1, c)
                pack_tiles(source, min(SQUARE, c - k), pixels, 1, work + LEFT, work)
                for j in range(0, width, SQUARE):
                    for tap in range(len(shifts)):
                        start = pixel + shifts[tap]
                        right = get_pointer(paired) + (
                            start % 2 * paired.shape[1] + j // SIDE * half + start // 2 * SIDE
                        )
                        out = (get_pointer(dW) + ((tap * height + k) * width + j), width)
                        multiply_tiles(
                            (work + LEFT, steps * TILE), work + IN_ORDER, (right, half), steps, out, out, work
                        )
    release_tiles(work, get_native_flag(work))
