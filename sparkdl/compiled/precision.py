"""The precision of the operands of matrix products, which each thread chooses for itself."""

from __future__ import annotations

import ctypes
import functools
import logging
import os
import sys
import threading
from typing import Literal

import numpy as np

from sparkdl._base.logs import inform
from sparkdl._base.typing import Array
from sparkdl.compiled.dispatch import abandon_kernels, are_kernels_enabled, import_kernels
from sparkdl.compiled.fingerprint import cpu_features
from sparkdl.compiled.jit import KernelError
from sparkdl.compiled.subnormals import restore_mode, start_flushing
from sparkdl.errors import InvalidValueError

log = logging.getLogger(__name__)

Precision = Literal["float32", "bfloat16", "auto"]
PRECISIONS: tuple[Precision, ...] = ("float32", "bfloat16")
AmxMode = Literal["native", "emulated", "off"]

AMX_FEATURES = frozenset({"amx-bf16", "amx-tile", "avx512bf16", "avx512bw", "avx512f"})
# The system call arch_prctl(ARCH_REQ_XCOMP_PERM, XFEATURE_XTILEDATA) of Linux 5.16 and later.
REQUEST_TILES = (158, 0x1023, 18)


class _ThreadState(threading.local):
    is_bfloat16 = False


_state = _ThreadState()
_amx_setting = os.environ.get("SPARKDL_AMX") or "auto"


class use_precision:
    """Set the precision of this thread's float32 matrix products inside a `with` block.

    "auto" means bfloat16 if this process has AMX. With `flushes`, all subnormal numbers count as 0 too.
    """

    def __init__(self, precision: Precision, *, flushes: bool = False) -> None:
        self._is_bfloat16 = precision == "bfloat16" or (precision == "auto" and get_amx_mode() != "off")
        self._flushes = flushes

    def __enter__(self) -> None:
        self._before = _state.is_bfloat16
        _state.is_bfloat16 = self._is_bfloat16
        self._mode = start_flushing() if self._flushes else None

    def __exit__(self, *_: object) -> None:
        restore_mode(self._mode)
        _state.is_bfloat16 = self._before


def get_amx_mode() -> AmxMode:
    """Return how this process runs AMX instructions. Raise ValueError if SPARKDL_AMX has an invalid value."""
    if _amx_setting not in ("auto", "1", "0", "emulate"):
        raise InvalidValueError(
            f"SPARKDL_AMX must be auto or 1 (use the matrix units if possible), 0 or emulate; got {_amx_setting!r}."
        )
    if _amx_setting == "0" or not are_kernels_enabled():
        return "off"
    if _amx_setting == "emulate":
        return "emulated"
    return "native" if _request_tiles() and _verify_tiles() else "off"


@functools.cache
def _request_tiles() -> bool:
    """Ask Linux for the tile registers, for all threads and forked children. Without them, AMX ends the process."""
    if sys.platform != "linux" or not cpu_features() >= AMX_FEATURES:
        return False
    return bool(ctypes.CDLL(None).syscall(*map(ctypes.c_long, REQUEST_TILES)) == 0)


@functools.cache
def _verify_tiles() -> bool:
    """Return whether a test product on the AMX tiles is bitwise identical to its emulation. Warn otherwise."""
    try:
        is_exact: bool = import_kernels("sparkdl.ops.fast.matmul").matches_amx_emulation()
    except KernelError as error:
        abandon_kernels(error)
        return False
    if not is_exact:
        inform(log, "AMX gave wrong products on this host, so it is not used. Set SPARKDL_AMX=0 to skip this check.")
    return is_exact


def uses_amx(dtype: np.dtype[np.generic]) -> bool:
    """Return whether this thread multiplies matrices of this dtype on AMX tiles."""
    return uses_bfloat16(dtype) and get_amx_mode() != "off"


def uses_bfloat16(dtype: np.dtype[np.generic]) -> bool:
    """Return whether this thread rounds matrix operands of this dtype to bfloat16."""
    return _state.is_bfloat16 and dtype == np.float32


def has_bfloat16_instruction() -> bool:
    """Return whether numba targets a CPU that multiplies bfloat16 vectors."""
    return "avx512bf16" in cpu_features()


def round_to_bfloat16(x: Array) -> Array:
    """Return the nearest bfloat16 values as float32, with ties to even. Other types are converted to float32 first."""
    x = np.asarray(x, np.float32)
    bits = np.atleast_1d(x).view(np.uint32)  # arithmetic on scalars warns of overflow
    upper = bits >> 16
    upper &= 1
    upper += bits
    upper += 0x7FFF
    upper &= 0xFFFF0000
    rounded: Array = upper.view(np.float32).reshape(x.shape)
    np.copyto(rounded, x, where=np.isnan(x))  # the carry can turn a NaN into 0 or infinity
    return rounded
