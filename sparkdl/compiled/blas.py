"""Control the thread count of NumPy's BLAS. Compiled matrix multiplication replaces a single-threaded BLAS."""

from __future__ import annotations

import functools
import itertools
import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, ThreadPoolExecutor, wait
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any

import numpy as np

from sparkdl.compiled.subnormals import is_flushing, restore_mode, start_flushing


class _ThreadState(threading.local):
    alike = False
    helpers: tuple[Executor, int] | None = None


_thread_state = _ThreadState()


@contextmanager
def batch_invariant_matmul() -> Iterator[None]:
    """Make matrix multiplication batch-invariant in this thread, inside a `with` block.

    Each output row is then bitwise independent of the number of rows. A BLAS does not guarantee this, because it treats
    leftover rows differently, so the compiled kernel is used for all sizes. Has no effect without compiled kernels.
    """
    before, _thread_state.alike = is_batch_invariant(), True
    try:
        yield
    finally:
        _thread_state.alike = before


def is_batch_invariant() -> bool:
    """Return whether this thread has requested batch-invariant matrix multiplication."""
    return _thread_state.alike


@contextmanager
def share_products(pool: Executor, threads: int) -> Iterator[None]:
    """Divide this thread's large compiled matrix products among `threads` threads: itself and those of `pool`."""
    before, _thread_state.helpers = _thread_state.helpers, (pool, threads)
    try:
        yield
    finally:
        _thread_state.helpers = before


def get_product_helpers() -> tuple[Executor, int] | None:
    """Return the pool that shares this thread's matrix products and the thread count, or None if there is none."""
    return _thread_state.helpers


def get_blas_substitutes() -> tuple[Executor, int] | None:
    """Return a thread pool and its size for non-BLAS products such as int8, or None if the BLAS has one thread."""
    return None if is_blas_single_threaded() else _create_blas_substitutes(os.getpid())


@functools.cache
def _create_blas_substitutes(pid: int) -> tuple[Executor, int]:
    """Create one pool per process, because a forked child inherits a pool without its threads."""
    libraries = _find_blas_libraries().info()
    count = max((library["num_threads"] for library in libraries), default=os.cpu_count() or 1)
    return ThreadPoolExecutor(count, "sparkdl-products"), count


def run_in_parts[T](
    function: Callable[[int, int], T], size: int, multiple: int, helpers: tuple[Executor, int], threads: int
) -> list[T]:
    """Split range(size) at multiples of `multiple`, and return `function(start, stop)` of each part, run in parallel.

    `helpers` is a thread pool and its size. At most `threads` threads run, with the caller's flush-to-zero mode.
    """
    pool, most = helpers
    threads = min(threads, most)
    cuts = sorted({size // multiple * i // threads * multiple for i in range(threads)})
    flushes = is_flushing()

    def run_part(start: int, stop: int) -> T:
        mode = start_flushing() if flushes else None
        try:
            return function(start, stop)
        finally:
            restore_mode(mode)

    own, *others = itertools.pairwise([*cuts, size])
    futures = [pool.submit(run_part, *bounds) for bounds in others]
    try:
        first = function(*own)
    finally:
        wait(futures)
    return [first, *(future.result() for future in futures)]


@functools.cache
def is_blas_single_threaded() -> bool:
    """Return whether the BLAS uses one thread, as it does in a Spark task with one core."""
    counts = [library["num_threads"] for library in _find_blas_libraries().info()]
    return bool(counts) and max(counts) == 1


@functools.cache
def _find_blas_libraries() -> Any:
    """Return a controller of the loaded BLAS libraries, which include NumPy's. The search takes milliseconds."""
    from threadpoolctl import ThreadpoolController

    return ThreadpoolController().select(user_api="blas")


@functools.cache
def make_blas_single_threaded() -> None:
    """Limit the BLAS to one thread for the rest of this process."""
    _limit.__enter__()  # deliberately never exited


def single_threaded_blas() -> AbstractContextManager[None]:
    """Return a context that limits the BLAS to one thread, process-wide."""
    return _limit


def warm_up_blas() -> None:
    """Run one matrix multiplication, so that the OS maps the memory pages of OpenBLAS's internal work buffer.

    OpenBLAS prefetches past the data that it reads. Each prefetch into an untouched page walks the page tables, which
    makes narrow products up to three times slower. Concurrent threads each have their own buffer.
    """
    np.ones((64, 384), np.float32) @ np.ones((384, 768), np.float32)


class _SingleThreadLimit:
    """A reference-counted context manager that limits the BLAS to one thread."""

    def __init__(self) -> None:
        self._lock = threading.RLock()  # the garbage collector may end another user's limit at any time
        self._users = 0
        self._limits = ExitStack()

    def __enter__(self) -> None:
        with self._lock:
            if not self._users:
                # Until the context exits, threadpoolctl ignores the limits that other threads set.
                self._limits.enter_context(_find_blas_libraries().limit(limits=1))
                is_blas_single_threaded.cache_clear()
            self._users += 1

    def __exit__(self, *_: object) -> None:
        with self._lock:
            self._users -= 1
            if not self._users:
                self._limits.close()
                is_blas_single_threaded.cache_clear()


_limit = _SingleThreadLimit()
