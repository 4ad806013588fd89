"""Compile the most common kernels in another process, while Spark starts or reads the data.

The network is not known until the data is read, so the process compiles only what nearly every fit needs. It fills the
host's cache and exits. A job that needs one of those kernels sooner waits for the kernel's lock, as for any other
process.
"""

from __future__ import annotations

import fcntl
import functools
import importlib
import os
import subprocess
import sys
import tempfile
import threading
from contextlib import suppress
from pathlib import Path

import numpy as np

from sparkdl.compiled.cache import ENVIRONMENT_FOLDER, _list_cache_roots, find_writable_folder
from sparkdl.compiled.dispatch import are_kernels_enabled, are_kernels_requested
from sparkdl.compiled.kernels import get_entry_point

# The slowest to compile come first.
COMMON_KERNELS = (
    "sparkdl.ops.fast.matmul._multiply_batches",
    "sparkdl.ops.fast.softmax._compute_cross_entropy_and_grad",
    "sparkdl.optim.fast._run_adam_step",
    "sparkdl.optim.fast._divide_and_sum_squares",
    "sparkdl.ops.fast.softmax._apply_softmax_in_place",
    "sparkdl.ops.fast.norm._sum_columns",
    "sparkdl.ops.fast.activation._compute_relu",
)
NICENESS = 10
# Searches the caller's path, which may hold a --py-files zip. `python -m` would search the working directory first.
PROGRAM = f"import sys; sys.path[:] = sys.argv[1:]; import {__name__} as module; module.compile_common_kernels()"


@functools.cache
def compile_in_background() -> subprocess.Popen[bytes] | None:
    """Start the process unless the host has compiled kernels or such a process already. Never raise or import numba."""
    with suppress(OSError, ValueError):
        if not are_kernels_requested() or has_compiled_kernels():
            return None
        lock_path = Path(tempfile.gettempdir(), f"sparkdl-{os.getuid()}-compiling.lock")
        with os.fdopen(os.open(lock_path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600), "rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            process = subprocess.Popen(
                [sys.executable, "-c", PROGRAM, *(entry for entry in sys.path if isinstance(entry, str))],
                stdin=lock,  # the process holds the lock until it exits
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
            )
        threading.Thread(target=process.wait, name="sparkdl-compiling", daemon=True).start()
        return process
    return None


def has_compiled_kernels() -> bool:
    """Return whether any cache holds the first common kernel. Finding this CPU's own folder would import numba."""
    roots = Path(sys.prefix, ENVIRONMENT_FOLDER), *_list_cache_roots(prefer_package=True)
    return any(any(root.glob(f"kernels-*/{COMMON_KERNELS[0]}-*.kernel")) for root in roots)


def compile_common_kernels() -> None:
    """Compile the common kernels for float32 at a low priority, if numba works and the result can be cached."""
    os.nice(NICENESS)
    if are_kernels_enabled() and find_writable_folder() is not None:
        for path in COMMON_KERNELS:
            module, _, name = path.rpartition(".")
            get_entry_point(getattr(importlib.import_module(module), name), np.dtype(np.float32))
