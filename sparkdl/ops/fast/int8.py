"""Numba kernel for matrix multiplication with int8 weights on AVX2 and AVX-512."""

from __future__ import annotations

import functools
import logging
from typing import Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.compiled import Byte2, Real, Real2, inline, kernel_without_fastmath, supports_dtypes
from sparkdl.compiled.blas import get_blas_substitutes, get_product_helpers, run_in_parts
from sparkdl.compiled.byte_tiles import COLUMNS, GROUP, build_int8_tile_intrinsic, get_int8_register_bytes, has_vnni
from sparkdl.compiled.emitter import BYTES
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
from sparkdl.ops.int8 import STEPS, Int8Matrix
from sparkdl.ops.scratch import allocate_aligned, get_scratch_buffer

log = logging.getLogger(__name__)

MAX_TERMS = 1 << 17  # this many products of 127 * 127 still fit a 32-bit accumulator
ROWS = 144  # input rows per block, sized for the L2 cache
MIN_SHARED_WORK = 16_000_000  # multiply-adds per thread; about 0.2 ms, which repays waking the thread
# Accumulators and operands must fit 32 or 16 registers.
TILE_ROWS, TILE_STRIPS = (8, 2) if get_int8_register_bytes() == 64 else (3, 1)

_row_tile = build_int8_tile_intrinsic(1, TILE_STRIPS)
_full_tile = build_int8_tile_intrinsic(TILE_ROWS, TILE_STRIPS)


def matmul_int8(x: Array, W: Int8Matrix, bias: Array | None = None, *, out: Array | None = None) -> Any:
    """Compute x @ W + bias (R, M) for x (R, K) and int8 weights W (K, M), quantizing x row by row."""
    if not (get_int8_register_bytes() and supports_dtypes(x, W.scale) and x.shape[1] < MAX_TERMS):
        return NotImplemented
    if out is not None and W.shape[-1] % COLUMNS:
        out[...] = matmul_int8(x, W, bias)
        return out
    return _multiply(np.ascontiguousarray(x), W, bias, out, uses_vnni())


@functools.cache
def uses_vnni() -> bool:
    """Return whether the processor has VNNI, and a product with it equals the portable kernel's. Warn if it differs."""
    if not has_vnni():
        return False
    rng = np.random.default_rng(0)
    x = rng.standard_normal((2 * TILE_ROWS + 1, 5 * GROUP), np.float32)
    W = Int8Matrix.quantize(rng.standard_normal((5 * GROUP, 3 * COLUMNS), np.float32) ** 3)
    is_exact = np.array_equal(_multiply(x, W, None, None, True), _multiply(x, W, None, None, False))
    if not is_exact:
        log.warning("VNNI gave wrong int8 products on this host, so the slower portable kernel is used.")
    return is_exact


def _multiply(x: Array, W: Int8Matrix, bias: Array | None, out: Array | None, is_vnni: bool) -> Array:
    """Compute x @ W + bias in int8. Threads divide a large product by rows, or by columns if there are few rows."""
    columns, strips = W.shape[-1], W.strips.reshape(len(W.strips), -1)
    y = allocate_aligned((len(x), len(strips) * COLUMNS), x.dtype) if out is None else out
    column_params = np.zeros((3, y.shape[1]), x.dtype)
    column_params[:2, :columns] = W.scale, W.totals
    if bias is not None:
        column_params[2, :columns] = bias

    def multiply_block(rows: slice, first: int, last: int) -> None:
        q = get_scratch_buffer("int8", (ROWS, strips.shape[1] // COLUMNS), np.uint8)
        scratch = q, np.zeros((3, ROWS), x.dtype)
        steps = x.dtype.type(STEPS)
        _quantize_and_multiply(x[rows], steps, strips, first, last, column_params, y[rows], *scratch, int(is_vnni))

    threads = x.size * columns // MIN_SHARED_WORK
    helpers = threads > 1 and (get_product_helpers() or get_blas_substitutes())
    if not helpers:
        multiply_block(slice(None), 0, len(strips))
    elif len(x) >= ROWS:
        run_in_parts(lambda i, j: multiply_block(slice(i, j), 0, len(strips)), len(x), TILE_ROWS, helpers, threads)
    else:
        run_in_parts(functools.partial(multiply_block, slice(None)), len(strips), TILE_STRIPS, helpers, threads)
    return y if y.shape[1] == columns else y[:, :columns].copy()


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


@kernel_without_fastmath  # a rounding difference could change a quantized input by a whole step
def _quantize_and_multiply(
    x: Real2, quantization_steps: Real, weight_strips: Byte2, first_strip: int, last_strip: int, column_params: Real2,
    y: Real2, x_quantized: Byte2, row_params: Real2, is_vnni: int,
) -> None:  # fmt: skip
    """Compute the columns of y that belong to a range of strips. The rows of a tile are interleaved in groups."""
    terms = x.shape[1]
    rows, columns = y.shape
    size, strip = x_quantized.shape[1], weight_strips.shape[1]
    groups = size // GROUP
    flat_q = x_quantized.reshape(-1)
    flat_w = weight_strips.reshape(-1)
    flat_y = y.reshape(-1)
    flat_params = column_params.reshape(-1)
    step, zero, rate = row_params
    for start in range(0, rows, ROWS):
        count = min(ROWS, rows - start)
        for first in range(0, count, TILE_ROWS):
            # With separate loops, the processor overlaps the divisions of several rows.
            for t in range(first, min(first + TILE_ROWS, count)):
                above, below = _find_row_range(get_pointer(x) + (start + t) * terms, terms)
                span = above + below
                rate[t] = quantization_steps / span if 0 < span < np.inf else 0
                if rate[t] == np.inf:
                    rate[t] = 0
                step[t] = span / quantization_steps if span < np.inf else np.nan
                zero[t] = np.rint(below * rate[t])
            for t in range(first, min(first + TILE_ROWS, count)):
                row = get_pointer(x) + (start + t) * terms
                into = get_pointer(flat_q) + _locate_row(t, size)
                factor, offset = fill_vector(x, rate[t]), fill_vector(x, zero[t])
                for k in range(0, terms, count_lanes(x)):
                    prefetch(row + (k + TILE_ROWS * terms))
                    q = round_vector(load_vector(row + k, terms - k) * factor) + offset
                    store_vector_as_bytes(q, into + (k // GROUP * GROUP * TILE_ROWS + k % GROUP), GROUP)
        for s in range(first_strip, last_strip, TILE_STRIPS):
            apart = int(s + 1 < last_strip)  # a last single strip is computed twice
            t, params = 0, (flat_params, s * COLUMNS, columns)
            while t < count:
                left = (flat_q, _locate_row(t, size), TILE_ROWS * GROUP)
                right = (flat_w, s * strip, apart * strip, (s + TILE_STRIPS) * strip + t // TILE_ROWS * groups * BYTES)
                out = (flat_y, (start + t) * columns + s * COLUMNS, columns, apart * COLUMNS)
                if count - t >= TILE_ROWS:
                    _full_tile(left, right, out, (step, zero, t), params, groups, is_vnni)
                    t += TILE_ROWS
                else:
                    _row_tile(left, right, out, (step, zero, t), params, groups, is_vnni)
                    t += 1


@inline
def _locate_row(t: int, size: int) -> int:
    """Return the offset of the first group of row t among the quantized rows of `size` bytes."""
    return t // TILE_ROWS * TILE_ROWS * size + t % TILE_ROWS * GROUP
