"""Numba kernel for cache-blocked matrix multiplication.

Blocks of both operands that fit the L2 cache are multiplied in register tiles (Goto & van de Geijn 2008,
doi:10.1145/1356052.1356053). A block is packed first if it is transposed or has a large stride. Long inner products are
summed block by block, which limits rounding error. Each output row is bitwise independent of the number of rows.

On a Zen 5 this runs at 0.9 to 1.25 times the speed of OpenBLAS 0.3.31, and 1.3 times for 64 rows with transposed
weights. Unlike a prebuilt BLAS, it always targets the host's CPU.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.compiled import Real1, flat_view, inline, kernel, supports_dtypes
from sparkdl.compiled.blas import is_batch_invariant, is_blas_single_threaded
from sparkdl.compiled.tiles import BYTES, make_block_copy
from sparkdl.ops.fast.products import AVX512, products
from sparkdl.ops.scratch import get_scratch_buffer

__all__ = ["add_matmul", "matmul"]


MIN_WORK = 1_000_000  # multiply-adds; calling a kernel takes 4 microseconds more than calling NumPy
MIN_TERMS = 32  # with a shorter inner dimension, storing the results dominates
BLOCK = 256  # rows and columns per block of b
ROWS = 128 if AVX512 else 126  # rows per block of a; a multiple of the tile height
PAGE = 4096  # bytes

EMPTY = {char: np.empty(0, char) for char in "fd"}

_copy_square, _transpose_square = make_block_copy(turned=False), make_block_copy(turned=True)


def matmul(a: Array, b: Array, out: Array | None = None, bias: Array | None = None) -> Any:
    """Compiled version of `sparkdl.ops.matmul.matmul`."""
    if not _should_use_kernel(a, b):
        return NotImplemented
    row = np.zeros(b.shape[-1], a.dtype) if bias is None else np.ascontiguousarray(bias, a.dtype)
    if out is None:
        out = np.empty((*a.shape[:-1], b.shape[-1]), a.dtype)
    return _multiply(a, b, out, row)


def add_matmul(a: Array, b: Array, out: Array) -> Any:
    """Compiled version of `sparkdl.ops.matmul.add_matmul`."""
    return _multiply(a, b, out, out) if _should_use_kernel(a, b) else NotImplemented


def _should_use_kernel(a: Array, b: Array) -> bool:
    """Return whether to use the kernel instead of the BLAS.

    The BLAS is faster for small products, with several threads, or without AVX-512, but it is not batch-invariant.
    """
    invariant = is_batch_invariant()
    large = AVX512 and a.size * b.shape[-1] > MIN_WORK and a.shape[-1] >= MIN_TERMS
    if a.ndim != b.ndim or not (large or invariant):
        return False
    compatible = a.ndim in (2, 3) and a.shape[-1] == b.shape[-2] and a.shape[:-2] == b.shape[:-2]
    return compatible and supports_dtypes(a, b) and (invariant or is_blas_single_threaded())


def _multiply(a: Array, b: Array, out: Array, addend: Array) -> Any:
    """Compute out = a @ b + addend, where `addend` is a bias row or `out` itself."""
    if out.shape[-1] != b.shape[-1] or out.shape[:-1] != a.shape[:-1] or not supports_dtypes(a, out):
        return NotImplemented
    rows, inner, cols, size = a.shape[-2], a.shape[-1], b.shape[-1], a.itemsize
    (sa, at, ak), (sb, bk, bj), (sc, ct, cj), (sd, dt, _) = (
        _element_strides(a),
        _element_strides(b),
        _element_strides(out),
        _element_strides(addend),
    )
    if cj != 1 or 1 not in (at, ak) or 1 not in (bk, bj) or min(sa, at, ak, sb, bk, bj, sc, ct) < 0:
        return NotImplemented
    pack_a = ak > 1 and ak * size >= PAGE
    pack_b = bj > 1 or bk * size >= PAGE // 2 or (rows >= ROWS and ak > 1 and rows * cols >= BLOCK * BLOCK)
    run: Any = _matmul
    run.compiled(  # these views are already writable, so skip Kernel.__call__
        flat_view(a), sa, at, ak, flat_view(b), sb, bk, bj, flat_view(out), sc, ct, flat_view(addend), sd, dt,
        len(a) if a.ndim == 3 else 1, rows, inner, cols, int(pack_a), int(pack_b),
        get_scratch_buffer("matmul", (BLOCK * (ROWS + BLOCK),), a.dtype) if pack_a or pack_b else EMPTY[a.dtype.char],
    )  # fmt: skip
    return out


def _element_strides(x: Array) -> tuple[int, int, int]:
    """Return the batch, row and column strides in elements. Missing axes have stride 0."""
    if x.ndim == 1:
        return 0, 0, 1
    size, strides, (rows, cols) = x.itemsize, x.strides, x.shape[-2:]
    row, col = strides[-2] // size if rows > 1 else cols, strides[-1] // size if cols > 1 else 1
    return (0 if x.ndim == 2 else strides[0] // size), row, col


@kernel
def _matmul(
    a: Real1, sa: int, at: int, ak: int, b: Real1, sb: int, bk: int, bj: int, c: Real1, sc: int, ct: int,
    d: Real1, sd: int, dt: int, count: int, rows: int, inner: int, cols: int, pack_a: int, pack_b: int, block: Real1,
) -> None:  # fmt: skip
    packed_a, packed_b, width = block[: ROWS * BLOCK], block[ROWS * BLOCK :], 2 * BYTES // a.itemsize
    for s in range(count):
        for j in range(0, cols, BLOCK):
            nj = min(BLOCK, cols - j)
            for k in range(0, inner, BLOCK):
                nk, b0 = min(BLOCK, inner - k), s * sb + k * bk + j * bj
                if pack_b:
                    _pack_panels(b, b0, bk, bj, nk, nj, width, packed_b)
                for i in range(0, rows, ROWS):
                    ni, a0 = min(ROWS, rows - i), s * sa + i * at + k * ak
                    if pack_a:
                        _pack_transposed(a, a0, ak, ni, nk, packed_a, 0, nk)
                    left = (packed_a, 0, nk, 0, 1) if pack_a else (a, a0, at, 0, ak)
                    c0, d0 = s * sc + i * ct + j, s * sd + i * dt + j
                    if pack_b:
                        for q in range(0, nj, width):
                            sums = (c, c0 + q, ct)
                            addend = sums if k else (d, d0 + q, dt)
                            right = (packed_b, q * nk, 0, width)
                            products(left, right, sums, addend, (1, nk), ni, min(width, nj - q))
                    else:
                        sums = (c, c0, ct)
                        products(left, (b, b0, 0, bk), sums, sums if k else (d, d0, dt), (1, nk), ni, nj)


@inline
def _pack_panels(b: Any, start: int, bk: int, bj: int, rows: int, cols: int, width: int, out: Any) -> None:
    """Copy a block of the right matrix b into contiguous strips of `width` columns, for sequential reads."""
    lanes = BYTES // b.itemsize
    if bj == 1:
        whole_rows, whole_cols = rows // lanes * lanes, cols // lanes * lanes
        for k in range(0, whole_rows, lanes):
            for j in range(0, whole_cols, lanes):
                _copy_square(
                    (b, start + k * bk + j, bk), (out, j // width * width * rows + k * width + j % width, width)
                )
        for k in range(rows):
            for j in range(whole_cols if k < whole_rows else 0, cols):
                out[j // width * width * rows + k * width + j % width] = b[start + k * bk + j]
    else:
        for q in range(0, cols, width):
            _pack_transposed(b, start + q * bj, bj, rows, min(width, cols - q), out, q * rows, width)


@inline
def _pack_transposed(a: Any, start: int, step: int, rows: int, cols: int, out: Any, begin: int, stride: int) -> None:
    """Transpose a block: out[begin + r stride + c] = a[start + c step + r] for r < rows, c < cols."""
    lanes = BYTES // a.itemsize
    whole_rows, whole_cols = rows // lanes * lanes, cols // lanes * lanes
    for c in range(0, whole_cols, lanes):
        for r in range(0, whole_rows, lanes):
            _transpose_square((a, start + c * step + r, step), (out, begin + r * stride + c, stride))
    for c in range(cols):
        for r in range(whole_rows if c < whole_cols else 0, rows):
            out[begin + r * stride + c] = a[start + c * step + r]
