"""Numba kernels for convolutions with packed weights, and for their epilogues."""

from __future__ import annotations

import functools
from typing import Any

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.compiled import Index1, Real1, Real2, inline, kernel, subroutine, supports_dtypes
from sparkdl.compiled.blas import get_product_helpers, run_in_parts
from sparkdl.compiled.kernels import Real4, get_entry_point
from sparkdl.compiled.simd import (
    as_int64_pointer,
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
from sparkdl.compiled.tiles import build_row_loop_intrinsic
from sparkdl.ops.epilogue import ACTIVATIONS, Epilogue
from sparkdl.ops.fast.activation import RELU, activate_span
from sparkdl.ops.fast.blocking import choose_block_size
from sparkdl.ops.fast.matmul import MIN_SHARED_WORK, WIDE_TERMS, get_matmul_workspace
from sparkdl.ops.fast.products import (
    AVX512,
    TILE_ROWS,
    TILE_VECTORS,
    _multiply_half,
    _multiply_masked,
    _multiply_wide,
    clear_prefetch_queue,
    queue_prefetches,
)
from sparkdl.ops.scratch import allocate_aligned
from sparkdl.ops.window import Pair, Window

FEW_CHANNELS = 4  # NumPy transposes so few slowly, so they are copied one at a time
ROWS = 48  # of a block, whose outputs are still in the cache for the epilogue
# Without AVX-512, the L2 cache delivers a panel as fast as a tile reads it, so long sums need no partial results.
TERMS = WIDE_TERMS if AVX512 else 1024
BLOCK_ELEMENTS = 1 << 16  # of the weights
GELU = ACTIVATIONS.index("gelu")
# A minimax fit of the normal cdf(x) = 1/2 + x P(x^2) / Q(x^2) for |x| <= CDF_LIMIT, with an absolute error of 3e-7.
P = (6.76245190e-06, 3.73086514e-04, 5.90621866e-03, 5.48984893e-02, 3.98941725e-01)
Q = (5.63371827e-07, 1.33875379e-04, 3.04655335e-03, 4.05324027e-02, 3.04267704e-01, 1.0)
CDF_LIMIT = 5.4

# With AVX-512, these tiles compute a partial panel in one pass over the rows.
_multiply_two_masked = build_row_loop_intrinsic((8, 4, 1), 2)
_multiply_three_masked = build_row_loop_intrinsic((8, 4, 1), 3)
_multiply_four_masked = build_row_loop_intrinsic((TILE_ROWS, 2, 1), 4)


def supports_epilogue(x: Array, epilogue: Epilogue) -> bool:
    """Return whether the kernels support an epilogue for the dtype of x. They compute activations only in float32."""
    return epilogue.activation is None or x.dtype == np.float32


def unpack_epilogue(y: Array, epilogue: Epilogue) -> tuple[Array, int]:
    """Convert an epilogue to kernel arguments: a residual shaped like y (empty if none), and the activation's index."""
    residual = y[:0] if epilogue.residual is None else epilogue.residual.reshape(y.shape)
    return residual, ACTIVATIONS.index(epilogue.activation)


def apply_epilogue(y: Array, epilogue: Epilogue) -> Any:
    """Replace y by activation(y + residual) in place, and return y."""
    if not (y.size and y.flags.carray and supports_dtypes(y) and supports_epilogue(y, epilogue)):
        return NotImplemented
    row = y.reshape(1, y.size)
    _finish_matrix(row, *unpack_epilogue(row, epilogue))
    return y


def convolve_packed(x: Array, panels: Array, win: Window, bias: Array, epilogue: Epilogue) -> Any:
    """Convolve with packed filters. Threads divide a large product by rows, or by panels if the rows are few."""
    if not (supports_dtypes(x, panels, bias) and supports_epilogue(x, epilogue) and x.size):
        return NotImplemented
    images = _pad_images(x, win)
    # A run is a contiguous part of a window.
    is_dense = len(panels) == win.dilation[1] == 1
    run = x.shape[3] * win.kernel[1] if is_dense else x.shape[3] // len(panels)
    size, starts, runs = locate_windows(x.shape, win, run, x.shape[3] // len(panels))
    y = allocate_aligned((len(starts), len(bias)), x.dtype)
    residual, activation = unpack_epilogue(y, epilogue)
    count = len(panels) * panels.shape[1]

    def multiply(rows: slice, first: int, last: int) -> None:
        queue = get_matmul_workspace(x.dtype)
        compute = get_entry_point(_multiply, x.dtype)
        compute(images, starts[rows], runs, panels, bias, first, last, residual[rows], activation, y[rows], queue)

    threads = y.size * panels.shape[2] // MIN_SHARED_WORK
    if threads < 2 or not (helpers := get_product_helpers()):
        multiply(slice(None), 0, count)
    elif len(y) > len(bias):
        run_in_parts(lambda i, j: multiply(slice(i, j), 0, count), len(y), TILE_ROWS, helpers, threads)
    else:
        run_in_parts(functools.partial(multiply, slice(None)), count, 1, helpers, threads)
    return y.reshape(len(x), *size, len(bias))


def _pad_images(x: Array, win: Window) -> Array:
    n, height, width, c = x.shape
    (top, bottom), (left, right) = win.pads
    if x.flags.c_contiguous and not (top or bottom or left or right):
        return x
    padded = np.zeros((n, top + height + bottom, left + width + right, c), x.dtype)
    for channels in range(c) if c <= FEW_CHANNELS and not x.flags.c_contiguous else [slice(None)]:
        padded[:, top : top + height, left : left + width, channels] = x[..., channels]
    return padded


@functools.lru_cache(maxsize=128)
def locate_windows(shape: Shape, win: Window, run: int, channels: int) -> tuple[Pair, Array, Array]:
    """Locate the sliding windows of images (N, H, W, C) in the flattened, padded batch.

    Return the output's height and width, the offset at which each window starts, and the offsets within a window of its
    contiguous runs of `run` elements. A window covers the first `channels` channels.
    """
    n, height, width, c = shape
    size = win.out_size((height, width))
    line = (width + sum(win.pads[1])) * c
    image = (height + sum(win.pads[0])) * line
    starts = np.dot((image, win.stride[0] * line, win.stride[1] * c), np.indices((n, *size)).reshape(3, -1))
    positions = np.indices((*win.kernel, channels)).reshape(3, -1)[:, ::run]
    return size, starts, np.dot((win.dilation[0] * line, win.dilation[1] * c, 1), positions)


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
    """Compute the GELU of a SIMD vector, with a rational approximation of the normal cdf."""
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
    x: Real4,
    starts: Index1,
    runs: Index1,
    panels: Real4,
    bias: Real1,
    first: int,
    last: int,
    residual: Real2,
    activation: int,
    y: Real2,
    queue: Real1,
) -> None:
    """Compute the columns of y that belong to a range of panels, in blocks whose weights stay in the L2 cache."""
    groups, per_group, inner, _ = panels.shape
    rows, cols = y.shape
    lanes = count_lanes(x)
    panel = TILE_VECTORS * lanes
    run = inner // len(runs)
    # A block of terms is several runs, or part of one.
    terms = choose_block_size(run, TERMS, 1)
    block_runs = max(1, TERMS // run)
    width = choose_block_size(last - first, max(1, BLOCK_ELEMENTS // (min(inner, TERMS) * panel)), 1)
    for j in range(first, last, width):
        stop = min(j + width, last)
        k = 0
        while k < inner:
            r, offset = divmod(k, run)
            size = (min(block_runs, len(runs) - r), min(terms, run - offset))
            is_last = k + size[0] * size[1] == inner
            is_rectified = is_last and activation == RELU and not residual.size
            floor = y.dtype.type(0 if is_rectified else -np.inf)
            for i in range(0, rows, ROWS):
                height = min(ROWS, rows - i)
                group, position = divmod(j, per_group)
                begin = f = group * (cols // groups) + position * panel
                for p in range(j, stop):
                    end = min(f + panel, (group + 1) * (cols // groups))
                    weights = get_pointer(panels) + (p * inner + k) * panel
                    tables = get_pointer(starts) + i, get_pointer(runs) + r
                    a = (get_pointer(x), group * (x.shape[3] // groups) + offset, *tables, 1)
                    c = (get_pointer(y), i * cols + f, cols)
                    d = (*c, floor) if k else (get_pointer(bias), f, 0, floor)
                    if i == 0:  # the first rows wait for the weights, so they prefetch the next panel
                        clear_prefetch_queue(get_pointer(queue))
                        queue_prefetches(get_pointer(queue), weights + inner * panel, 0, 1, size[0] * size[1] * panel)
                    _multiply_panel(a, (weights, 0, run * panel, panel), c, d, size, height, end - f, queue, i == 0)
                    group += end == (group + 1) * (cols // groups)
                    f = end
                if is_last and not is_rectified:
                    finish_block(y, residual, activation, i, height, begin, f - begin)
            k += size[0] * size[1]


@inline
def _multiply_panel(a: Any, b: Any, c: Any, d: Any, size: Any, rows: int, cols: int, queue: Any, waits: bool) -> None:
    lanes = count_lanes(a[0])
    if cols == TILE_VECTORS * lanes and waits:
        _multiply_wide(a, b, c, d, size, rows, cols, as_int64_pointer(get_pointer(queue)))
    elif cols == TILE_VECTORS * lanes and size[0] == 1:
        _multiply_wide(a, b, c, d, (1, size[1]), rows, cols)
    elif cols == TILE_VECTORS * lanes:
        _multiply_wide(a, b, c, d, size, rows, cols)
    elif not AVX512 and cols == lanes // 2:
        _multiply_half(a, b, c, d, size, rows, cols)
    elif AVX512 and cols > 3 * lanes:
        _multiply_four_masked(a, b, c, d, size, rows, cols)
    elif AVX512 and cols > 2 * lanes:
        _multiply_three_masked(a, b, c, d, size, rows, cols)
    elif AVX512 and cols > lanes:
        _multiply_two_masked(a, b, c, d, size, rows, cols)
    else:
        _multiply_masked(a, b, c, d, size, rows, cols)
