"""Numba kernel for matrix multiplication with bfloat16 operands and float32 sums.

The blocking is that of `sparkdl.ops.fast.matmul`. Both operands are rounded while they are packed, and two consecutive
terms of an inner product share one float32 element. The order of a sum depends only on its length, so the results
are the same on all CPUs and for any number of rows or columns.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import Real1, inline
from sparkdl.compiled.kernels import (
    Operand1,
    Operand2,
    Pointer,
    Strided3,
    float32_kernel,
    float32_subroutine,
    get_entry_point,
)
from sparkdl.compiled.precision import has_bfloat16_instruction
from sparkdl.compiled.simd import (
    as_int64_pointer,
    fill_vector,
    get_pointer,
    load_vector,
    round_and_pair,
    round_and_pair_neighbors,
    store_vector,
)
from sparkdl.compiled.tiles import build_row_loop_intrinsic
from sparkdl.ops.fast.blocking import (
    BLOCK_ELEMENTS,
    MAX_COLS,
    PACKED_A,
    PACKED_B,
    PACKED_ROWS,
    PREPACKED,
    choose_block_size,
    copy_transposed,
    locate_next_blocks,
    queue_next_rows,
)
from sparkdl.ops.fast.products import AVX512, MAX_TERMS, TILE_ROWS, TILE_VECTORS
from sparkdl.ops.scratch import allocate_aligned

# Portable machine code emulates the instruction, so a CPU that has it needs separate cache entries.
CACHE_VARIANT = "-native" if has_bfloat16_instruction() else ""

LANES = 16
PANEL = TILE_VECTORS * LANES
STRIDE = MAX_TERMS // 2 + LANES  # pairs per row of packed a; not a power of two, to avoid cache conflicts
WIDEST = 4 * LANES  # at least PANEL and PACKED_ROWS
PAIRS_PER_BLOCK = BLOCK_ELEMENTS - WIDEST * STRIDE
STAGED = PACKED_B + PAIRS_PER_BLOCK  # offset in the workspace of pairs that await their transposition

_multiply_wide = build_row_loop_intrinsic((TILE_ROWS, 4, 2, 1), TILE_VECTORS, whole=True, paired=True)
_multiply_two_vectors = build_row_loop_intrinsic((8, 4, 2, 1), 2, whole=True, paired=True)  # AVX-512 only
_multiply_masked = build_row_loop_intrinsic((12, 4, 2, 1) if AVX512 else (4, 2, 1), 1, paired=True)


def pack_right_operand(b: Array, workspace: Array) -> Array:
    """Pack a whole float32 matrix b (terms, cols), for many products."""
    pairs = (len(b) + 1) // 2
    packed = allocate_aligned((pairs * (b.shape[1] + PANEL - 1 & -PANEL),), np.float32)
    strides = (b.shape[1], 1) if b.flags.c_contiguous else (1, len(b))
    get_entry_point(_pack_matrix, b.dtype)(b[None], *strides, packed, workspace)
    return packed


@float32_kernel
def _pack_matrix(b: Strided3, row_stride: int, col_stride: int, packed: Real1, workspace: Real1) -> None:
    _, inner, cols = b.shape
    terms, width = _choose_block_shape(inner, cols)
    for j in range(0, cols, width):
        for k in range(0, inner, terms):
            nj = min(width, cols - j)
            source = (get_pointer(b) + (k * row_stride + j * col_stride), row_stride, col_stride)
            block = get_pointer(packed) + _locate_block(k, j, inner, nj)
            _pack_columns(source, min(terms, inner - k), nj, block, get_pointer(workspace))


@inline
def _choose_block_shape(inner: int, cols: int) -> tuple[int, int]:
    terms = choose_block_size(inner, MAX_TERMS, 2 * LANES)
    return terms, choose_block_size(cols, min(MAX_COLS, 2 * PAIRS_PER_BLOCK // terms), PANEL)


@inline
def _locate_block(k: int, j: int, inner: int, width: int) -> int:
    """Return the offset of the block that starts at (k, j) in the result of `pack_right_operand`."""
    return j * ((inner + 1) // 2) + k // 2 * (width + PANEL - 1 & -PANEL)


@float32_subroutine
def multiply_in_bfloat16(
    a: Operand2,
    b: Operand2,
    c: Operand1,
    d: Operand1,
    rows: int,
    inner: int,
    cols: int,
    next_a_offset: int,
    next_b_offset: int,
    workspace: Pointer,
) -> None:
    """Compute c = round(a) @ round(b) + d. See `multiply_matrices`; here one stride of a must be 1 too."""
    terms, width = _choose_block_shape(inner, cols)
    for j in range(0, cols, width):
        for k in range(0, inner, terms):
            nk = min(terms, inner - k)
            nj = min(width, cols - j)
            next_a, next_b = locate_next_blocks(a, b, k, j, terms, width, inner, cols, next_a_offset, next_b_offset)
            if b[1] == PREPACKED:
                block = b[0] + _locate_block(k, j, inner, nj)
                next_b = (block, 0, 0, 0)  # the processor prefetches consecutive blocks by itself
            else:
                block = workspace + PACKED_B
                _pack_columns((b[0] + (k * b[1] + j * b[2]), b[1], b[2]), nk, nj, block, workspace)
            left = (a[0] + k * a[2], a[1], a[2], next_a)
            out = (c[0] + j, c[1])
            addend = out if k else (d[0] + j, d[1])
            for i in range(0, rows, PACKED_ROWS):
                count = min(PACKED_ROWS, rows - i)
                _pack_rows((left[0] + i * a[1], a[1], a[2]), count, nk, workspace)
                queue_next_rows(left, out, i, PACKED_ROWS, rows, nk, nj, next_b, workspace)
                own = (out[0] + i * out[1], out[1])
                own_addend = (addend[0] + i * addend[1], addend[1])
                _multiply_packed(block, own, own_addend, count, (nk + 1) // 2, nj, workspace)


@float32_subroutine
def _multiply_packed(
    b: Pointer, c: Operand1, d: Operand1, rows: int, pairs: int, cols: int, workspace: Pointer
) -> None:
    """Compute c = a @ b + d for a packed block b, and the rows of a that are packed in the workspace."""
    left = (workspace, PACKED_A, STRIDE, 0, 1)
    queue = as_int64_pointer(workspace)
    j = 0
    while j < cols:
        right = (b, (j & -PANEL) * pairs + j % PANEL, 0, PANEL)
        out = (c[0], j, c[1])
        addend = (d[0], j, d[1])
        if cols - j >= PANEL:
            _multiply_wide(left, right, out, addend, (1, pairs), rows, cols - j, queue)
            j += PANEL
        elif AVX512 and cols - j >= 2 * LANES:
            _multiply_two_vectors(left, right, out, addend, (1, pairs), rows, cols - j, queue)
            j += 2 * LANES
        else:
            _multiply_masked(left, right, out, addend, (1, pairs), rows, cols - j, queue)
            j += LANES


@inline
def _pack_rows(a: Any, rows: int, terms: int, workspace: Any) -> None:
    """Round up to `PACKED_ROWS` rows of the left operand to contiguous pairs."""
    if a[2] == 1:
        _pair_along_rows(a[0], a[1], rows, terms, workspace + PACKED_A)
    else:
        _pair_across_rows(a[0], a[2], terms, rows, workspace + STAGED, WIDEST)
        copy_transposed(workspace + STAGED, WIDEST, rows, (terms + 1) // 2, workspace + PACKED_A, STRIDE)


@inline
def _pack_columns(b: Any, terms: int, cols: int, out: Any, workspace: Any) -> None:
    """Round a block of the right operand to panels (pairs, PANEL)."""
    if b[2] == 1:
        _pair_across_rows(b[0], b[1], terms, cols, out, PANEL)
        return
    pairs = (terms + 1) // 2
    for j in range(0, cols, PANEL):
        count = min(PANEL, cols - j)
        _pair_along_rows(b[0] + j * b[2], b[2], count, terms, workspace + STAGED)
        copy_transposed(workspace + STAGED, STRIDE, pairs, count, out + j * pairs, PANEL)


@float32_subroutine
def _pair_along_rows(source: Pointer, stride: int, rows: int, terms: int, out: Pointer) -> None:
    """Pair the neighbors in each row of a matrix (rows, terms), and write a matrix (rows, STRIDE)."""
    for row in range(rows):
        for k in range(0, terms, 2 * LANES):
            first = load_vector(source + (row * stride + k), terms - k)
            second = load_vector(source + (row * stride + k + LANES), terms - k - LANES)
            store_vector(out + (row * STRIDE + k // 2), round_and_pair_neighbors(first, second))


@float32_subroutine
def _pair_across_rows(source: Pointer, stride: int, terms: int, cols: int, out: Pointer, panel: int) -> None:
    """Pair consecutive rows of a matrix (terms, cols), and write panels (pairs, panel). `panel` is a power of two."""
    pairs = (terms + 1) // 2
    for k in range(pairs):
        even = source + 2 * k * stride
        for j in range(0, cols, LANES):
            odd = load_vector(even + (stride + j), cols - j) if 2 * k + 1 < terms else fill_vector(source, 0)
            target = out + ((j & -panel) * pairs + k * panel + (j & (panel - 1)))
            store_vector(target, round_and_pair(load_vector(even + j, cols - j), odd))
