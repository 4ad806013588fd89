"""Run many parameter values within a single test."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Iterable
from typing import Any

__all__ = ["within"]


def within(name: str, values: Iterable[Any]) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Run a test for each value, like `pytest.mark.parametrize` but as one test item.

    Use it for thousands of cases that are cheaper than pytest's per-test overhead. A failure prints its value.
    The test must be a function, not a method, and must not skip, because that would omit the remaining values.
    """
    cases = tuple(values)

    def folded(test: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(test)
        def run(**given: Any) -> None:
            for value in cases:
                try:
                    test(**given, **{name: value})
                except BaseException:  # includes pytest's own failures
                    print(f"failed with {name} = {value!r}")
                    raise

        signature = inspect.signature(test)
        left = [parameter for parameter in signature.parameters.values() if parameter.name != name]
        run.__signature__ = signature.replace(parameters=left)  # type: ignore[attr-defined]
        return run

    return folded
