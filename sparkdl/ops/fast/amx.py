"""Numba kernel for matrix multiplication on AMX tiles, with bfloat16 operands and float32 sums.

Both operands are rounded while they are packed into tiles of 16 lines and 32 terms. A line is a row of the left operand
or a column of the right one. The tiles of 16 lines follow each other, and both sizes are padded with zeros to multiples
of 32. The order of a sum depends only on its length, so a row's result does not depend on the other rows.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import Real1, inline
from sparkdl.compiled.amx import (
    SIDE,
    TILE,
    configure_tiles,
    multiply_square,
    pair_neighbors,
    pair_terms,
    release_tiles,
)
from sparkdl.compiled.kernels import (
    Operand1,
    Operand2,
    Pointer,
    Strided3,
    float32_kernel,
    float32_subroutine,
    get_entry_point,
    get_subroutine_address,
)
from sparkdl.compiled.simd import as_int64_pointer, get_pointer, load_vector, store_vector
from sparkdl.ops.fast.blocking import PREPACKED, SUBSTITUTE, choose_block_size, transpose_square
from sparkdl.ops.scratch import allocate_aligned

SQUARE = 2 * SIDE  # rows and columns that four tiles compute together, and terms per step
TERMS = 512  # a packed block of b has at most TERMS x COLS values, and stays in the L2 cache
COLS = 768

# Offsets in the workspace, which extends that of the other products.
IS_NATIVE = SUBSTITUTE + 2  # an int64
CONFIG = SUBSTITUTE + 16
IN_ORDER = CONFIG + 16  # int64 offsets of consecutive tiles
STAGED = IN_ORDER + 2 * TERMS // SQUARE  # a tile that awaits its transposition
EDGE = STAGED + TILE  # a square that extends beyond c
LEFT = EDGE + SQUARE * SQUARE
RIGHT = LEFT + SQUARE * TERMS // 2
END = RIGHT + COLS * TERMS // 2


def create_workspace(is_native: bool) -> Array:
    """Return a workspace that sends `multiply_matrices` to the tiles. Only a process with AMX may pass True."""
    workspace = allocate_aligned((END,), np.float32)
    workspace[SUBSTITUTE:RIGHT] = 0
    workspace[SUBSTITUTE:CONFIG].view(np.int64)[:2] = get_subroutine_address(multiply_on_tiles, "float32"), is_native
    # Palette 1, with 64 bytes per row and 16 rows in each of eight tiles.
    config = workspace[CONFIG:IN_ORDER].view(np.uint8)
    config[0] = 1
    config[16:32].view(np.uint16)[:] = 4 * SIDE
    config[48:56] = SIDE
    workspace[IN_ORDER:STAGED].view(np.int64)[:] = TILE * np.arange(TERMS // SQUARE)
    return workspace


def pack_right_operand(b: Array, workspace: Array) -> Array:
    """Pack a whole float32 matrix b (terms, cols), for many products."""
    terms, cols = (count_squares(size) * SQUARE for size in b.shape)
    packed = allocate_aligned((terms * cols // 2,), np.float32)
    strides = (1, b.shape[1]) if b.flags.c_contiguous else (len(b), 1)
    get_entry_point(_pack_matrix, b.dtype)(b[None], *strides, packed, workspace)
    return packed


@inline
def count_squares(size: int) -> int:
    """Return how many squares cover a number of lines, or how many steps cover a number of terms."""
    return -(-size // SQUARE)


@inline
def get_native_flag(workspace: Any) -> Any:
    """Return 1 if the workspace selects the processor's instructions, and 0 if it selects their emulation."""
    return as_int64_pointer(workspace + IS_NATIVE)[0]


@float32_kernel
def _pack_matrix(b: Strided3, line_stride: int, term_stride: int, packed: Real1, workspace: Real1) -> None:
    source = (get_pointer(b), line_stride, term_stride)
    pack_tiles(source, b.shape[2], b.shape[1], 0, get_pointer(packed), get_pointer(workspace))


@float32_subroutine
def multiply_on_tiles(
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
    configure_tiles(workspace + CONFIG, get_native_flag(workspace))
    terms = choose_block_size(inner, TERMS, SQUARE)
    width = choose_block_size(cols, COLS, SQUARE)
    for j in range(0, cols, width):
        for k in range(0, inner, terms):
            nk = min(terms, inner - k)
            nj = min(width, cols - j)
            steps = count_squares(nk)
            if b[1] == PREPACKED:
                half = count_squares(inner) * TILE
                block = b[0] + (j // SIDE * half + k // SQUARE * TILE)
            else:
                half = steps * TILE
                block = workspace + RIGHT
                pack_tiles((b[0] + (k * b[1] + j * b[2]), b[2], b[1]), nj, nk, 0, block, workspace)
            addends, stride = c if k else d
            for i in range(0, rows, SQUARE):
                height = min(SQUARE, rows - i)
                pack_tiles((a[0] + (i * a[1] + k * a[2]), a[1], a[2]), height, nk, 1, workspace + LEFT, workspace)
                for n in range(0, nj, SQUARE):
                    right = (block + n // SIDE * half, half)
                    out = (c[0] + (i * c[1] + j + n), c[1])
                    addend = (addends + (i * stride + j + n), stride)
                    _multiply_partial_square(right, steps, out, addend, height, min(SQUARE, nj - n), workspace)
    release_tiles(workspace, get_native_flag(workspace))


@inline
def _multiply_partial_square(b: Any, steps: int, c: Any, d: Any, rows: int, cols: int, workspace: Any) -> None:
    """Compute up to 32 x 32 values of c = a @ b + d, for the rows of a that are packed in the workspace."""
    left = (workspace + LEFT, steps * TILE)
    if rows == cols == SQUARE:
        multiply_tiles(left, workspace + IN_ORDER, b, steps, c, d, workspace)
        return
    edge = (workspace + EDGE, SQUARE)
    copy_block(d, edge, rows, cols)
    multiply_tiles(left, workspace + IN_ORDER, b, steps, edge, edge, workspace)
    copy_block(edge, c, rows, cols)


@float32_subroutine
def multiply_tiles(
    a: Operand1, a_offsets: Pointer, b: Operand1, steps: int, c: Operand1, d: Operand1, workspace: Pointer
) -> None:
    """Run `multiply_square` on configured tiles. a and b are (pointer, distance to the second tile of a step)."""
    multiply_square(a[0], a[1], as_int64_pointer(a_offsets), b[0], b[1], steps, c, d, get_native_flag(workspace))


@inline
def copy_block(source: Any, target: Any, rows: int, cols: int) -> None:
    """Copy a matrix. Both places are (pointer, row stride)."""
    for r in range(rows):
        for j in range(0, cols, SIDE):
            values = load_vector(source[0] + (r * source[1] + j), cols - j)
            store_vector(target[0] + (r * target[1] + j), values, cols - j)


@float32_subroutine
def pack_tiles(source: Operand2, lines: int, terms: int, is_left: int, out: Pointer, workspace: Pointer) -> None:
    """Round a matrix to tiles. `source` is (pointer, line stride, term stride), where one of the strides is 1.

    A row of a left tile holds one line, and a row of a right tile one pair of terms.
    """
    # With a constant flag, the inner loops have no branch.
    if get_native_flag(workspace):
        _pack_tiles(source, lines, terms, is_left != 0, out, workspace + STAGED, 1)
    else:
        _pack_tiles(source, lines, terms, is_left != 0, out, workspace + STAGED, 0)


@inline
def _pack_tiles(source: Any, lines: int, terms: int, is_left: bool, out: Any, staged: Any, is_native: int) -> None:
    memory, line_stride, term_stride = source
    steps = count_squares(terms)
    groups = 2 * count_squares(lines)
    # An axis of length 1 may have any stride, so the stride that the caller vouches for decides.
    is_along = term_stride == 1 if is_left else line_stride != 1
    # The inner loop follows the source's memory.
    for outer in range(groups if is_along else steps):
        for inner in range(steps if is_along else groups):
            g, s = (outer, inner) if is_along else (inner, outer)
            start = memory + (SIDE * g * line_stride + SQUARE * s * term_stride)
            tile = out + (g * steps + s) * TILE
            target = tile if is_along == is_left else staged
            if is_along:
                _pair_along_lines(start, line_stride, lines - SIDE * g, terms - SQUARE * s, target, is_native)
            else:
                _pair_across_lines(start, term_stride, lines - SIDE * g, terms - SQUARE * s, target, is_native)
            if is_along != is_left:
                transpose_square((staged, 0, SIDE), (tile, 0, SIDE))


@inline
def _pair_along_lines(source: Any, stride: int, lines: int, terms: int, tile: Any, is_native: int) -> None:
    for r in range(SIDE):
        count = terms if r < lines else 0
        first = load_vector(source + r * stride, count)
        second = load_vector(source + (r * stride + SIDE), count - SIDE)
        store_vector(tile + SIDE * r, pair_neighbors(first, second, is_native))


@inline
def _pair_across_lines(source: Any, stride: int, lines: int, terms: int, tile: Any, is_native: int) -> None:
    for r in range(SIDE):
        even = load_vector(source + 2 * r * stride, lines if 2 * r < terms else 0)
        odd = load_vector(source + (2 * r + 1) * stride, lines if 2 * r + 1 < terms else 0)
        store_vector(tile + SIDE * r, pair_terms(even, odd, is_native))
