"""Tiled multiply-accumulate loops over strided operands, shared by the matmul and convolution kernels."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from sparkdl.compiled import inline
from sparkdl.compiled.tiles import BYTES, build_tile_intrinsic, has_avx512

__all__ = ["lanewise_products", "products"]

AVX512 = has_avx512()  # AVX-512 has registers for 16 accumulator vectors; AVX2 for 6, at two registers each


def _build_tile_loop(max_rows: int, vectors: int, whole: bool = False, lanewise: bool = False) -> Callable[..., None]:
    """Build a numba function that computes a range of a matrix product's columns, one register tile at a time.

    The function covers rows 0 to count - 1 and columns first to stop - 1. A tile has at most `max_rows` rows.
    """
    one, two, three, four = (build_tile_intrinsic(rows, vectors, whole, lanewise) for rows in (1, 2, 3, 4))
    eight = build_tile_intrinsic(8, vectors, whole, lanewise) if max_rows >= 8 else four
    largest = build_tile_intrinsic(max_rows, vectors, whole, lanewise)
    width = vectors * BYTES

    def run(a: Any, b: Any, c: Any, d: Any, size: tuple[int, int], count: int, first: int, stop: int) -> None:
        for f in range(first, stop, width // a[0].itemsize):
            bf, left = (b[0], b[1] + f, b[2], b[3]), stop - f
            a0, c0, d0 = a[1] + (f if lanewise else 0), c[1] + f, d[1] + f
            t = 0
            while t < count:
                at = (a[0], a0 + t * a[2], a[2], a[3], a[4])
                ct, dt = (c[0], c0 + t * c[2], c[2]), (d[0], d0 + t * d[2], d[2])
                remaining = count - t
                if remaining >= max_rows:
                    largest(at, bf, ct, dt, size, left)
                    t += max_rows
                elif max_rows > 8 and remaining >= 8:
                    eight(at, bf, ct, dt, size, left)
                    t += 8
                elif max_rows > 4 and remaining >= 4:
                    four(at, bf, ct, dt, size, left)
                    t += 4
                elif remaining == 3:
                    three(at, bf, ct, dt, size, left)
                    t += 3
                elif remaining == 2:
                    two(at, bf, ct, dt, size, left)
                    t += 2
                else:
                    one(at, bf, ct, dt, size, left)
                    t += 1

    # numba names symbols by qualified name and a per-process counter. Kernels are compiled by different processes in
    # any order, so two variants could get the same symbol, and the linker would then use one for both.
    run.__qualname__ = f"tile_loop_{max_rows}_{vectors}_{whole}_{lanewise}"
    return inline(run)


PAIRS = _build_tile_loop(8, 2)  # AVX-512 only
UNMASKED = _build_tile_loop(6, 1, whole=True)  # AVX2 has no register to spare for a mask
SINGLES = _build_tile_loop(16 if AVX512 else 4, 1)
LANEWISE_UNMASKED, LANEWISE = (_build_tile_loop(4, 1, whole, lanewise=True) for whole in (True, False))


@inline
def products(a: Any, b: Any, c: Any, d: Any, size: tuple[int, int], count: int, width: int) -> None:
    """Compute the strided matrix product c = a @ b + d, with `count` rows and `width` columns.

    `sparkdl.compiled.tiles` describes the format of the operands.

    The output c must not overlap a or b.
    """
    lanes = BYTES // a[0].itemsize
    if AVX512:  # all but the last vector, if their number is odd
        done = (width + lanes - 1) // (2 * lanes) * 2 * lanes
        PAIRS(a, b, c, d, size, count, 0, min(done, width))
    else:
        done = width // lanes * lanes
        UNMASKED(a, b, c, d, size, count, 0, done)
    SINGLES(a, b, c, d, size, count, done, width)


@inline
def lanewise_products(a: Any, b: Any, c: Any, d: Any, size: tuple[int, int], count: int, width: int) -> None:
    """Like `products`, but with a separate left operand for each column, as depthwise convolution needs."""
    lanes = BYTES // a[0].itemsize
    done = width // lanes * lanes
    LANEWISE_UNMASKED(a, b, c, d, size, count, 0, done)
    LANEWISE(a, b, c, d, size, count, done, width)
