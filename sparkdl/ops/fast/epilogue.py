"""Numba kernels for products with packed weights, and for their epilogues."""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.compiled import Real1, Real2, Real3, inline, kernel, subroutine, supports_dtypes
from sparkdl.compiled.blas import get_product_helpers, run_in_parts
from sparkdl.compiled.simd import (
    count_lanes,
    divide_vectors,
    fill_vector,
    get_pointer,
    load_vector,
    multiply_add,
    prefetch,
    select_if_greater,
    store_vector,
)
from sparkdl.ops.epilogue import ACTIVATIONS, Epilogue
from sparkdl.ops.fast.activation import RELU, activate_span
from sparkdl.ops.fast.blocking import choose_block_size
from sparkdl.ops.fast.matmul import MIN_SHARED_WORK, WIDE_TERMS, get_matmul_workspace
from sparkdl.ops.fast.products import (
    AVX512,
    TILE_ROWS,
    TILE_VECTORS,
    _multiply_wide,
    clear_prefetch_queue,
    multiply_in_tiles,
    queue_prefetches,
)
from sparkdl.ops.scratch import allocate_aligned

ROWS = 48 if AVX512 else 24  # of a block, whose outputs are still in the cache for the epilogue
# Without AVX-512, the L2 cache delivers a panel as fast as a tile reads it, so long sums need no partial results.
TERMS = WIDE_TERMS if AVX512 else 1024
BLOCK_ELEMENTS = 1 << 16  # of the weights
GELU = ACTIVATIONS.index("gelu")
# A minimax fit of the normal cdf(x) = 1/2 + x P(x^2) / Q(x^2) for |x| <= CDF_LIMIT, with an absolute error of 3e-7.
P = (6.76245190e-06, 3.73086514e-04, 5.90621866e-03, 5.48984893e-02, 3.98941725e-01)
Q = (5.63371827e-07, 1.33875379e-04, 3.04655335e-03, 4.05324027e-02, 3.04267704e-01, 1.0)
CDF_LIMIT = 5.4


def supports_epilogue(x: Array, epilogue: Epilogue) -> bool:
    """Return whether kernels can apply an epilogue in the dtype of x. Their activations have single precision."""
    return epilogue.activation is None or x.dtype == np.float32


def unpack_epilogue(y: Array, epilogue: Epilogue) -> tuple[Array, int]:
    """Return the arguments of a kernel: the residual in the shape of the matrix y or else empty, and the activation."""
    residual = y[:0] if epilogue.residual is None else epilogue.residual.reshape(y.shape)
    return residual, ACTIVATIONS.index(epilogue.activation)


def apply_epilogue(y: Array, epilogue: Epilogue) -> Any:
    """Apply an epilogue to y in place, and return y."""
    if not (y.size and y.flags.carray and supports_dtypes(y) and supports_epilogue(y, epilogue)):
        return NotImplemented
    row = y.reshape(1, y.size)
    _finish_matrix(row, *unpack_epilogue(row, epilogue))
    return y


def matmul_packed(x: Array, panels: Array, bias: Array, epilogue: Epilogue) -> Any:
    """Compute x @ W + bias and its epilogue. Threads divide a large product by rows, or by columns if rows are few."""
    if not (supports_dtypes(x, panels, bias) and supports_epilogue(x, epilogue) and x.size):
        return NotImplemented
    x = np.ascontiguousarray(x)
    y = allocate_aligned((len(x), len(bias)), x.dtype)
    residual, activation = unpack_epilogue(y, epilogue)

    def multiply(rows: slice, first: int, last: int) -> None:
        queue = get_matmul_workspace(x.dtype)
        _multiply(x[rows], panels, bias, first, last, residual[rows], activation, y[rows], queue)

    threads = x.size * len(bias) // MIN_SHARED_WORK
    if threads < 2 or not (helpers := get_product_helpers()):
        multiply(slice(None), 0, len(bias))
    elif len(x) > len(bias):
        run_in_parts(lambda i, j: multiply(slice(i, j), 0, len(bias)), len(x), TILE_ROWS, helpers, threads)
    else:
        run_in_parts(lambda i, j: multiply(slice(None), i, j), len(bias), panels.shape[2], helpers, threads)
    return y


@kernel
def _finish_matrix(y: Real2, residual: Real2, activation: int) -> None:
    finish_block(y, residual, activation, 0, len(y), 0, y.shape[1])


@subroutine
def finish_block(y: Real2, residual: Real2, activation: int, row: int, rows: int, col: int, cols: int) -> None:
    """Add the residual, unless it is empty, to a block of y, and apply the activation."""
    runs, length = (1, rows * cols) if cols == y.shape[1] else (rows, cols)
    lanes = count_lanes(y)
    # If LLVM knew this zero, it would store only the clipped values, with a mask that is slow on AMD processors.
    zero = fill_vector(y, row >> 62)
    floor = fill_vector(y, 0.0 if activation == RELU else -np.inf)
    for run in range(runs):
        start = (row + run) * y.shape[1] + col
        values = get_pointer(y) + start
        addends = get_pointer(residual) + start
        for i in range(0, length if residual.size or activation == RELU else 0, lanes):
            addend = zero
            if residual.size:
                prefetch(addends + (i + rows * y.shape[1]))
                addend = load_vector(addends + i, length - i)
            total = load_vector(values + i, length - i) + addend
            store_vector(values + i, select_if_greater(floor, total, floor, total), length - i)
        if activation == GELU:
            for i in range(0, length, lanes):
                store_vector(values + i, _gelu_of_vector(load_vector(values + i, length - i)), length - i)
        elif activation > RELU:
            activate_span(values, length, activation, values)


@inline
def _gelu_of_vector(v: Any) -> Any:
    """Compute v cdf(v). Without a derivative to compute, this needs no exponential."""
    square = v * v
    p, q = fill_vector(v, P[0]), fill_vector(v, Q[0])
    for coefficient in P[1:]:
        p = multiply_add(p, square, fill_vector(v, coefficient))
    for coefficient in Q[1:]:
        q = multiply_add(q, square, fill_vector(v, coefficient))
    cdf = multiply_add(v, divide_vectors(p, q), fill_vector(v, 0.5))
    step = select_if_greater(v, fill_vector(v, 0), fill_vector(v, 1), fill_vector(v, 0))
    return v * select_if_greater(square, fill_vector(v, CDF_LIMIT**2), step, cdf)


@kernel
def _multiply(
    x: Real2, panels: Real3, bias: Real1, first: int, last: int, residual: Real2, activation: int, y: Real2,
    workspace: Real1,
) -> None:  # fmt: skip
    """Compute the columns `first` to `last` of y, in blocks whose weights stay in the L2 cache."""
    rows, inner = x.shape
    cols = y.shape[1]
    queue = get_pointer(workspace)
    panel = TILE_VECTORS * count_lanes(x)
    terms = choose_block_size(inner, TERMS, 1)
    width = choose_block_size(last - first, BLOCK_ELEMENTS // terms, panel)
    for j in range(first, last, width):
        stop = min(j + width, last)
        for k in range(0, inner, terms):
            count = min(terms, inner - k)
            for i in range(0, rows, ROWS):
                height = min(ROWS, rows - i)
                left = get_pointer(x) + (i * inner + k)
                for f in range(j, stop, panel):
                    right = get_pointer(panels) + (f * inner + k * panel)
                    out = get_pointer(y) + (i * cols + f)
                    addend, stride = (out, cols) if k else (get_pointer(bias) + f, 0)
                    a, b, c, d = (left, 0, inner, 0, 1), (right, 0, 0, panel), (out, 0, cols), (addend, 0, stride)
                    if i and f + panel <= stop:
                        _multiply_wide(a, b, c, d, (1, count), height, panel)
                        continue
                    clear_prefetch_queue(queue)
                    # The first rows wait for the weights, so they prefetch the next panel.
                    queue_prefetches(queue, right + panel * inner, 0, int(i == 0), count * panel)
                    operands = (left, inner, 0, 1), (right, 0, panel), (out, cols), (addend, stride)
                    multiply_in_tiles(*operands, 1, count, height, min(panel, stop - f), queue)
                if k + terms >= inner:
                    finish_block(y, residual, activation, i, height, j, stop - j)
