"""Tests for the kernel decorators and the dispatch between NumPy and numba."""

from __future__ import annotations

import importlib
import inspect
import sys
import types
from typing import Any

import numpy as np
import pytest

from sparkdl import compiled
from sparkdl.compiled import dispatch, dispatch_to, kernel_status, supports_dtypes, use_compiled_kernels
from sparkdl.compiled.dispatch import are_kernels_enabled
from sparkdl.compiled.fingerprint import list_kernel_modules
from sparkdl.compiled.kernels import KERNELS, Kernel


def test_dispatch_falls_back_when_disabled_or_unsupported(monkeypatch: pytest.MonkeyPatch) -> None:
    module = types.SimpleNamespace(double=lambda x: "compiled" if isinstance(x, float) else NotImplemented)
    monkeypatch.setitem(sys.modules, "example_kernels", module)

    @dispatch_to("example_kernels")
    def double(x: object) -> str:
        """Example docstring."""
        return "plain"

    assert double.__doc__ == "Example docstring."
    with use_compiled_kernels(True):
        assert are_kernels_enabled()
        assert (double(1.0), double(1)) == ("compiled", "plain")
        with use_compiled_kernels(False):
            assert not are_kernels_enabled()
            assert double(1.0) == "plain"
            assert kernel_status() == ("numpy", "", "", 0, 0.0)
        assert double(1.0) == "compiled"


def test_kernels_require_one_floating_dtype() -> None:
    single, double = np.ones(2, np.float32), np.ones(2)
    assert supports_dtypes(single)
    assert supports_dtypes(double, double)
    assert not supports_dtypes(single, double)
    assert not supports_dtypes(np.ones(2, np.int32))
    assert not supports_dtypes(np.ones(2, np.float16))


def test_read_only_arrays_do_not_trigger_recompilation() -> None:
    @compiled.kernel
    def last(x: compiled.Real1) -> Any:
        return x[-1]

    kernel, x = KERNELS.pop(), np.arange(5.0)
    assert last(x) == 4
    x.flags.writeable = False
    assert last(x) == 4
    assert not x.flags.writeable
    assert kernel.numba_dispatcher.signatures == [kernel.signature("float64")] != [kernel.signature("float32")]


def test_all_kernel_arguments_are_annotated() -> None:
    for module in list_kernel_modules():
        importlib.import_module(module)
    assert len({k.function for k in KERNELS}) == len(KERNELS) >= 40
    for kernel in KERNELS:
        assert {len(kernel.signature(dtype)) for dtype in kernel.dtypes} == {kernel.function.__code__.co_argcount}


def test_inline_functions_have_unique_symbol_names() -> None:
    """Equal names could collide when one process loads kernels that different processes compiled."""
    values = [value for module in list_kernel_modules() for value in vars(importlib.import_module(module)).values()]
    functions = {value for value in values if inspect.isfunction(value)}
    assert len({(f.__module__, f.__qualname__) for f in functions}) == len(functions) > 10


def test_invalid_environment_setting_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SPARKDL_COMPILED", "yes")
    with pytest.raises(ValueError, match=r"SPARKDL_COMPILED must be auto .* got 'yes'"):
        dispatch.are_kernels_requested()


def test_racing_first_calls_share_one_dispatcher() -> None:
    """From Python 3.12, two threads can both run the body of a cached property."""
    shared = Kernel(lambda x: x, exact=False, dtypes=("float32",))
    assert Kernel.numba_dispatcher.func(shared) is Kernel.numba_dispatcher.func(shared) is shared.numba_dispatcher
