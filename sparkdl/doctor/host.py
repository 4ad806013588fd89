"""Inspect the host and the Python environment of a Spark task.

Executors may lack sparkdl or its dependencies, so this module is pickled by value and imports them only inside checks.
"""

from __future__ import annotations

import importlib.metadata
import platform
import shutil
import socket
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from sparkdl._base.resources import available_memory, get_descriptor_limits, list_local_dirs

PACKAGES = ("numpy", "pyarrow", "pandas", "safetensors", "tqdm", "threadpoolctl")


def inspect_host(numbers: Iterable[int]) -> Iterator[dict[str, Any]]:
    """Yield one dict that describes this host, with the fields of `HostInfo`.

    A field that cannot be measured holds the tuple `(error message,)`.
    """
    list(numbers)  # Spark discards a Python worker that leaves input unread
    yield {
        "host": socket.gethostname(),
        "python": platform.python_version(),
        "executable": sys.executable,
        "packages": {name: _call_or_describe_error(lambda name=name: _get_package_version(name)) for name in PACKAGES},  # type: ignore[misc]
        "sparkdl": _call_or_describe_error(_get_sparkdl_version),
        "kernels": _call_or_describe_error(_get_numba_kernel_status),
        "bfloat16_speedup": _call_or_describe_error(_measure_bfloat16_speedup),
        "blas_threads": _call_or_describe_error(_count_blas_threads),
        "memory_bytes": _call_or_describe_error(available_memory),
        "scratch": _call_or_describe_error(_probe_scratch_folder),
        "max_open_files": get_descriptor_limits()[1],
    }


def _call_or_describe_error(probe: Callable[[], Any]) -> Any:
    """Return the result of `probe`, or `(error message,)` if it raises."""
    try:
        return probe()
    except Exception as e:
        return (f"{type(e).__name__}: {e}",)


def _get_package_version(name: str) -> str:
    """Import a package and return its version."""
    module = importlib.import_module(name)
    return str(getattr(module, "__version__", None) or importlib.metadata.version(name))


def _get_sparkdl_version() -> str:
    package = importlib.import_module("sparkdl")
    if "fit" not in dir(package):
        raise ImportError(
            f"{package.__file__} belongs to a different package that is also named sparkdl; "
            "uninstall it and install sparkdl-train from a clone or a git URL"
        )
    return str(package.__version__)


def _get_numba_kernel_status() -> str:
    """Return "ready" if the numba-compiled kernels work on this host, or else the reason why they do not."""
    status = importlib.import_module("sparkdl.compiled").kernel_status()
    return "ready" if status.path == "compiled" else str(status.problem or "disabled by SPARKDL_COMPILED=0")


def _measure_bfloat16_speedup() -> float:
    """Return how many times as fast as in float32 a matrix product is, or 0 if bfloat16 would be emulated."""
    if not importlib.import_module("sparkdl.compiled").kernel_status().has_bfloat16:
        return 0.0
    return float(importlib.import_module("sparkdl.ops.matmul").measure_bfloat16_speedup())


def _count_blas_threads() -> int:
    """Return the number of threads that NumPy's BLAS library uses."""
    importlib.import_module("numpy")
    libraries = importlib.import_module("threadpoolctl").threadpool_info()
    return max((library["num_threads"] for library in libraries if library["user_api"] == "blas"), default=1)


def _probe_scratch_folder() -> tuple[str, int]:
    """Check that Spark's local scratch folders are writable, and return the path and free bytes of the fullest."""
    free = {}
    for folder in list_local_dirs():
        with tempfile.TemporaryFile(dir=folder) as file:
            file.write(b"sparkdl")
        free[folder] = shutil.disk_usage(folder).free
    return min(free.items(), key=lambda item: item[1])
