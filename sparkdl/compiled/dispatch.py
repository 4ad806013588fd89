"""Dispatch between the NumPy implementation of an operation and its numba kernel.

numba kernels are used whenever numba can be imported, unless SPARKDL_COMPILED=0. The two implementations agree only up
to rounding, so the choice never depends on the cache: a missing kernel is compiled before its first call, and a first
run gives the same result as every later run. Only a whole job that its size shows to be too small to repay compiling
uses NumPy, unless SPARKDL_COMPILED=1.

If numba fails on a kernel, the process uses NumPy from that call on. The call is repeated, so a compiled function must
not modify its arguments before its last kernel is loaded.
"""

from __future__ import annotations

import functools
import importlib
import logging
import os
import threading
from collections.abc import Callable, Generator, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from types import ModuleType

import numpy as np
from numpy.typing import DTypeLike

from sparkdl._base.logs import inform
from sparkdl.compiled.fingerprint import hash_all_kernels, hash_compile_target
from sparkdl.compiled.jit import KernelError
from sparkdl.errors import InvalidValueError

log = logging.getLogger(__name__)
_override: bool | None = None  # set by `use_compiled_kernels`
_numpy_threads: set[int] = set()  # set by `use_numpy_in_thread`
_failures: list[KernelError] = []  # set by `abandon_kernels`


def are_kernels_enabled(dtype: DTypeLike = "float32") -> bool:
    """Check whether this process uses compiled kernels.

    Args:
        dtype: The dtype of the arrays. Kernels exist for float32 and float64.

    Returns:
        True if operations on this dtype use numba kernels, False if they use NumPy.

    Raises:
        ValueError: If the environment variable SPARKDL_COMPILED has an invalid value.
    """
    return np.dtype(dtype).char in "fd" and _are_kernels_active()


def describe_kernel_backend(dtype: DTypeLike = "float32") -> str:
    """Identify the kernel implementation, so that a resumed run can detect a change.

    Args:
        dtype: The dtype of the model's parameters.

    Returns:
        "NumPy", or "compiled" followed by a hash of the kernels' source code.
    """
    return f"compiled {hash_all_kernels()}" if are_kernels_enabled(dtype) else "NumPy"


@contextmanager
def use_compiled_kernels(on: bool) -> Iterator[None]:
    """Turn compiled kernels on or off inside a `with` block, for all threads of this process.

    Args:
        on: True to use numba kernels, False to use NumPy. With True, a kernel that does not compile raises an error.

    Raises:
        ModuleNotFoundError: If `on` is True and numba is not installed.

    Example:
        >>> with use_compiled_kernels(False):
        ...     are_kernels_enabled()
        False
    """
    global _override
    if on:
        importlib.import_module("numba")
    previous, _override = _override, on
    try:
        yield
    finally:
        _override = previous


@contextmanager
def use_numpy_in_thread() -> Iterator[None]:
    """Use NumPy in the calling thread inside a `with` block, for work that is too small to pay for compiling."""
    added = {threading.get_ident()} - _numpy_threads  # blocks may be nested
    _numpy_threads.update(added)
    try:
        yield
    finally:
        _numpy_threads.difference_update(added)


def use_numpy_if(is_small: bool) -> AbstractContextManager[None]:
    """Return a context in which this thread uses NumPy if `is_small`, unless the user has forced compiled kernels."""
    return use_numpy_in_thread() if is_small and is_left_to_size() else nullcontext()


def is_left_to_size() -> bool:
    """Return whether a job's size decides if it uses compiled kernels, as they are forced neither on nor off."""
    return are_kernels_requested() and not _override and os.environ.get("SPARKDL_COMPILED") != "1"


def iterate_with_numpy[R](items: Iterator[R]) -> Generator[R]:
    """Yield the items of an iterator, computing each with NumPy instead of compiled kernels.

    Unlike a `with` block in a generator, this does not affect the caller's code between items.
    """
    while (item := _call_with_numpy(next, items, None)) is not None:
        yield item


def inherit_kernels[**P, R](function: Callable[P, R]) -> Callable[P, R]:
    """Wrap a function that another thread or process runs, so that it uses NumPy if the calling thread does."""
    return functools.partial(_call_with_numpy, function) if is_small_job() else function


def _call_with_numpy[**P, R](function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
    with use_numpy_if(True):
        return function(*args, **kwargs)


@contextmanager
def pause_compiler() -> Iterator[None]:
    """Import numba if kernels are used, and keep other threads from compiling or loading a kernel within the block."""
    if not are_kernels_enabled():
        yield
        return
    from numba.core.compiler_lock import global_compiler_lock

    with global_compiler_lock:
        yield


def dispatch_to[**P, R](module: str) -> Callable[[Callable[P, R]], Callable[P, R]]:
    """Decorate a NumPy function so that its compiled version runs when compiled kernels are enabled.

    Args:
        module: The module that defines the compiled version, with the same name and arguments. That version returns
            NotImplemented for inputs that it does not support, and the NumPy function runs instead.

    Returns:
        The decorator.
    """

    def decorate(fallback: Callable[P, R]) -> Callable[P, R]:
        get_compiled = functools.cache(lambda: getattr(import_kernels(module), fallback.__name__))

        @functools.wraps(fallback)
        def call(*args: P.args, **kwargs: P.kwargs) -> R:
            if _numpy_threads and threading.get_ident() in _numpy_threads:
                return fallback(*args, **kwargs)
            # This runs very often, so `_are_kernels_active` is inlined.
            if (_are_kernels_usable() and not _failures) if _override is None else _override:
                try:
                    result: R = get_compiled()(*args, **kwargs)
                    if result is not NotImplemented:
                        return result
                except KernelError as error:
                    abandon_kernels(error)
            return fallback(*args, **kwargs)

        return call

    return decorate


def import_kernels(module: str) -> ModuleType:
    """Import a module of kernels. Raise `KernelError` if it is sparkdl's, and numba cannot define them."""
    try:
        return importlib.import_module(module)
    except Exception as error:
        if not module.startswith("sparkdl."):
            raise
        raise KernelError.from_cause(f"the kernels of {module}", error) from error


def abandon_kernels(error: KernelError) -> None:
    """Switch this process to NumPy with one warning. Inside `use_compiled_kernels(True)`, raise `error` instead."""
    if _override:
        raise error
    _failures.append(error)
    if _failures[0] is error:
        _warn_of_fallback(str(error))


def are_kernels_requested() -> bool:
    """Return False if the user turned compiled kernels off, with `use_compiled_kernels` or SPARKDL_COMPILED=0."""
    if _override is not None:
        return _override
    setting = os.environ.get("SPARKDL_COMPILED") or "auto"
    if setting not in ("auto", "0", "1"):
        raise InvalidValueError(
            f"SPARKDL_COMPILED must be auto (by the job's size), 1 (compiled kernels) or 0 (NumPy); got {setting!r}."
        )
    return setting != "0"


def is_small_job() -> bool:
    """Return whether the calling thread uses NumPy because its work is small."""
    return threading.get_ident() in _numpy_threads


def diagnose_numba() -> str:
    """Explain why numba is unusable in this process and how to fix it. Return "" if numba is usable."""
    return str(_failures[0]) if _failures else _diagnose_import()


@functools.cache
def _diagnose_import() -> str:
    try:
        import numba
    except Exception as error:  # a mismatched NumPy or LLVM raises more than ImportError
        if isinstance(error, ModuleNotFoundError) and error.name == "numba":
            return "numba is not installed. Run `pip install numba` in the Python environment of every host."
        return f"numba failed to import ({error}). Run `pip install --upgrade numba`."
    if getattr(numba.config, "DISABLE_JIT", False):
        return "NUMBA_DISABLE_JIT is set. Remove it from the environment."
    try:
        hash_compile_target()  # uses numba's internals, as the choice of algorithms does outside any kernel
    except Exception as error:
        return str(KernelError.from_cause("its description of the CPU", error))
    return ""


def _are_kernels_active() -> bool:
    if is_small_job():
        return False
    return (_are_kernels_usable() and not _failures) if _override is None else _override


@functools.cache
def _are_kernels_usable() -> bool:
    if not are_kernels_requested():
        return False
    if problem := diagnose_numba():
        _warn_of_fallback(problem)
    return not problem


def _warn_of_fallback(problem: str) -> None:
    inform(log, "Using the slower NumPy kernels: %s Set SPARKDL_COMPILED=0 to silence this warning.", problem)
