"""Compile kernels with numba on first use, and cache the machine code on each host."""

from sparkdl.compiled.dispatch import dispatch_to, use_compiled_kernels
from sparkdl.compiled.kernels import Index1, Index2, Real1, Real2, inline, kernel, subroutine, supports_dtypes
from sparkdl.compiled.status import KernelStatus, kernel_status

__all__ = [
    "Index1",
    "Index2",
    "KernelStatus",
    "Real1",
    "Real2",
    "dispatch_to",
    "inline",
    "kernel",
    "kernel_status",
    "subroutine",
    "supports_dtypes",
    "use_compiled_kernels",
]
