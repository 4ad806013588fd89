"""Tuning glibc's allocator to reuse memory between training steps.

Every step allocates the same large arrays. By default glibc returns much of the freed memory to the operating system,
and the resulting page faults take 10 to 20 % of the step time of a small convolutional network.
"""

from __future__ import annotations

import ctypes
import functools
from typing import Any

M_TRIM_THRESHOLD, M_MMAP_THRESHOLD = -1, -3  # from glibc's malloc.h
LARGEST_IN_HEAP = 32 << 20  # glibc's maximum; larger arrays are mapped separately and unmapped when freed
# trim thresholds in bytes, during and outside training
TRAINING_TRIM_BYTES = (1 << 31) - 1
USUAL = 64 << 20


def retain_freed_memory(max_bytes: int = TRAINING_TRIM_BYTES) -> None:
    """Make the allocator retain up to `max_bytes` bytes of freed memory. This has no effect without glibc."""
    if (libc := _load_glibc()) is not None:
        libc.mallopt(M_MMAP_THRESHOLD, LARGEST_IN_HEAP)
        libc.mallopt(M_TRIM_THRESHOLD, max_bytes)


def release_freed_memory() -> None:
    """Return freed memory to the operating system, and lower the amount that glibc retains from now on."""
    if (libc := _load_glibc()) is not None:
        libc.mallopt(M_TRIM_THRESHOLD, USUAL)
        libc.malloc_trim(0)


@functools.cache
def _load_glibc() -> Any:
    try:
        libc = ctypes.CDLL(None)
        libc.gnu_get_libc_version  # noqa: B018
    except OSError, AttributeError, TypeError:
        return None
    return libc
