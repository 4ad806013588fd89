"""Working under `spark.executor.pyspark.memory`, which limits the address space of Spark's Python workers."""

from __future__ import annotations

import ctypes
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from sparkdl._base.resources import measure_process_headroom
from sparkdl._base.spark_settings import read_setting
from sparkdl.errors import TrainingError

SETTING = "spark.executor.pyspark.memory"
WORKER_VARIABLE = "PYSPARK_EXECUTOR_MEMORY_MB"  # Spark sets it in the workers that it limits
M_ARENA_MAX = -8  # from glibc's malloc.h
CACHE_SHARE = 1 / 16  # of the free address space, since there are several caches and the compiler may not be loaded yet
# How Python, the C library, the dynamic loader, NumPy, Arrow, OpenBLAS and C++ report a failed allocation.
ALLOCATION_ERROR = re.compile(
    r"MemoryError|Cannot allocate memory|failed to map segment|can't start new thread|Failed to launch worker thread|"
    r"Unable to allocate|alloc of size \d+ failed|Memory allocation|bad_alloc"
)
# Native libraries, such as OpenBLAS and LLVM, end the process instead.
CRASH = re.compile(r"Python worker exited unexpectedly|was lost: connection")

# glibc reserves 64 MB of address space for each thread's arena. This runs on import, before a task starts its threads.
if WORKER_VARIABLE in os.environ:
    with suppress(OSError, AttributeError):  # not glibc
        ctypes.CDLL(None).mallopt(M_ARENA_MAX, 1)


def limit_cache_bytes(nbytes: int) -> int:
    """Lower the size of an optional cache to what a limit on this process's address space can spare."""
    with suppress(OSError, KeyError):  # not Linux
        return min(nbytes, int(CACHE_SHARE * measure_process_headroom()))
    return nbytes


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether an exception reports a failed allocation or mapping."""
    return isinstance(error, MemoryError) or ALLOCATION_ERROR.search(str(error)) is not None


@contextmanager
def name_memory_limit(spark: Any) -> Iterator[None]:
    """Add the session's limit and the fix to a TrainingError of the `with` block that the limit may have caused."""
    try:
        yield
    except TrainingError as error:
        limit = ""
        if SETTING not in str(error) and (is_out_of_memory(error) or CRASH.search(str(error))):
            with suppress(Exception):  # the session may have ended
                limit = read_setting(spark, SETTING)
        if limit:
            advice = (
                f"{SETTING} = {limit} may be too low: it limits the address space of an executor's Python workers, "
                "whose libraries take about 800 MB each. Raise it to 2g per executor core, plus the memory "
                "of the model, or unset it and reserve the memory with spark.executor.memoryOverhead."
            )
            error.args = (f"{str(error).rstrip('.')}. {advice}",)
        raise
