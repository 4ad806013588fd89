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
    """Round float32 values to the nearest bfloat16 values, with ties to even. Subnormal results become 0."""
    bits = x.view(np.uint32)
    rounded = ((bits + 0x7FFF + (bits >> 16 & 1)) & 0xFFFF0000).view(np.float32)
    rounded[np.abs(rounded) < np.finfo(np.float32).tiny] = 0
    return np.where(np.isnan(x), x, rounded)
