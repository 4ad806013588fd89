"""The block sizes, the workspace layout, the prefetching and the transposition that matrix products share."""

from __future__ import annotations

from typing import Any

from sparkdl.compiled import inline, subroutine
from sparkdl.compiled.kernels import Pointer
from sparkdl.compiled.simd import as_int64_pointer, count_lanes
from sparkdl.compiled.tiles import build_block_copy_intrinsic
from sparkdl.ops.fast.products import AVX512, PACKED_STRIDE, QUEUE_ELEMENTS, clear_prefetch_queue, queue_prefetches

MAX_COLS = 1024  # a block of b has at most this many columns, and MAX_TERMS rows
BLOCK_ELEMENTS = 256 * (384 if AVX512 else 192)  # a packed block of b and the prefetched next block share the L2 cache
PACKED_ROWS = 48  # rows of a that are packed together; a multiple of the tile height and the SIMD width

# Offsets in the workspace, which starts with the prefetch queue.
PACKED_A = QUEUE_ELEMENTS
PACKED_B = PACKED_A + PACKED_ROWS * PACKED_STRIDE
SUBSTITUTE = PACKED_B + BLOCK_ELEMENTS  # an int64: the address of a subroutine that replaces `multiply_matrices`, or 0
PREPACKED = -1  # as both strides of a right operand, says that `pack_in_bfloat16` has packed it

transpose_square = build_block_copy_intrinsic(turned=True)


@inline
def get_substitute(workspace: Any) -> Any:
    """Return the address of the bfloat16 product that a workspace selects, or 0 for float32."""
    return as_int64_pointer(workspace + SUBSTITUTE)[0]


@inline
def choose_block_size(total: int, limit: int, multiple: int) -> int:
    """Return the size of the fewest equal blocks of at most `limit` that cover `total`, rounded up to a multiple."""
    blocks = -(-total // (limit // multiple * multiple))
    return -(-total // (blocks * multiple)) * multiple


@inline
def locate_next_blocks(
    a: Any, b: Any, k: int, j: int, terms: int, width: int, inner: int, cols: int, next_a: int, next_b: int
) -> Any:
    """Locate the operands that follow the block (terms, width) of b at (k, j), or else those of the next product.

    Return a pointer into a, and the memory of b as (pointer, stride, number of runs, run length).
    """
    pb, bk, bj = b
    k2, j2 = (k + terms, j) if k + terms < inner else (0, j + width if j + width < cols else 0)
    offset = k2 * bk + j2 * bj if k2 + j2 else next_b
    nk2, nj2 = (min(terms, inner - k2), min(width, cols - j2)) if offset else (0, 0)
    runs = (pb + offset, bk, nk2, nj2) if bj == 1 else (pb + offset, bj, nj2, nk2)
    return a[0] + (k2 * a[2] if k2 + j2 else next_a), runs


@inline
def queue_next_rows(
    a: Any, c: Any, i: int, height: int, rows: int, terms: int, cols: int, next_b_block: Any, queue: Any
) -> None:
    """Queue prefetches for the next `height` rows of a and c in c = a @ b, and for part of the next block of b."""
    pa, at, ak, next_block = a
    following = max(0, min(height, rows - i - height))
    start, ahead = (pa + (i + height) * at, following) if following else (next_block, min(height, rows))
    runs, length = (ahead, terms) if ak == 1 else (terms, ahead)
    clear_prefetch_queue(queue)
    queue_prefetches(queue, start, max(at, ak), runs, length)
    queue_prefetches(queue, c[0] + (i + height) * c[1], c[1], following, cols)
    pb, stride, b_runs, b_length = next_b_block
    share = -(-b_runs // min(-(-rows // height), 24))
    first = (rows - 1 - i) // height * share
    queue_prefetches(queue, pb + first * stride, stride, min(share, b_runs - first), b_length)


@subroutine
def copy_transposed(source: Pointer, source_stride: int, rows: int, cols: int, out: Pointer, out_stride: int) -> None:
    """Write the transpose of the matrix `source` (cols, rows) to `out` (rows, cols)."""
    lanes = count_lanes(source)
    if min(rows, cols) < lanes:
        for c in range(cols):
            for r in range(rows):
                out[r * out_stride + c] = source[c * source_stride + r]
        return
    for col in range(0, cols, lanes):
        for row in range(0, rows, lanes):
            r, c = min(row, rows - lanes), min(col, cols - lanes)  # the last square overlaps its neighbor
            transpose_square((source, c * source_stride + r, source_stride), (out, r * out_stride + c, out_stride))
