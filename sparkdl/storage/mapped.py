"""Large arrays in files of this machine: the system gives their memory to others while nobody reads or writes them."""

from __future__ import annotations

import math
import mmap
import os
import tempfile
from collections.abc import Sequence

import numpy as np
from numpy.typing import DTypeLike

from sparkdl._typing import Array
from sparkdl.free_memory import free_bytes

__all__ = ["mapped_zeros", "moved"]

LARGE, SHARE = 1 << 28, 8  # an array of so many bytes goes to a file if it takes more than 1/SHARE of the free memory
PIECE = 1 << 22  # entries that are copied at a time


def mapped_zeros(shape: Sequence[int], dtype: DTypeLike) -> Array:
    """Returns zeros: in memory where there is enough of it, else in a file that ends with the array."""
    nbytes = math.prod(shape) * np.dtype(dtype).itemsize
    if not _is_large(nbytes):
        return np.zeros(shape, dtype)
    try:
        with tempfile.TemporaryFile(prefix="sparkdl-") as file:
            os.posix_fallocate(file.fileno(), 0, nbytes)  # else a full disk would end the process at some later write
            memory = mmap.mmap(file.fileno(), nbytes)
    except OSError:
        return np.zeros(shape, dtype)
    return np.frombuffer(memory, dtype).reshape(shape)


def moved(array: Array) -> Array:
    """Returns a copy in a file, or the array itself where there is enough memory."""
    if not _is_large(array.nbytes):
        return array
    found = mapped_zeros(array.shape, array.dtype)
    source, target = array.reshape(-1), found.reshape(-1)
    for at in range(0, source.size, PIECE):
        piece = source[at : at + PIECE]
        if piece.any():  # memory that nobody has written to stays untouched, as that of a new optimizer's slots
            target[at : at + PIECE] = piece
    return found


def _is_large(nbytes: int) -> bool:
    if nbytes < LARGE:
        return False
    try:
        return SHARE * nbytes > free_bytes()
    except OSError:  # a system that does not tell
        return False
