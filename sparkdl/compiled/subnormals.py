"""Flushing subnormal numbers to zero, a mode of the processor that each thread sets for itself.

Intel processors take over 100 cycles for a product with a subnormal operand or result. Gradients that vanish over
many time steps consist of such numbers.
"""

from __future__ import annotations

import ctypes
import functools
import platform
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np

# The bits of x86's MXCSR register that flush results (FTZ) and operands (DAZ).
FLUSH_BITS = 0x8040
# glibc's femode_t: the x87 control word, then MXCSR.
_Mode = ctypes.c_uint32 * 2


@functools.cache
def _load_mode_functions() -> tuple[Any, Any] | None:
    """Return the C library's getter and setter of the floating-point mode, or None if this platform lacks them."""
    if sys.platform != "linux" or platform.machine() != "x86_64":
        return None
    # Unlike CDLL, PyDLL keeps the GIL, so a call never waits for another thread.
    library = ctypes.PyDLL(None)
    if not hasattr(library, "fegetmode"):
        return None
    # NumPy computes these limits on first use, and warns if the smallest subnormal number is then 0.
    for dtype in (np.float16, np.float32, np.float64):
        np.finfo(dtype)
    return library.fegetmode, library.fesetmode


def start_flushing() -> Any:
    """Flush subnormal numbers in this thread. Return the mode to pass to `restore_mode`, or None if nothing changed."""
    if (functions := _load_mode_functions()) is None:
        return None
    get_mode, set_mode = functions
    before = _Mode()
    get_mode(before)
    if before[1] & FLUSH_BITS == FLUSH_BITS:
        return None
    set_mode(_Mode(before[0], before[1] | FLUSH_BITS))
    return before


def restore_mode(mode: Any) -> None:
    """Undo the call of `start_flushing` that returned `mode`."""
    if mode is not None and (functions := _load_mode_functions()) is not None:
        functions[1](mode)


def is_flushing() -> bool:
    """Return whether this thread flushes subnormal numbers."""
    return sys.float_info.min / 2 == 0


@contextmanager
def flush_subnormals() -> Iterator[None]:
    """Flush subnormal numbers in this thread, inside a `with` block or a decorated function."""
    before = start_flushing()
    try:
        yield
    finally:
        restore_mode(before)
