"""The precision of the operands of matrix products, which each thread chooses for itself."""

from __future__ import annotations

import threading
from typing import Literal

import numpy as np

from sparkdl._typing import Array
from sparkdl.compiled.fingerprint import cpu_features

Precision = Literal["float32", "bfloat16"]
PRECISIONS: tuple[Precision, ...] = ("float32", "bfloat16")


class _ThreadState(threading.local):
    is_bfloat16 = False


_state = _ThreadState()


class use_precision:
    """Set the precision of this thread's float32 matrix products inside a `with` block."""

    def __init__(self, precision: Precision) -> None:
        self._is_bfloat16 = precision == "bfloat16"

    def __enter__(self) -> None:
        self._before = _state.is_bfloat16
        _state.is_bfloat16 = self._is_bfloat16

    def __exit__(self, *_: object) -> None:
        _state.is_bfloat16 = self._before


def uses_bfloat16(dtype: np.dtype[np.generic]) -> bool:
    """Return whether this thread rounds matrix operands of this dtype to bfloat16."""
    return _state.is_bfloat16 and dtype == np.float32


def has_bfloat16_instruction() -> bool:
    """Return whether numba targets a CPU that multiplies bfloat16 vectors."""
    return "avx512bf16" in cpu_features()


def round_to_bfloat16(x: Array) -> Array:
    """Return the nearest bfloat16 values as float32, with ties to even. Other types are converted to float32 first."""
    x = np.asarray(x, np.float32)
    bits = np.atleast_1d(x).view(np.uint32)  # NumPy 1 would promote a scalar to int64
    upper = bits >> 16
    upper &= 1
    upper += bits
    upper += 0x7FFF
    upper &= 0xFFFF0000
    rounded: Array = upper.view(np.float32).reshape(x.shape)
    np.copyto(rounded, x, where=np.isnan(x))  # the carry can turn a NaN into 0 or infinity
    return rounded
