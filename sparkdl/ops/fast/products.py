"""Tiled multiply-accumulate loops over strided operands, shared by the matmul and convolution kernels."""

from __future__ import annotations

from typing import Any

from sparkdl.compiled import inline, subroutine
from sparkdl.compiled.emitter import BYTES, has_avx512
from sparkdl.compiled.kernels import Operand1, Operand2, Operand3, Pointer
from sparkdl.compiled.simd import as_int64_pointer, count_lanes, get_address
from sparkdl.compiled.tiles import build_row_loop_intrinsic

AVX512 = has_avx512()
TILE_ROWS, TILE_VECTORS = 6, 4 if AVX512 else 1  # the largest tile: 24 of 32 registers with AVX-512, 12 of 16 with AVX2
MAX_TERMS = 256  # columns of a packed left operand
PACKED_STRIDE = MAX_TERMS + 16  # its row stride; not a power of two, to avoid cache conflicts
QUEUE_LENGTH = 4096  # int64 entries of a prefetch queue: the head index, the tail index, then addresses
QUEUE_ELEMENTS = 2 * QUEUE_LENGTH  # floating-point elements of scratch memory that hold a queue


@inline
def clear_prefetch_queue(queue: Any) -> None:
    """Empty the queue of addresses that a matrix product prefetches. A new queue must be cleared before its use."""
    entries = as_int64_pointer(queue)
    entries[0] = entries[1] = 2


@inline
def queue_prefetches(queue: Any, start: Any, stride: int, rows: int, length: int) -> None:
    """Ask the next matrix products to prefetch `rows` runs of `length` elements, which begin `stride` elements apart.

    Spreading the prefetches over the multiply-add loop hides the time of reading memory. Addresses that do not fit the
    queue are dropped.
    """
    entries = as_int64_pointer(queue)
    tail = entries[1]
    for row in range(rows):
        first = get_address(start + row * stride) & -BYTES
        lines = min((get_address(start + (row * stride + length)) - first + BYTES - 1) // BYTES, QUEUE_LENGTH - tail)
        for line in range(lines):
            entries[tail + line] = first + line * BYTES
        tail += lines
    entries[1] = tail


_multiply_wide = build_row_loop_intrinsic((TILE_ROWS, 4, 2, 1), TILE_VECTORS, whole=True)
_multiply_two_vectors = build_row_loop_intrinsic((8, TILE_ROWS, 4, 2, 1), 2, whole=True)  # AVX-512 only
_multiply_masked = build_row_loop_intrinsic((8, TILE_ROWS, 4, 2, 1) if AVX512 else (4, 2, 1), 1)
_multiply_half = build_row_loop_intrinsic((8, 4, 1), 1, whole=True, nbytes=BYTES // 2)  # where masks are slow
_multiply_tall = build_row_loop_intrinsic((16,), 1, whole=True)  # AVX-512 only


@inline
def _multiply_widest_tiles(a: Any, b: Any, c: Any, d: Any, size: tuple[int, int], rows: int, queue: Any) -> None:
    """Compute as many columns of c = a @ b + d as the largest tile has. See `build_tile_intrinsic` for the operands.

    A tile without AVX-512 has too few multiply-adds to hide the address arithmetic of its rows. The usual strides are
    therefore compiled as constants, which become part of the load instructions.
    """
    (memory, start, row_stride, run_stride, term_stride), width = a, TILE_VECTORS * count_lanes(a[0])
    if not AVX512 and term_stride == 1:
        _multiply_wide((memory, start, row_stride, run_stride, 1), b, c, d, size, rows, width, queue)
    elif not AVX512 and row_stride == 1:
        _multiply_wide((memory, start, 1, run_stride, term_stride), b, c, d, size, rows, width, queue)
    else:
        _multiply_wide(a, b, c, d, size, rows, width, queue)


@subroutine
def multiply_in_tiles(
    a: Operand3,
    b: Operand2,
    c: Operand1,
    d: Operand1,
    num_runs: int,
    terms_per_run: int,
    rows: int,
    cols: int,
    queue: Pointer,
) -> None:
    """Compute c = a @ b + d of shape (rows, cols), for matrices that are small enough for the CPU cache.

    c[i, j] = d[i, j] + the sum of a[i, r, t] * b[r, t, j] over r < num_runs and t < terms_per_run. In a convolution, r
    is a row of the window. Each operand is a pointer followed by one stride per index, except j, which is contiguous.
    c may equal d, but must not overlap a or b. `queue` holds addresses to prefetch meanwhile; see `queue_prefetches`.
    """
    lanes, entries, left, size = (
        count_lanes(a[0]),
        as_int64_pointer(queue),
        (a[0], 0, a[1], a[2], a[3]),
        (num_runs, terms_per_run),
    )
    f = 0
    while f < cols:
        right, out, addend = (b[0], f, b[1], b[2]), (c[0], f, c[1]), (d[0], f, d[1])
        if cols - f >= TILE_VECTORS * lanes:
            _multiply_widest_tiles(left, right, out, addend, size, rows, entries)
            f += TILE_VECTORS * lanes
        elif AVX512 and cols - f >= 2 * lanes:
            _multiply_two_vectors(left, right, out, addend, size, rows, cols - f, entries)
            f += 2 * lanes
        elif not AVX512 and cols - f == lanes // 2:  # for more columns, one masked pass is faster
            _multiply_half(left, right, out, addend, size, rows, lanes // 2, entries)
            f += lanes // 2
        else:
            # One vector needs a load for every multiply-add. With a constant row stride, both are one instruction.
            tall = AVX512 and cols - f >= lanes and rows % 16 == 0
            if tall and a[1] == 1:
                _multiply_tall((a[0], 0, 1, a[2], a[3]), right, out, addend, size, rows, lanes, entries)
            elif tall and a[1] == lanes:
                _multiply_tall((a[0], 0, lanes, a[2], a[3]), right, out, addend, size, rows, lanes, entries)
            else:
                _multiply_masked(left, right, out, addend, size, rows, cols - f, entries)
            f += lanes


@subroutine
def multiply_packed(
    a: Pointer, b: Pointer, c: Operand1, d: Operand1, terms: int, rows: int, cols: int, queue: Pointer
) -> None:
    """Compute c = a @ b + d like `multiply_in_tiles`, for operands whose strides are all known to the compiler.

    The rows of a are `PACKED_STRIDE` elements apart. b consists of contiguous panels as wide as the largest tile, and
    `cols` is a multiple of that width.
    """
    left, panel = (a, 0, PACKED_STRIDE, 0, 1), TILE_VECTORS * count_lanes(a)
    for j in range(0, cols, panel):
        right, out, addend = (b, j * terms, 0, panel), (c[0], j, c[1]), (d[0], j, d[1])
        _multiply_wide(left, right, out, addend, (1, terms), rows, panel, as_int64_pointer(queue))


@inline
def products(a: Any, b: Any, c: Any, d: Any, size: tuple[int, int], count: int, width: int) -> None:
    """Compute the strided matrix product c = a @ b + d of shape (count, width) in any numba function.

    `build_tile_intrinsic` describes the operands. `multiply_in_tiles` is faster, but only kernels can call it.
    """
    for f in range(0, width, count_lanes(a[0])):
        right, out, addend = (b[0], b[1] + f, b[2], b[3]), (c[0], c[1] + f, c[2]), (d[0], d[1] + f, d[2])
        _multiply_masked(a, right, out, addend, size, count, width - f)
