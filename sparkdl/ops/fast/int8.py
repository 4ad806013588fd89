"""The compiled twin of products with int8 weights, for processors that have AVX2 or AVX-512."""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.compiled import Byte2, Real, Real2, exact_kernel, inline, takes
from sparkdl.compiled.blas import multiplies_alone
from sparkdl.compiled.byte_tiles import COLUMNS, GROUP, byte_tile, register_bytes
from sparkdl.ops.int8 import STEPS, Int8Matrix
from sparkdl.ops.scratch import scratch

__all__ = ["matmul_int8"]


MOST_TERMS = 1 << 17  # of a sum: 127 * 127 times as many are within 32 bits
ROWS = 120  # of a block of inputs, which the second-level cache holds


def matmul_int8(x: Array, W: Int8Matrix, bias: Array | None = None) -> Any:
    """See `sparkdl.ops.int8.matmul_int8`."""
    if not (register_bytes() and takes(x, W.scale) and len(W) < MOST_TERMS and multiplies_alone()):
        return NotImplemented
    columns, strips = W.shape[1], W.strips.reshape(len(W.strips), -1)
    y = np.empty((len(x), len(strips) * COLUMNS), x.dtype)
    of_columns = np.zeros((3, y.shape[1]), x.dtype)
    of_columns[:2, :columns] = W.scale, W.totals
    if bias is not None:
        of_columns[2, :columns] = bias
    q, of_rows = scratch("int8", (ROWS, strips.shape[1] // COLUMNS), np.uint8), np.zeros((3, ROWS), x.dtype)
    _product(np.ascontiguousarray(x), x.dtype.type(STEPS), strips, of_columns, y, q, of_rows)
    return y if y.shape[1] == columns else y[:, :columns].copy()


TALL = 8 if register_bytes() == 64 else 3  # rows whose sums, with what they are made of, fit the 32 registers, or 16
_flat, _tall = byte_tile(1), byte_tile(TALL)


@inline
def _ends(signed: Any, unsigned: Any, out: Any, out_unsigned: Any) -> None:
    """The greatest and the least of 0 and of floats, whose bits these are; NaN where one is NaN.

    As whole numbers, positive floats are in order, and of negative ones the least is the greatest.
    """
    high, low = signed[0], unsigned[0]
    for k in range(len(signed)):
        high, low = max(high, signed[k]), max(low, unsigned[k])
    out[0], out_unsigned[1] = max(high, 0), low
    if out[1] > 0:
        out[1] = 0


@exact_kernel  # an input that is rounded the other way is another one
def _product(x: Real2, steps: Real, w: Byte2, of_columns: Real2, y: Real2, q: Byte2, of_rows: Real2) -> None:
    rows, columns = y.shape
    size, strip = q.shape[1], w.shape[1]
    of_q, of_w, of_y, own = q.reshape(-1), w.reshape(-1), y.reshape(-1), of_columns.reshape(-1)
    step, zero, ends = of_rows
    for start in range(0, rows, ROWS):
        count = min(ROWS, rows - start)
        for t in range(count):
            row = x[start + t]
            if row.itemsize == 4:
                _ends(row.view(np.int32), row.view(np.uint32), ends.view(np.int32), ends.view(np.uint32))
            else:
                _ends(row.view(np.int64), row.view(np.uint64), ends.view(np.int64), ends.view(np.uint64))
            span = ends[0] - ends[1]
            rate = steps / span if 0 < span < np.inf else x.dtype.type(0)
            offset, into = np.rint(-ends[1] * rate), q[t]
            step[t], zero[t] = span / steps if span < np.inf else np.nan, offset
            for k in range(len(row)):
                into[k] = np.uint8(np.int32(np.rint(row[k] * rate) + offset))
        for s in range(len(w)):
            t, right, more = 0, (of_w, s * strip), (own, s * COLUMNS, columns)
            while t < count:
                left, out = (of_q, t * size, size), (of_y, (start + t) * columns + s * COLUMNS, columns)
                if count - t >= TALL:
                    _tall(left, right, out, (step, zero, t), more, size // GROUP)
                    t += TALL
                else:
                    _flat(left, right, out, (step, zero, t), more, size // GROUP)
                    t += 1
