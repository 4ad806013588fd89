"""Numba kernel for matrix multiplication with int8 weights on AVX2 and AVX-512."""

from __future__ import annotations

import functools
import logging
import math
from typing import Any

import numpy as np

from sparkdl._base.logs import inform
from sparkdl._base.typing import Array
from sparkdl.compiled import Index1, Real1, Real2, inline, supports_dtypes
from sparkdl.compiled.blas import get_blas_substitutes, get_product_helpers, run_in_parts
from sparkdl.compiled.byte_tiles import COLUMNS, GROUP, build_int8_tile_intrinsic, get_int8_register_bytes, has_vnni
from sparkdl.compiled.emitter import BYTES
from sparkdl.compiled.kernels import Byte2, Real4, exact_inline, kernel_without_fastmath
from sparkdl.compiled.simd import (
    count_lanes,
    fill_vector,
    get_pointer,
    load_vector,
    max_of_elements,
    multiply_add,
    prefetch,
    round_vector,
    select_if_greater,
    store_vector_as_bytes,
    sum_of_elements,
)
from sparkdl.ops.epilogue import NO_EPILOGUE, Epilogue, apply_epilogue
from sparkdl.ops.fast.epilogue import finish_block, locate_windows, supports_epilogue, unpack_epilogue
from sparkdl.ops.int8 import STEPS, Int8Matrix
from sparkdl.ops.scratch import allocate_aligned, get_scratch_buffer
from sparkdl.ops.window import Window

log = logging.getLogger(__name__)

MAX_TERMS = 1 << 17  # this many products of 127 * 127 still fit a 32-bit accumulator
ROWS = 144  # input rows per block, sized for the L2 cache
MIN_SHARED_WORK = 16_000_000  # multiply-adds per thread; about 0.2 ms, which repays waking the thread
# Accumulators and operands must fit 32 or 16 registers.
TILE_ROWS, TILE_STRIPS = (8, 2) if get_int8_register_bytes() == 64 else (3, 1)

_row_tile = build_int8_tile_intrinsic(1, TILE_STRIPS)
_full_tile = build_int8_tile_intrinsic(TILE_ROWS, TILE_STRIPS)


def matmul_int8(
    x: Array, W: Int8Matrix, bias: Array | None = None, *, out: Array | None = None, epilogue: Epilogue = NO_EPILOGUE
) -> Any:
    """Compute x @ W + bias (R, M) for x (R, K) and int8 weights W (K, M), quantizing x row by row."""
    if not _is_supported(x, W, epilogue):
        return NotImplemented
    if out is not None and W.shape[-1] % COLUMNS:
        out[...] = matmul_int8(x, W, bias, epilogue=epilogue)
        return out
    return _multiply(np.ascontiguousarray(x), W, bias, out, epilogue, None, uses_vnni())


def convolve_int8_images(x: Array, W: Int8Matrix, win: Window, bias: Array | None, epilogue: Epilogue) -> Any:
    """Convolve x (N, H, W, C) with int8 filters. The tiles read their windows in place from the quantized images."""
    if not _is_supported(x, W, epilogue) or x.shape[3] % GROUP or not x.size:
        return NotImplemented
    y = _multiply(np.ascontiguousarray(x), W, bias, None, epilogue, win, uses_vnni())
    return y.reshape(len(x), *win.out_size((x.shape[1], x.shape[2])), y.shape[1])


def _is_supported(x: Array, W: Int8Matrix, epilogue: Epilogue) -> bool:
    has_kernel = get_int8_register_bytes() > 0 and supports_dtypes(x, W.scale) and supports_epilogue(x, epilogue)
    return has_kernel and math.prod(W.shape[:-1]) < MAX_TERMS


@functools.cache
def uses_vnni() -> bool:
    """Return whether the processor has VNNI, and a product with it equals the portable kernel's. Warn if it differs."""
    if not has_vnni():
        return False
    rng = np.random.default_rng(0)
    x = rng.standard_normal((2 * TILE_ROWS + 1, 5 * GROUP), np.float32)
    W = Int8Matrix.quantize(rng.standard_normal((5 * GROUP, 3 * COLUMNS), np.float32) ** 3)
    multiply = functools.partial(_multiply, x, W, None, None, NO_EPILOGUE, None)
    is_exact = np.array_equal(multiply(True), multiply(False))
    if not is_exact:
        inform(log, "VNNI gave wrong int8 products on this host, so the slower portable kernel is used.")
    return is_exact


def _multiply(
    x: Array,
    W: Int8Matrix,
    bias: Array | None,
    out: Array | None,
    epilogue: Epilogue,
    win: Window | None,
    is_vnni: bool,
) -> Array:
    """Multiply the rows of x, or its windows, by W. Threads divide the rows, or the columns if there are few rows."""
    columns, strips = W.shape[-1], W.strips.reshape(len(W.strips), -1)
    windows = None if win is None else _quantize_windows(x, win)
    y = (
        allocate_aligned((len(x if windows is None else windows[1]), len(strips) * COLUMNS), x.dtype)
        if out is None
        else out
    )
    is_padded = y.shape[1] != columns
    residual, activation = unpack_epilogue(y, NO_EPILOGUE if is_padded else epilogue)
    column_params = np.zeros((3, y.shape[1]), x.dtype)
    column_params[:2, :columns] = W.scale, W.totals
    if bias is not None:
        column_params[2, :columns] = bias

    def multiply_block(rows: slice, first: int, last: int) -> None:
        shared = y[rows], residual[rows], activation, strips, first, last, column_params, int(is_vnni)
        if windows is None:
            scratch = get_scratch_buffer("int8", (ROWS, strips.shape[1] // COLUMNS), np.uint8)
            _quantize_and_multiply(*shared, x[rows], scratch, np.zeros((3, ROWS), x.dtype), np.empty(ROWS, np.int64))
        else:
            q, starts, taps, row_params = windows
            _multiply_windows(*shared, q, starts[rows], taps, row_params[0, rows], row_params[1, rows])

    threads = len(y) * W.size // MIN_SHARED_WORK
    helpers = threads > 1 and (get_product_helpers() or get_blas_substitutes())
    if not helpers:
        multiply_block(slice(None), 0, len(strips))
    elif len(y) >= ROWS:
        run_in_parts(lambda i, j: multiply_block(slice(i, j), 0, len(strips)), len(y), TILE_ROWS, helpers, threads)
    else:
        run_in_parts(functools.partial(multiply_block, slice(None)), len(strips), TILE_STRIPS, helpers, threads)
    return apply_epilogue(y[:, :columns].copy(), epilogue) if is_padded else y


def _quantize_windows(x: Array, win: Window) -> tuple[Array, Array, Array, Array]:
    """Pad the images x (N, H, W, C), and quantize each image to bytes.

    Return the bytes, the offset of each window, the offsets of the 16-byte groups within a window, and each window's
    quantization step and zero point.
    """
    n, height, width, c = x.shape
    (top, bottom), (left, right) = win.pads
    q = get_scratch_buffer("int8_images", (n, top + height + bottom, (left + width + right) * c), np.uint8)
    params = np.empty((3, n), x.dtype)
    _quantize_images(x, top, left, q.reshape(n, -1), q.shape[2], params)
    _, starts, taps = locate_windows(x.shape, win, GROUP, c)
    return q.reshape(n, -1), starts, taps, np.repeat(params[:2], len(starts) // n, axis=1)


@inline
def _find_row_range(row: Any, length: int) -> Any:
    """Return max(0, row) and max(0, -row). The first is NaN if an entry is not finite."""
    zero = above = below = invalid = fill_vector(row, 0)
    for k in range(0, length, count_lanes(row)):
        v = load_vector(row + k, length - k)
        above = select_if_greater(v, above, v, above)
        below = select_if_greater(below, v, v, below)
        invalid = multiply_add(v, zero, invalid)
    return max_of_elements(above) + sum_of_elements(invalid), max_of_elements(zero - below)


@exact_inline
def _measure_row(row: Any, length: int, params: Any, t: int) -> None:
    """Write a row's quantization step, zero point and inverse step to column t of `params`."""
    above, below = _find_row_range(row, length)
    span = above + below
    steps = params.dtype.type(STEPS)
    params[0, t] = span / steps if span < np.inf else np.nan
    params[2, t] = steps / span if 0 < span < np.inf else 0
    if params[2, t] == np.inf:
        params[2, t] = 0
    params[1, t] = np.rint(below * params[2, t])


@kernel_without_fastmath  # a rounding difference could change a quantized input by a whole step
def _quantize_images(x: Real4, top: int, left: int, q: Byte2, line: int, params: Real2) -> None:
    n, height, width, c = x.shape
    for image in range(n):
        _measure_row(get_pointer(x) + image * height * width * c, height * width * c, params, image)
        factor, offset = fill_vector(x, params[2, image]), fill_vector(x, params[1, image])
        q[image] = params[1, image]
        for h in range(height):
            row = get_pointer(x) + (image * height + h) * width * c
            into = get_pointer(q) + (image * q.shape[1] + (top + h) * line + left * c)
            for k in range(0, width * c, count_lanes(x)):
                store_vector_as_bytes(round_vector(load_vector(row + k) * factor) + offset, into + k, GROUP)


@kernel_without_fastmath
def _multiply_windows(
    y: Real2,
    residual: Real2,
    activation: int,
    strips: Byte2,
    first: int,
    last: int,
    column_params: Real2,
    is_vnni: int,
    q: Byte2,
    starts: Index1,
    taps: Index1,
    step: Real1,
    zero: Real1,
) -> None:
    """Compute the columns of y that belong to the strips `first` to `last`."""
    for start in range(0, len(y), ROWS):
        rows = slice(start, start + ROWS)
        left = (q.reshape(-1), starts[rows], taps)
        _multiply_rows(y, start, left, step[rows], zero[rows], strips, first, last, column_params, is_vnni)
        finish_block(y, residual, activation, start, len(left[1]), first * COLUMNS, (last - first) * COLUMNS)


@kernel_without_fastmath
def _quantize_and_multiply(
    y: Real2,
    residual: Real2,
    activation: int,
    strips: Byte2,
    first: int,
    last: int,
    column_params: Real2,
    is_vnni: int,
    x: Real2,
    q: Byte2,
    row_params: Real2,
    starts: Index1,
) -> None:
    """Compute the columns of y that belong to a range of strips. The rows of a tile are interleaved in groups."""
    terms = x.shape[1]
    for t in range(ROWS):
        starts[t] = t // TILE_ROWS * TILE_ROWS * q.shape[1] + t % TILE_ROWS * GROUP
    for start in range(0, len(y), ROWS):
        count = min(ROWS, len(y) - start)
        for tile in range(0, count, TILE_ROWS):
            # With separate loops, the processor overlaps the divisions of several rows.
            for t in range(tile, min(tile + TILE_ROWS, count)):
                _measure_row(get_pointer(x) + (start + t) * terms, terms, row_params, t)
            for t in range(tile, min(tile + TILE_ROWS, count)):
                row = get_pointer(x) + (start + t) * terms
                into = get_pointer(q) + starts[t]
                factor, offset = fill_vector(x, row_params[2, t]), fill_vector(x, row_params[1, t])
                for k in range(0, terms, count_lanes(x)):
                    prefetch(row + (k + TILE_ROWS * terms))
                    values = round_vector(load_vector(row + k, terms - k) * factor) + offset
                    store_vector_as_bytes(values, into + (k // GROUP * GROUP * TILE_ROWS + k % GROUP), GROUP)
        left = (q.reshape(-1), starts[:count], TILE_ROWS * GROUP)
        _multiply_rows(y, start, left, row_params[0], row_params[1], strips, first, last, column_params, is_vnni)
        finish_block(y, residual, activation, start, count, first * COLUMNS, (last - first) * COLUMNS)


@exact_inline
def _multiply_rows(
    y: Any,
    start: int,
    left: Any,
    step: Any,
    zero: Any,
    strips: Any,
    first: int,
    last: int,
    column_params: Any,
    is_vnni: int,
) -> None:
    """Compute a block of y from the row `start` on. See `build_int8_tile_intrinsic` for the operand `left`."""
    count, columns, strip = len(left[1]), y.shape[1], strips.shape[1]
    groups = strip // (GROUP * COLUMNS)
    for s in range(first, last, TILE_STRIPS):
        apart = int(s + 1 < last)  # a last single strip is computed twice
        t, params = 0, (get_pointer(column_params), s * COLUMNS, columns)
        while t < count:
            ahead = (s + TILE_STRIPS) * strip + t // TILE_ROWS * groups * BYTES
            right = (get_pointer(strips), s * strip, apart * strip, ahead)
            out = (get_pointer(y), (start + t) * columns + s * COLUMNS, columns, apart * COLUMNS)
            if count - t >= TILE_ROWS:
                _full_tile(left, right, out, (step, zero, t), params, groups, is_vnni)
                t += TILE_ROWS
            else:
                _row_tile(left, right, out, (step, zero, t), params, groups, is_vnni)
                t += 1
