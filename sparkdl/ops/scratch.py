"""Thread-local scratch buffers that kernels reuse between calls."""

from __future__ import annotations

import math
import threading
from typing import Any

import numpy as np
from numpy.typing import DTypeLike

__all__ = ["get_scratch_buffer"]

_buffers = threading.local()


def get_scratch_buffer(name: str, shape: tuple[int, ...], dtype: DTypeLike) -> np.ndarray[Any, np.dtype[Any]]:
    """Return an uninitialized array that stays valid until this thread requests the same name again."""
    size = math.prod(shape) * np.dtype(dtype).itemsize
    buffer = getattr(_buffers, name, None)
    if buffer is None or buffer.size < size:
        buffer = np.empty(size, np.uint8)
        setattr(_buffers, name, buffer)
    array: np.ndarray[Any, np.dtype[Any]] = buffer[:size].view(dtype).reshape(shape)
    return array
