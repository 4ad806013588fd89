"""Int8 products of rotated operands, for inputs with outliers (Ashkboos et al. 2025, arXiv:2501.02625).

With an orthogonal H, x W = (x H)(H' W). A Hadamard matrix spreads each outlier over its block, so that the row's
quantization steps become finer.
"""

from __future__ import annotations

import functools
from dataclasses import dataclass
from typing import Any, Self

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import dispatch_to
from sparkdl.ops.int8 import Int8Matrix

BLOCK = 64


@dataclass(frozen=True, eq=False)
class RotatedInt8Matrix(Int8Matrix):
    """The Hadamard-rotated weights H' W in int8, for W (K, M). A product rotates x too, and so approximates x @ W."""

    @classmethod
    def quantize(cls, W: Array) -> Self:
        size = int(np.gcd(len(W), BLOCK))
        return super().quantize((_build_hadamard(size, W.dtype) @ W.reshape(size, -1)).reshape(W.shape))

    def multiply(self, x: Array, bias: Array | None) -> Array:
        return super().multiply(rotate_blocks(x), bias)

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> Array:
        return rotate_blocks(super().__array__(dtype).T).T


@dispatch_to("sparkdl.ops.fast.hadamard")
def rotate_blocks(x: Array) -> Array:
    """Return x H for x (R, K), where the Hadamard rotation H is its own inverse.

    H mixes groups of gcd(K, 64) evenly spaced values.
    """
    size = int(np.gcd(x.shape[1], BLOCK))
    return np.asarray(_build_hadamard(size, x.dtype) @ x.reshape(len(x), size, x.shape[1] // size)).reshape(x.shape)


@functools.cache
def _build_hadamard(size: int, dtype: np.dtype[Any]) -> Array:
    signs: Array = np.ones((1, 1))
    while len(signs) < size:
        signs = np.kron(signs, [[1, 1], [1, -1]])
    return np.asarray(signs / np.sqrt(size), dtype)
