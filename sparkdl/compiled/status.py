"""The record of which kernel implementation a process uses, as workers report it to the driver."""

from __future__ import annotations

import functools
from typing import NamedTuple

from sparkdl.compiled.dispatch import are_kernels_enabled, are_kernels_requested, diagnose_numba, is_small_job
from sparkdl.compiled.fingerprint import cpu_features, cpu_name
from sparkdl.compiled.jit import COMPILE_SECONDS
from sparkdl.compiled.precision import has_bfloat16_instruction

BFLOAT16_SUFFIX = "+bf16"
AMX_SUFFIX = "+amx"


class KernelStatus(NamedTuple):
    """The kernel implementation of one process. The counters cover the lifetime of the process.

    Attributes:
        path: "compiled" or "numpy".
        cpu: The CPU type that kernels are compiled for, such as "znver3". "+bf16" follows if it has bfloat16
            instructions, and "+amx+bf16" if it also has matrix units. Empty on the NumPy path.
        problem: Why compiled kernels are unavailable, and the fix. Empty if they are in use or were turned off.
        loaded: Number of compiled kernels loaded so far. A kernel is loaded on its first call.
        compile_s: Seconds spent compiling kernels or waiting for another process to compile them.
    """

    path: str
    cpu: str = ""
    problem: str = ""
    loaded: int = 0
    compile_s: float = 0.0

    @property
    def has_bfloat16(self) -> bool:
        """Whether the CPU multiplies bfloat16 values, which the kernels otherwise emulate."""
        return self.cpu.endswith(BFLOAT16_SUFFIX)

    def __str__(self) -> str:
        return f"compiled ({self.cpu})" if self.path == "compiled" else "NumPy"


def kernel_status() -> KernelStatus:
    """Report whether this process uses compiled kernels or NumPy, and why.

    Returns:
        The current status. Calling this function does not compile anything.

    Example:
        >>> from sparkdl.compiled import use_compiled_kernels
        >>> with use_compiled_kernels(False):
        ...     kernel_status().path
        'numpy'
    """
    if not are_kernels_enabled():
        return KernelStatus("numpy", problem=diagnose_numba() if are_kernels_requested() and not is_small_job() else "")
    return _describe_compiled_kernels(len(COMPILE_SECONDS))


@functools.lru_cache(maxsize=1)
def _describe_compiled_kernels(loaded: int) -> KernelStatus:
    """Workers report their status in every step, but it changes only when another kernel is loaded."""
    cpu = cpu_name() + AMX_SUFFIX * ("amx-bf16" in cpu_features()) + BFLOAT16_SUFFIX * has_bfloat16_instruction()
    return KernelStatus("compiled", cpu, loaded=loaded, compile_s=sum(list(COMPILE_SECONDS.values()), 0.0))
