"""Numba kernel for matrix multiplication with int8 weights on AVX2 and AVX-512."""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.compiled import Byte2, Real, Real2, inline, kernel_without_fastmath, supports_dtypes
from sparkdl.compiled.blas import is_blas_single_threaded
from sparkdl.compiled.byte_tiles import COLUMNS, GROUP, build_int8_tile_intrinsic, get_int8_register_bytes
from sparkdl.ops.int8 import STEPS, Int8Matrix
from sparkdl.ops.scratch import get_scratch_buffer

MAX_TERMS = 1 << 17  # this many products of 127 * 127 still fit a 32-bit accumulator
ROWS = 120  # input rows per block, sized for the L2 cache


def matmul_int8(x: Array, W: Int8Matrix, bias: Array | None = None) -> Any:
    """Compute x @ W + bias (R, M) for x (R, K) and int8 weights W (K, M), quantizing x row by row."""
    if not (
        get_int8_register_bytes() and supports_dtypes(x, W.scale) and len(W) < MAX_TERMS and is_blas_single_threaded()
    ):
        return NotImplemented
    columns, strips = W.shape[1], W.strips.reshape(len(W.strips), -1)
    y = np.empty((len(x), len(strips) * COLUMNS), x.dtype)
    column_params = np.zeros((3, y.shape[1]), x.dtype)
    column_params[:2, :columns] = W.scale, W.totals
    if bias is not None:
        column_params[2, :columns] = bias
    q = get_scratch_buffer("int8", (ROWS, strips.shape[1] // COLUMNS), np.uint8)
    row_params = np.zeros((3, ROWS), x.dtype)
    _quantize_and_multiply(np.ascontiguousarray(x), x.dtype.type(STEPS), strips, column_params, y, q, row_params)
    return y if y.shape[1] == columns else y[:, :columns].copy()


TILE_ROWS = 8 if get_int8_register_bytes() == 64 else 3  # accumulators and operands must fit 32 or 16 registers
_row_tile, _full_tile = build_int8_tile_intrinsic(1), build_int8_tile_intrinsic(TILE_ROWS)


@inline
def _find_row_min_max(signed: Any, unsigned: Any, out: Any, out_unsigned: Any) -> None:
    """Write max(0, row) and min(0, row) to `out`, given integer views of a row of floats. Propagates NaN.

    Positive floats are ordered like their signed bits. The most negative float has the largest unsigned bits.
    """
    high, low = signed[0], unsigned[0]
    for k in range(len(signed)):
        high, low = max(high, signed[k]), max(low, unsigned[k])
    out[0], out_unsigned[1] = max(high, 0), low
    if out[1] > 0:
        out[1] = 0


@kernel_without_fastmath  # a rounding difference could change a quantized input by a whole step
def _quantize_and_multiply(
    x: Real2,
    quantization_steps: Real,
    weight_strips: Byte2,
    column_params: Real2,
    y: Real2,
    x_quantized: Byte2,
    row_params: Real2,
) -> None:
    rows, columns = y.shape
    size, strip = x_quantized.shape[1], weight_strips.shape[1]
    flat_q = x_quantized.reshape(-1)
    flat_w = weight_strips.reshape(-1)
    flat_y = y.reshape(-1)
    flat_params = column_params.reshape(-1)
    step, zero, ends = row_params
    for start in range(0, rows, ROWS):
        count = min(ROWS, rows - start)
        for t in range(count):
            row = x[start + t]
            if row.itemsize == 4:
                _find_row_min_max(row.view(np.int32), row.view(np.uint32), ends.view(np.int32), ends.view(np.uint32))
            else:
                _find_row_min_max(row.view(np.int64), row.view(np.uint64), ends.view(np.int64), ends.view(np.uint64))
            span = ends[0] - ends[1]
            rate = quantization_steps / span if 0 < span < np.inf else x.dtype.type(0)
            offset, into = np.rint(-ends[1] * rate), x_quantized[t]
            step[t], zero[t] = span / quantization_steps if span < np.inf else np.nan, offset
            for k in range(len(row)):
                into[k] = np.uint8(np.int32(np.rint(row[k] * rate) + offset))
        for s in range(len(weight_strips)):
            t, right, params = 0, (flat_w, s * strip), (flat_params, s * COLUMNS, columns)
            while t < count:
                left, out = (flat_q, t * size, size), (flat_y, (start + t) * columns + s * COLUMNS, columns)
                if count - t >= TILE_ROWS:
                    _full_tile(left, right, out, (step, zero, t), params, size // GROUP)
                    t += TILE_ROWS
                else:
                    _row_tile(left, right, out, (step, zero, t), params, size // GROUP)
                    t += 1
