"""Numba kernel for cache-blocked matrix multiplication.

A block of the right matrix is packed into contiguous panels that stay in the L2 cache. A few rows of the left matrix at
a time are multiplied with it in register tiles (Goto & van de Geijn 2008, doi:10.1145/1356052.1356053), while the next
rows and the next block are prefetched. Long inner products are summed block by block, which limits rounding error.
Each output row is bitwise independent of the number of rows.
"""

from __future__ import annotations

import importlib
import threading
from typing import Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.compiled import (
    Operand1,
    Operand2,
    Pointer,
    Real1,
    Strided3,
    get_entry_point,
    inline,
    kernel,
    subroutine,
    supports_dtypes,
)
from sparkdl.compiled.blas import is_batch_invariant, is_blas_single_threaded
from sparkdl.compiled.fingerprint import cpu_features
from sparkdl.compiled.kernels import get_subroutine_address
from sparkdl.compiled.precision import uses_bfloat16
from sparkdl.compiled.simd import as_int64_pointer, call_by_address, count_lanes, get_pointer, load_vector, store_vector
from sparkdl.compiled.tiles import build_block_copy_intrinsic
from sparkdl.ops.fast.products import (
    AVX512,
    QUEUE_ELEMENTS,
    TILE_ROWS,
    TILE_VECTORS,
    clear_prefetch_queue,
    multiply_in_tiles,
    queue_prefetches,
)
from sparkdl.ops.scratch import allocate_aligned

__all__ = ["add_matmul", "get_matmul_workspace", "matmul", "multiply_matrices", "pack_panels"]

HAS_TUNED_TILES = {"avx2", "fma"} <= cpu_features()  # on other CPUs, the BLAS is the safer choice
MIN_WORK = 1_000_000  # multiply-adds; smaller products do not repay the kernel's call overhead and compile time
MIN_TERMS = 8  # with a shorter inner dimension, storing the results dominates
MAX_TERMS, MAX_COLS = 256, 1024  # limits on the shape of a block of b
WIDE_TERMS = 128 if AVX512 else MAX_TERMS  # a panel of four AVX-512 vectors then stays in the L1 cache
MIN_WIDE_COLS = 129  # narrower products gain little from the shorter panels
BLOCK_ELEMENTS = 256 * (384 if AVX512 else 192)  # a packed block of b and the prefetched next block share the L2 cache
PACKED_ROWS = 48  # rows of a transposed a that are packed together; a multiple of the tile height and the SIMD width
PACKED_STRIDE = MAX_TERMS + 16  # not a power of two, to avoid cache conflicts

# Offsets in the workspace, which starts with the prefetch queue.
PACKED_A = QUEUE_ELEMENTS
PACKED_B = PACKED_A + PACKED_ROWS * PACKED_STRIDE
SUBSTITUTE = PACKED_B + BLOCK_ELEMENTS  # an int64: the address of a subroutine that replaces `multiply_matrices`, or 0

_workspaces = threading.local()

_transpose_square = build_block_copy_intrinsic(turned=True)


def matmul(a: Array, b: Array, out: Array | None = None, bias: Array | None = None) -> Any:
    """Compute a @ b + bias with the compiled kernel, or return NotImplemented if the BLAS should."""
    if not _should_use_kernel(a, b) or (bias is not None and bias.shape != b.shape[-1:]):
        return NotImplemented
    row = np.zeros(b.shape[-1], a.dtype) if bias is None else np.ascontiguousarray(bias, a.dtype)
    if out is None:
        out = allocate_aligned((*a.shape[:-1], b.shape[-1]), a.dtype)
    return _call_matmul_kernel(a, b, out, row[None, None])


def add_matmul(a: Array, b: Array, out: Array) -> Any:
    """Compute out += a @ b with the compiled kernel, or return NotImplemented if the BLAS should."""
    return _call_matmul_kernel(a, b, out, None) if _should_use_kernel(a, b) else NotImplemented


def get_matmul_workspace(dtype: np.dtype[Any]) -> Array:
    """Return this thread's scratch memory for the packed operands and the prefetch queue of matrix products.

    The workspace also carries the thread's precision into `multiply_matrices`.
    """
    key = "bfloat16" if uses_bfloat16(dtype) else dtype.char
    workspace: Array | None = getattr(_workspaces, key, None)
    if workspace is None:
        workspace = allocate_aligned((SUBSTITUTE + 2,), dtype)
        workspace[SUBSTITUTE:].view(np.int64)[0] = _load_bfloat16_product() if key == "bfloat16" else 0
        setattr(_workspaces, key, workspace)
    return workspace


def _load_bfloat16_product() -> int:
    # The module imports this one, and programs that stay in float32 neither compile nor load it.
    module = importlib.import_module("sparkdl.ops.fast.bfloat16")
    return get_subroutine_address(module.multiply_in_bfloat16, "float32")


def _should_use_kernel(a: Array, b: Array) -> bool:
    """Return whether to compute a @ b with the compiled kernel instead of the BLAS.

    The BLAS is faster for small products and with several threads, but it is not batch-invariant and lacks bfloat16.
    """
    invariant = is_batch_invariant() or uses_bfloat16(a.dtype)
    large = HAS_TUNED_TILES and a.size * b.shape[-1] > MIN_WORK and a.shape[-1] >= MIN_TERMS
    if a.ndim != b.ndim or not (large or invariant) or not (a.size and b.size):
        return False
    compatible = a.ndim in (2, 3) and a.shape[-1] == b.shape[-2] and a.shape[:-2] == b.shape[:-2]
    return compatible and supports_dtypes(a, b) and (invariant or is_blas_single_threaded())


def _call_matmul_kernel(a: Array, b: Array, out: Array, bias: Array | None) -> Any:
    """Compute out = a @ b + bias, or out += a @ b if `bias` is None. Return NotImplemented for unsupported arrays."""
    if out.shape != (*a.shape[:-1], b.shape[-1]) or out.dtype != a.dtype or not out.flags.writeable:
        return NotImplemented
    a, b, c = (a, b, out) if a.ndim == 3 else (a[None], b[None], out[None])
    multiply = get_entry_point(_multiply_batches, a.dtype)
    return out if multiply(a, b, c, c if bias is None else bias, get_matmul_workspace(a.dtype)) else NotImplemented


@inline
def _get_element_strides(x: Any) -> tuple[int, int, int]:
    """Return the batch, row and column strides of a 3-D array in elements. A single batch or row has stride 0."""
    size, (batch, row, col) = x.itemsize, x.strides
    return batch // size * (x.shape[0] > 1), row // size * (x.shape[1] > 1), col // size if x.shape[2] > 1 else 1


@kernel
def _multiply_batches(a: Strided3, b: Strided3, c: Strided3, addends: Strided3, workspace: Real1) -> bool:
    """Compute c = a @ b + addends for stacks of matrices. Return False, without computing, for unsupported strides."""
    (sa, at, ak), (sb, bk, bj) = _get_element_strides(a), _get_element_strides(b)
    (sc, ct, cj), (sd, dt, _) = _get_element_strides(c), _get_element_strides(addends)
    all_strides = 0
    for axis in range(3):
        all_strides |= a.strides[axis] | b.strides[axis] | c.strides[axis]
    if (
        cj != 1
        or (bj != 1 and bk > 1)
        or all_strides < 0
        or all_strides % a.itemsize
        or (bj != 1 and bk == 0 and a.shape[2] > 1)
    ):
        return False
    count, rows, inner = a.shape
    if _get_substitute(get_pointer(workspace)) and ak != 1 and at != 1 and rows > 1:
        return False
    for s in range(count):
        left, right = (get_pointer(a) + s * sa, at, ak), (get_pointer(b) + s * sb, bk, bj)
        out, addend = (get_pointer(c) + s * sc, ct), (get_pointer(addends) + s * sd, dt)
        multiply_matrices(
            left, right, out, addend, rows, inner, b.shape[2], sa, sb * (s + 1 < count), get_pointer(workspace)
        )
    return True


@inline
def _get_substitute(workspace: Any) -> Any:
    return as_int64_pointer(workspace + SUBSTITUTE)[0]


@inline
def _choose_block_size(total: int, limit: int, multiple: int) -> int:
    """Return the size of the fewest equal blocks of at most `limit` that cover `total`, rounded up to a multiple."""
    blocks = -(-total // (limit // multiple * multiple))
    return -(-total // (blocks * multiple)) * multiple


@subroutine
def multiply_matrices(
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
    """Compute c = a @ b + d for non-empty matrices a (rows, inner) and b (inner, cols) of any size.

    a and b are (pointer, row stride, column stride), where one stride of b is 1. c and d are (pointer, row stride).
    `next_a_offset` and `next_b_offset` locate the operands of the caller's next product for prefetching, or are 0.
    """
    substitute = _get_substitute(workspace)
    if substitute:
        call_by_address(workspace, substitute, a, b, c, d, rows, inner, cols, next_a_offset, next_b_offset, workspace)
        return
    pb, bk, bj = b
    terms = _choose_block_size(inner, WIDE_TERMS if cols >= MIN_WIDE_COLS else MAX_TERMS, count_lanes(pb))
    width = _choose_block_size(cols, min(MAX_COLS, BLOCK_ELEMENTS // terms), TILE_VECTORS * count_lanes(pb))
    for j in range(0, cols, width):
        for k in range(0, inner, terms):
            nk, nj = min(terms, inner - k), min(width, cols - j)
            pack_panels((pb + (k * bk + j * bj), bk, bj), nk, nj, workspace + PACKED_B)
            next_a, next_b = _locate_next_blocks(a, b, k, j, terms, width, inner, cols, next_a_offset, next_b_offset)
            out = (c[0] + j, c[1])
            addend = out if k else (d[0] + j, d[1])
            _multiply_packed_block((a[0] + k * a[2], a[1], a[2], next_a), out, addend, rows, nk, nj, next_b, workspace)


@inline
def _locate_next_blocks(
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
def _multiply_packed_block(
    a: Any, c: Any, d: Any, rows: int, terms: int, cols: int, next_b_block: Any, workspace: Any
) -> None:
    """Compute c = a @ b + d for the block of b that is packed in the workspace.

    a is (pointer, row stride, column stride, pointer to its next block). See `_locate_next_blocks` for `next_b_block`.
    """
    (pa, at, ak, _), panel = a, TILE_VECTORS * count_lanes(workspace)
    transposed = at == 1 and ak > PACKED_ROWS
    height = PACKED_ROWS if AVX512 or at == 1 or cols < panel else 2 * TILE_ROWS
    for i in range(0, rows, height):
        count = min(height, rows - i)
        left = (pa + i * at, at, 0, ak)
        if transposed:
            _copy_transposed(pa + i, ak, count, terms, workspace + PACKED_A, PACKED_STRIDE)
            left = (workspace + PACKED_A, PACKED_STRIDE, 0, 1)
        _queue_next_rows(a, c, i, height, rows, terms, cols, next_b_block, workspace)
        for j in range(0, cols, panel):
            right = (workspace + (PACKED_B + j * terms), 0, panel)
            out, addend = (c[0] + (i * c[1] + j), c[1]), (d[0] + (i * d[1] + j), d[1])
            multiply_in_tiles(left, right, out, addend, 1, terms, count, min(panel, cols - j), workspace)


@inline
def _queue_next_rows(
    a: Any, c: Any, i: int, height: int, rows: int, terms: int, cols: int, next_b_block: Any, queue: Any
) -> None:
    """Queue prefetches of the `height` rows of a and c after those from row i, and of a share of b's next block."""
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
def pack_panels(b: Operand2, rows: int, cols: int, out: Pointer) -> None:
    """Copy a matrix into contiguous column panels as wide as a register tile, so that products read it sequentially.

    b is (pointer, row stride, column stride), where one of the strides is 1.
    """
    (source, bk, bj), lanes = b, count_lanes(out)
    panel = TILE_VECTORS * lanes
    if bj == 1:
        for k in range(rows):
            for j in range(0, cols, lanes):
                target = out + ((j & -panel) * rows + k * panel + (j & (panel - 1)))
                store_vector(target, load_vector(source + (k * bk + j), cols - j))
    else:
        for j in range(0, cols, panel):
            _copy_transposed(source + j * bj, bj, rows, min(panel, cols - j), out + j * rows, panel)


@subroutine
def _copy_transposed(source: Pointer, source_stride: int, rows: int, cols: int, out: Pointer, out_stride: int) -> None:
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
            _transpose_square((source, c * source_stride + r, source_stride), (out, r * out_stride + c, out_stride))
