"""Numba kernel for cache-blocked matrix multiplication.

A block of the right matrix is packed into contiguous panels that stay in the L2 cache. A few rows of the left matrix at
a time are multiplied with it in register tiles (Goto & van de Geijn 2008, doi:10.1145/1356052.1356053), while the next
rows and the next block are prefetched. Long inner products are summed block by block, which limits rounding error.
Each output row is bitwise independent of the number of rows.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Executor
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import Real1, inline, kernel, subroutine, supports_dtypes
from sparkdl.compiled.blas import get_product_helpers, is_batch_invariant, is_blas_single_threaded, run_in_parts
from sparkdl.compiled.dispatch import import_kernels
from sparkdl.compiled.fingerprint import cpu_features, cpu_name
from sparkdl.compiled.kernels import Operand1, Operand2, Pointer, Strided3, get_entry_point, get_subroutine_address
from sparkdl.compiled.precision import Precision, get_amx_mode, use_precision, uses_amx, uses_bfloat16
from sparkdl.compiled.simd import call_by_address, count_lanes, get_pointer, load_vector, store_vector
from sparkdl.ops.fast.bfloat16 import multiply_in_bfloat16, pack_right_operand
from sparkdl.ops.fast.blocking import (
    BLOCK_ELEMENTS,
    MAX_COLS,
    PACKED_A,
    PACKED_B,
    PACKED_ROWS,
    PREPACKED,
    SUBSTITUTE,
    choose_block_size,
    copy_transposed,
    get_substitute,
    locate_next_blocks,
    queue_next_rows,
)
from sparkdl.ops.fast.products import (
    AVX512,
    MAX_TERMS,
    PACKED_STRIDE,
    TILE_VECTORS,
    clear_prefetch_queue,
    multiply_in_tiles,
    multiply_packed,
)
from sparkdl.ops.packed_weights import find_packed
from sparkdl.ops.scratch import allocate_aligned

HAS_TUNED_TILES = {"avx2", "fma"} <= cpu_features()  # on other CPUs, the BLAS is the safer choice
MIN_WORK = 1_000_000  # multiply-adds; smaller products do not repay the kernel's call overhead and compile time
MIN_TERMS = 8  # with a shorter inner dimension, storing the results dominates
# Blocks of 128 terms pay only if a panel of four AVX-512 vectors stays in the L1 cache. On these CPUs, it does not.
HAS_SMALL_CACHES = AVX512 and cpu_name() in ("skylake-avx512", "cascadelake", "cooperlake")
WIDE_TERMS = 128 if AVX512 and not HAS_SMALL_CACHES else MAX_TERMS
MAX_PACKED = 256 * 256 if HAS_SMALL_CACHES else BLOCK_ELEMENTS  # elements in a block of b
MIN_WIDE_COLS = 129  # narrower products gain little from the shorter panels
MAX_UNPACKED_ROWS = 16  # so few rows of a do not repay a copy of b
MIN_PANELS_TO_PACK_ROWS = 8  # from this many panels of b, the faster tiles repay a copy of the rows of a
MIN_SHARED_WORK = 8_000_000  # multiply-adds per thread; about 0.2 ms, which repays waking the thread
AMX_SPEEDUP = 4  # a thread needs this many times the work on tiles
AMX_KERNELS = "sparkdl.ops.fast.amx"  # imported on first use
PART_MULTIPLE = 64  # rows or columns; a thread's part of a product consists of whole panels

_workspaces = threading.local()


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


def can_share_products() -> bool:
    """Return whether the kernel, which threads can share, computes the large products on this processor."""
    return HAS_TUNED_TILES


def get_matmul_workspace(dtype: np.dtype[Any]) -> Array:
    """Return this thread's scratch memory for the packed operands and the prefetch queue of matrix products.

    The workspace also carries the thread's precision into `multiply_matrices`.
    """
    key = get_amx_mode() if uses_bfloat16(dtype) else dtype.char
    workspace: Array | None = getattr(_workspaces, key, None)
    if workspace is None:
        workspace = _create_workspace(dtype)
        setattr(_workspaces, key, workspace)
    return workspace


def _create_workspace(dtype: np.dtype[Any]) -> Array:
    if uses_amx(dtype):
        workspace: Array = import_kernels(AMX_KERNELS).create_workspace(get_amx_mode() == "native")
        return workspace
    workspace = allocate_aligned((SUBSTITUTE + 2,), dtype)
    # A call by address spares programs that stay in float32 from compiling or loading the substitute.
    address = get_subroutine_address(multiply_in_bfloat16, "float32") if uses_bfloat16(dtype) else 0
    workspace[SUBSTITUTE:].view(np.int64)[0] = address
    return workspace


def matches_amx_emulation() -> bool:
    """Return whether a test product on the AMX tiles equals its emulation. Call this only if the process has AMX."""
    a, b = np.random.default_rng(0).standard_normal((2, 1, 70, 70), np.float32)
    products = np.ones((2, *a.shape), a.dtype)
    for c, is_native in zip(products, (False, True), strict=True):
        workspace = import_kernels(AMX_KERNELS).create_workspace(is_native)
        get_entry_point(_multiply_batches, a.dtype)(a, b, c, c, workspace, False)
    return np.array_equal(*products)


def pack_in_bfloat16(b: Array) -> Array:
    """Round and pack a matrix. As a right operand of `multiply_matrices`, the result has the strides `PREPACKED`."""
    pack = import_kernels(AMX_KERNELS).pack_right_operand if uses_amx(b.dtype) else pack_right_operand
    packed: Array = pack(b if b.flags.forc else np.ascontiguousarray(b), get_matmul_workspace(b.dtype))
    return packed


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
    addends = c if bias is None else bias
    helpers = get_product_helpers()
    can_pack = uses_bfloat16(a.dtype) and len(b) == 1
    threads = c.size * a.shape[2] // (MIN_SHARED_WORK * (AMX_SPEEDUP if uses_amx(a.dtype) else 1))
    if helpers is not None and threads > 1:
        pool, most = helpers
        done = _multiply_in_threads(multiply, a, b, c, np.broadcast_to(addends, c.shape), pool, min(threads, most))
    elif can_pack and (packed := find_packed(b, lambda: pack_in_bfloat16(b[0]))) is not None:
        done = multiply(a, packed[None, None], c, addends, get_matmul_workspace(a.dtype), True)
    else:
        done = multiply(a, b, c, addends, get_matmul_workspace(a.dtype), False)
    return out if done else NotImplemented


def _multiply_in_threads(
    multiply: Callable[..., bool], a: Array, b: Array, c: Array, addends: Array, pool: Executor, threads: int
) -> bool:
    """Divide c = a @ b + addends among threads: by matrices if there are enough, or else along the longer side of c."""
    precision: Precision = "bfloat16" if uses_bfloat16(a.dtype) else "float32"
    axis = 0 if len(c) >= threads else 1 if c.shape[1] > c.shape[2] else 2

    def multiply_part(start: int, stop: int) -> bool:
        stack, rows, cols = (slice(start, stop) if i == axis else slice(None) for i in range(3))
        part = stack, rows, cols
        with use_precision(precision):
            workspace = get_matmul_workspace(a.dtype)
            return multiply(a[stack, rows], b[stack, :, cols], c[part], addends[part], workspace, False)

    return all(run_in_parts(multiply_part, c.shape[axis], PART_MULTIPLE if axis else 1, (pool, threads), threads))


@inline
def _get_element_strides(x: Any) -> tuple[int, int, int]:
    """Return the batch, row and column strides of a 3-D array in elements. A single batch or row has stride 0."""
    size, (batch, row, col) = x.itemsize, x.strides
    return batch // size * (x.shape[0] > 1), row // size * (x.shape[1] > 1), col // size if x.shape[2] > 1 else 1


@kernel
def _multiply_batches(
    a: Strided3, b: Strided3, c: Strided3, addends: Strided3, workspace: Real1, is_packed: int
) -> bool:
    """Compute c = a @ b + addends for stacks of matrices. Return False, without computing, for unsupported strides.

    With `is_packed`, b holds the result of `pack_in_bfloat16`.
    """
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
    if get_substitute(get_pointer(workspace)) and ak != 1 and at != 1 and rows > 1:
        return False
    if is_packed:
        bk = bj = PREPACKED
    for s in range(count):
        left, right = (get_pointer(a) + s * sa, at, ak), (get_pointer(b) + s * sb, bk, bj)
        out, addend = (get_pointer(c) + s * sc, ct), (get_pointer(addends) + s * sd, dt)
        multiply_matrices(
            left, right, out, addend, rows, inner, c.shape[2], sa, sb * (s + 1 < count), get_pointer(workspace)
        )
    return True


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
    substitute = get_substitute(workspace)
    if substitute:
        call_by_address(workspace, substitute, a, b, c, d, rows, inner, cols, next_a_offset, next_b_offset, workspace)
        return
    pb, bk, bj = b
    terms = choose_block_size(inner, WIDE_TERMS if cols >= MIN_WIDE_COLS else MAX_TERMS, count_lanes(pb))
    width = choose_block_size(cols, min(MAX_COLS, MAX_PACKED // terms), TILE_VECTORS * count_lanes(pb))
    for j in range(0, cols, width):
        for k in range(0, inner, terms):
            nk, nj = min(terms, inner - k), min(width, cols - j)
            out = (c[0] + j, c[1])
            addend = out if k else (d[0] + j, d[1])
            if rows <= MAX_UNPACKED_ROWS and bj == 1:
                left, right = (a[0] + k * a[2], a[1], 0, a[2]), (pb + (k * bk + j), 0, bk)
                clear_prefetch_queue(workspace)
                multiply_in_tiles(left, right, out, addend, 1, nk, rows, nj, workspace)
                continue
            pack_panels((pb + (k * bk + j * bj), bk, bj), nk, nj, workspace + PACKED_B)
            next_a, next_b = locate_next_blocks(a, b, k, j, terms, width, inner, cols, next_a_offset, next_b_offset)
            _multiply_packed_block((a[0] + k * a[2], a[1], a[2], next_a), out, addend, rows, nk, nj, next_b, workspace)


@inline
def _multiply_packed_block(
    a: Any, c: Any, d: Any, rows: int, terms: int, cols: int, next_b_block: Any, workspace: Any
) -> None:
    """Compute c = a @ b + d for the block of b that is packed in the workspace.

    a is (pointer, row stride, column stride, pointer to its next block). See `locate_next_blocks` for `next_b_block`.
    """
    (pa, at, ak, _), panel = a, TILE_VECTORS * count_lanes(workspace)
    # A transposed a is always packed. Only the smaller tiles without AVX-512 gain from constant strides, so only they
    # also pack the rows of a wide product, and use `multiply_packed` for its whole panels.
    transposed = at == 1 and ak > PACKED_ROWS
    packed = transposed or (not AVX512 and ak == 1 and cols >= MIN_PANELS_TO_PACK_ROWS * panel)
    packed_cols = cols // panel * panel if packed and not AVX512 else 0
    packed_a, packed_b = workspace + PACKED_A, workspace + PACKED_B
    for i in range(0, rows, PACKED_ROWS):
        count = min(PACKED_ROWS, rows - i)
        if transposed:
            copy_transposed(pa + i, ak, count, terms, packed_a, PACKED_STRIDE)
        elif packed:
            _copy_rows(pa + i * at, at, count, terms, packed_a)
        left = (packed_a, PACKED_STRIDE, 0, 1) if packed else (pa + i * at, at, 0, ak)
        queue_next_rows(a, c, i, PACKED_ROWS, rows, terms, cols, next_b_block, workspace)
        if packed_cols:
            out, addend = (c[0] + i * c[1], c[1]), (d[0] + i * d[1], d[1])
            multiply_packed(packed_a, packed_b, out, addend, terms, count, packed_cols, workspace)
        for j in range(packed_cols, cols, panel):
            right = (packed_b + j * terms, 0, panel)
            out, addend = (c[0] + (i * c[1] + j), c[1]), (d[0] + (i * d[1] + j), d[1])
            multiply_in_tiles(left, right, out, addend, 1, terms, count, min(panel, cols - j), workspace)


@inline
def _copy_rows(source: Any, stride: int, rows: int, cols: int, out: Any) -> None:
    for r in range(rows):
        for k in range(0, cols, count_lanes(out)):
            store_vector(out + (r * PACKED_STRIDE + k), load_vector(source + (r * stride + k), cols - k))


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
            copy_transposed(source + j * bj, bj, rows, min(panel, cols - j), out + j * rows, panel)
