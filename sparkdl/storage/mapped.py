"""File-backed arrays, which the operating system can page out when memory is scarce."""

from __future__ import annotations

import math
import mmap
import os
import tempfile
from collections.abc import Sequence

import numpy as np
from numpy.typing import DTypeLike

from sparkdl._base.resources import available_memory
from sparkdl._base.security import get_security
from sparkdl._base.typing import Array

LARGE, SHARE = 1 << 28, 8  # arrays of at least LARGE bytes and over 1/SHARE of free memory are file-backed
PIECE = 1 << 22  # elements copied at a time


def allocate_spillable_zeros(shape: Sequence[int], dtype: DTypeLike) -> Array:
    """Return an array of zeros, backed by a temporary file if it is large relative to free memory."""
    nbytes = math.prod(shape) * np.dtype(dtype).itemsize
    if not _should_use_memory_mapped_file(nbytes):
        return np.zeros(shape, dtype)
    try:
        with tempfile.TemporaryFile(prefix="sparkdl-") as file:
            os.posix_fallocate(file.fileno(), 0, nbytes)  # otherwise a full disk causes SIGBUS on a later write
            memory = mmap.mmap(file.fileno(), nbytes)
    except OSError:
        return np.zeros(shape, dtype)
    return np.frombuffer(memory, dtype).reshape(shape)


def spill_to_file_if_large(array: Array) -> Array:
    """Return a file-backed copy of `array` if it is large relative to free memory, otherwise `array` itself."""
    if not _should_use_memory_mapped_file(array.nbytes):
        return array
    copy = allocate_spillable_zeros(array.shape, array.dtype)
    source, target = array.reshape(-1), copy.reshape(-1)
    for start in range(0, source.size, PIECE):
        chunk = source[start : start + PIECE]
        if chunk.any():  # leave all-zero pages untouched, such as those of a new optimizer state
            target[start : start + PIECE] = chunk
    return copy


def _should_use_memory_mapped_file(nbytes: int) -> bool:
    if nbytes < LARGE or get_security().encrypts_disks:  # a mapped file cannot be encrypted
        return False
    try:
        return SHARE * nbytes > available_memory()
    except OSError:  # free memory is unknown on this platform
        return False
