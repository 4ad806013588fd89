"""Allocation for kernels: arrays aligned to cache lines, and thread-local scratch buffers."""

from __future__ import annotations

import ctypes
import math
import threading
from collections.abc import Iterator

import numpy as np
from numpy.typing import DTypeLike

from sparkdl._base.limits import MIN_CHECKED_BYTES, check_memory
from sparkdl._base.typing import Array
from sparkdl.compiled.emitter import BYTES

MIN_ALIGNED_ELEMENTS = 8192  # for smaller arrays, aligning takes longer than it saves

_buffers = threading.local()


def allocate_aligned(shape: tuple[int, ...], dtype: DTypeLike) -> Array:
    """Return an uninitialized array that starts on a cache line, unless the array is small.

    NumPy aligns to 16 bytes only, so every 64-byte SIMD load or store would touch two cache lines.
    """
    size = math.prod(shape)
    if size < MIN_ALIGNED_ELEMENTS:
        return np.empty(shape, dtype)
    if (needed := size * np.dtype(dtype).itemsize) >= MIN_CHECKED_BYTES:
        remedy = "Lower training.batch_size, set training.microbatch_size, or lower the length of list or text columns."
        check_memory(needed, f"A layer's array of shape {shape}", remedy)
    memory = np.empty(size + BYTES, dtype)
    return np.ndarray(shape, dtype, memory, -ctypes.addressof(ctypes.c_char.from_buffer(memory.data)) % BYTES)


def reuse_or_allocate(array: Array, overwrite: bool) -> Array:
    """Return a contiguous output array like `array`: the array itself if it may be overwritten, or else a new one."""
    return array if overwrite and array.flags.carray else allocate_aligned(array.shape, array.dtype)


def get_scratch_buffer(name: str, shape: tuple[int, ...], dtype: DTypeLike) -> Array:
    """Return an uninitialized array that stays valid until this thread requests the same name again."""
    size = math.prod(shape) * np.dtype(dtype).itemsize
    buffer = getattr(_buffers, name, None)
    if buffer is None or buffer.size < size:
        buffer = allocate_aligned((size,), np.uint8)
        setattr(_buffers, name, buffer)
    return np.ndarray(shape, dtype, buffer)


def iter_batch_slices(x: Array, elements: int) -> Iterator[slice]:
    """Yield slices of the first axis of x that hold at most this many elements, but at least one row."""
    step = max(1, elements // max(1, x[:1].size))
    for start in range(0, len(x), step):
        yield slice(start, start + step)
