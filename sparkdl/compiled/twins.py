"""How a kernel written in NumPy gives way to one of the same name that numba has compiled.

What is marked with `twin` runs as it stands unless twins are in use. The environment variable SPARKDL_COMPILED says
when they are: "auto", the default, for the dtypes whose machine code is ready (see `sparkdl.compiled.store`), so that
nothing is ever compiled in the midst of a run; "1" wherever there is numba (the extra `fast`), compiling what is
missing; "0" never. A process decides once. The tests hold both equal, to rounding.
"""

from __future__ import annotations

import functools
import importlib
import logging
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from typing import Any, ParamSpec, TypeVar, cast

import numpy as np

from sparkdl.compiled import store
from sparkdl.errors import InvalidValueError

__all__ = ["compiling", "enabled", "kernels_in_use", "served", "twin"]

P = ParamSpec("P")
R = TypeVar("R")

log = logging.getLogger(__name__)
_wanted: str | None = None  # what is served inside `compiling`


def served() -> str:
    """The dtypes that compiled twins are in use for, as NumPy's characters: "fd" for float32 and float64."""
    return _decided() if _wanted is None else _wanted


def enabled(dtype: Any = "float32") -> bool:
    """Whether compiled twins are in use for arrays of this dtype."""
    return np.dtype(dtype).char in served()


def kernels_in_use(dtype: Any = "float32") -> str:
    """Which kernels compute in this process: those of NumPy, or compiled ones, by a digest of their sources."""
    return f"compiled {store.kernels_digest()}" if enabled(dtype) else "NumPy"


@contextmanager
def compiling(on: bool) -> Iterator[None]:
    """Inside, in all threads, twins are in use or not. Raises ModuleNotFoundError where there is no numba to use."""
    global _wanted
    if on:
        importlib.import_module("numba")
    before, _wanted = _wanted, "fd" if on else ""
    try:
        yield
    finally:
        _wanted = before


def twin(module: str) -> Callable[[Callable[P, R]], Callable[P, R]]:
    """Marks a function that has a compiled twin, of its name and with its arguments, in `module`.

    A twin that does not take what it is given returns NotImplemented, and the function itself runs.
    """

    def decorate(plain: Callable[P, R]) -> Callable[P, R]:
        @functools.wraps(plain)
        def call(*args: P.args, **kwargs: P.kwargs) -> R:
            if served():
                found = _find(module, plain.__name__)(*args, **kwargs)
                if found is not NotImplemented:
                    return cast(R, found)
            return plain(*args, **kwargs)

        return call

    return decorate


@functools.cache
def _decided() -> str:
    setting = os.environ.get("SPARKDL_COMPILED", "auto")
    if setting not in ("auto", "0", "1"):
        raise InvalidValueError(
            f"SPARKDL_COMPILED={setting}: it is auto (compiled kernels where they are ready), 1 or 0."
        )
    if setting == "0":
        return ""
    if find_spec("numba") is None:
        log.info("NumPy's kernels run; compiled ones need numba: pip install 'sparkdl-train[fast]'.")
        return ""
    if setting == "1" or store.ready():
        return "fd"
    if store.ready("float32"):
        return "f"
    log.info("NumPy's kernels run. `python -m sparkdl.compiled` makes the compiled ones ready, once a machine.")
    return ""


@functools.cache
def _find(module: str, name: str) -> Callable[..., Any]:
    found: Callable[..., Any] = getattr(importlib.import_module(module), name)
    return found
