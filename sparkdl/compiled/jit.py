"""Compile a function with numba on first use, once per host."""

from __future__ import annotations

import functools
import gc
import logging
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from sparkdl.compiled.cache import KernelCache, hold_compile_lock
from sparkdl.errors import TrainingError

log = logging.getLogger(__name__)

GC_THRESHOLD = 100_000  # new objects between two collections

# For each kernel and signature loaded by this process, the time it waited for compilation; 0 for a cache hit.
COMPILE_SECONDS: dict[tuple[str, tuple[Any, ...]], float] = {}


class KernelError(TrainingError):
    """numba could not import, compile or load one of sparkdl's kernels, so that kernel has not run."""

    @classmethod
    def from_cause(cls, subject: str, cause: Exception) -> KernelError:
        """Describe the failure of `subject`, such as a kernel or a module."""
        return cls(
            f"numba could not compile or load {subject} ({type(cause).__name__}). Upgrade sparkdl, or install another "
            "version of numba."
        )


def create_dispatcher(
    function: Callable[..., Any],
    cache: KernelCache | None,
    *,
    prepare: Callable[[tuple[Any, ...]], None] | None = None,
    **options: Any,
) -> Any:
    """Return `numba.njit(**options)(function)`, backed by the given on-disk cache.

    `prepare` is called with the argument types before machine code for them is loaded or compiled.
    """
    import numba

    options["no_cfunc_wrapper"] = True  # unused, and takes time to compile
    with _report_failure(cache):
        dispatcher: Any = numba.njit(**options)(function)
        # This hook scans sys.path, including Spark's jars, for numba plugins. The compiler does so itself if it runs.
        dispatcher._compilation_chain_init_hook = lambda: None
        load_or_compile = dispatcher.compile
    if cache is not None:
        dispatcher._cache = cache
        load_or_compile = functools.partial(_load_or_compile_with_lock, load_or_compile, cache)

    def prepare_and_compile(signature: tuple[Any, ...]) -> Any:
        with _report_failure(cache):
            if prepare is not None:
                prepare(signature)
            return load_or_compile(signature)

    dispatcher.compile = prepare_and_compile
    return dispatcher


@contextmanager
def _report_failure(cache: KernelCache | None) -> Iterator[None]:
    """Convert numba's errors to `KernelError`. A user's kernel, which has no cache, keeps the compiler's error."""
    try:
        yield
    except Exception as error:
        if cache is None or isinstance(error, KernelError):
            raise
        raise KernelError.from_cause(f"the kernel {cache.name}", error) from error


def _load_or_compile_with_lock(
    load_or_compile: Callable[[Any], Any], cache: KernelCache, signature: tuple[Any, ...]
) -> Any:
    """Load a kernel. On a cache miss one process compiles it, while the others wait and then load the result."""
    start, cached = time.perf_counter(), cache.read(signature) is not None
    if cached:
        entry_point = load_or_compile(signature)
    else:
        _log_first_compilation()
        with hold_compile_lock(cache.name), _collect_garbage_rarely():
            entry_point = load_or_compile(signature)
    COMPILE_SECONDS.setdefault((cache.name, signature), 0.0 if cached else time.perf_counter() - start)
    return entry_point


@contextmanager
def _collect_garbage_rarely() -> Iterator[None]:
    """Collect garbage less often within the block. Collections otherwise take a tenth of numba's compile time."""
    usual = gc.get_threshold()[0]
    is_raised = 0 < usual < GC_THRESHOLD  # otherwise an enclosing block or another thread restores it
    if is_raised:
        gc.set_threshold(GC_THRESHOLD)
    try:
        yield
    finally:
        if is_raised:
            gc.set_threshold(usual)


@functools.cache
def _log_first_compilation() -> None:
    log.info("Compiling the kernels that this model needs. Later runs on this host load them from the cache.")
