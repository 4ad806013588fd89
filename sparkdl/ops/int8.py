"""Matrix products whose weights are int8, and whose inputs become it row by row.

Every column of the weights has a scale of its own, every row of the inputs a step and a zero (Jacob et al. 2018,
arXiv:1712.05877). Sums of whole numbers are exact, so they do not depend on who computes them.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
from typing_extensions import Self

from sparkdl._typing import Array
from sparkdl.compiled import twin
from sparkdl.compiled.byte_tiles import COLUMNS, GROUP
from sparkdl.ops.matmul import matmul

__all__ = ["STEPS", "Int8Matrix", "matmul_int8", "product"]


STEPS = 126  # from a row's least entry to its greatest; both rounded, 127 at most
LARGEST = 127  # of the weights
LARGEST_SUM = 32767 // (STEPS + 1)  # of eight weights whose products kernels add in 16 bits
ROUNDED = 4  # what rounding may add to such a sum


@dataclass(frozen=True, eq=False)
class Int8Matrix:
    """A matrix W (K, M) rounded to whole numbers w, W[k, m] ~ scale[m] w[k, m].

    strips: w as kernels read it (ceil(M / 16), K / 4, 16, 4), as bytes: of each four rows the entries of a column lie
      side by side. K and M are filled up with zeros. scale (M,). totals: the sums of w's columns (M,).
    """

    strips: Array
    scale: Array
    totals: Array
    shape: tuple[int, int]

    @classmethod
    def rounded(cls, W: Array) -> Self:
        """W (K, M) of floats, with the least scales that keep |w| <= 127 and the sums of kernels within 16 bits."""
        scale = np.maximum(np.abs(W).max(axis=0, initial=0) / LARGEST, _largest_sums(W) / (LARGEST_SUM - ROUNDED))
        w = np.rint(W / np.where(scale > 0, scale, 1))
        squares = np.einsum("km,km->m", w, w)
        # With these numbers the least error has another scale: that of the least squares.
        scale = np.where(squares > 0, np.einsum("km,km->m", W, w) / np.maximum(squares, 1), 1).astype(W.dtype)
        return cls.of(w.astype(np.int8), scale)

    @classmethod
    def of(cls, w: Array, scale: Array) -> Self:
        """From w (K, M) int8 and scale (M,); rounded anew where an earlier version's scales leave too large sums."""
        if (_largest_sums(w.astype(scale.dtype)) > LARGEST_SUM).any():
            return cls.rounded(w * scale)
        strips = _filled(w).reshape(-1, 4, -(-w.shape[1] // COLUMNS), COLUMNS).transpose(2, 0, 3, 1)
        totals = w.sum(axis=0, dtype=np.int64).astype(scale.dtype)
        return cls(np.ascontiguousarray(strips).view(np.uint8), scale, totals, (w.shape[0], w.shape[1]))

    @property
    def whole(self) -> Array:
        """w (K, M) int8."""
        rows, columns = self.shape
        w = self.strips.view(np.int8).transpose(1, 3, 0, 2)
        return w.reshape(-1, len(self.strips) * COLUMNS)[:rows, :columns]

    @property
    def dtype(self) -> np.dtype[Any]:
        """That of its products."""
        return self.scale.dtype

    @property
    def size(self) -> int:
        """Entries of the matrix."""
        return self.shape[0] * self.shape[1]

    def __len__(self) -> int:
        return self.shape[0]

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> Array:
        """The matrix in floats (K, M)."""
        W: Array = self.whole * self.scale
        return W if dtype is None else W.astype(dtype, copy=False)


def product(x: Array, W: Array | Int8Matrix, bias: Array | None = None) -> Array:
    """x (R, K), W (K, M), bias (M,) or None -> x W + bias (R, M), whichever weights these are."""
    return matmul_int8(x, W, bias) if isinstance(W, Int8Matrix) else matmul(x, W, bias=bias)


@twin("sparkdl.ops.fast.int8")
def matmul_int8(x: Array, W: Int8Matrix, bias: Array | None = None) -> Array:
    """x (R, K), W (K, M), bias (M,) or None -> x W + bias (R, M), with x rounded.

    Of a row x, q = rint(rate x) + zero are whole numbers from 0 to 127, and

        y[m] = step scale[m] (sum_k q[k] w[k, m] - zero sum_k w[k, m]) + bias[m]

    A row with entries that are not finite gives NaN.
    """
    rate, zero, step = (each[:, None] for each in _levels(x))
    with np.errstate(invalid="ignore"):
        q = np.rint(x * rate) + zero
        y = (q @ W.whole.astype(x.dtype) - zero * W.totals) * (step * W.scale)
    return np.asarray(y if bias is None else y + bias, x.dtype)


def _levels(x: Array) -> tuple[Array, Array, Array]:
    """The whole numbers that rows x (R, K) become: (rate, zero, step), each (R,), where x = 0 becomes zero."""
    low, high = (np.asarray(f(x, axis=1, initial=0), x.dtype) for f in (np.min, np.max))
    with np.errstate(invalid="ignore", over="ignore"):
        span = high - low
        known = np.isfinite(span)
        rate = np.divide(STEPS, span, out=np.zeros_like(span), where=known & (span > 0))
        return rate, np.rint(-np.where(known, low, 0) * rate), np.where(known, span / STEPS, np.nan)


def _largest_sums(w: Array) -> Array:
    """The largest sum of sizes in each column (M,) of w (K, M), of those that kernels add in 16 bits.

    They add the products of rows 0, 1, 4, 5, 8, ... of a group, and those of rows 2, 3, 6, 7, 10, ...
    """
    size = np.abs(_filled(w))
    sums: Array = size.reshape(-1, GROUP // 4, 2, 2, size.shape[1]).sum(axis=(1, 3)).max(axis=(0, 1), initial=0)
    return sums[: w.shape[1]]


def _filled(w: Array) -> Array:
    """w (K, M) with zeros up to whole groups of rows and whole strips of columns."""
    rows, columns = w.shape
    return np.pad(w, ((0, -rows % GROUP), (0, -columns % COLUMNS)))
