"""Parameters whose values share one test."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Iterable
from typing import Any

__all__ = ["within"]


def within(name: str, values: Iterable[Any]) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Runs a test for each value in turn. Like `pytest.mark.parametrize`, but as one test.

    For thousands of cases that take less time than pytest's own work for a test. The traceback of a failure shows the
    value among the arguments. The test must not skip: that would leave out the values that follow.
    """
    cases = tuple(values)

    def folded(test: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(test)
        def run(**given: Any) -> None:
            for value in cases:
                test(**given, **{name: value})

        signature = inspect.signature(test)
        left = [parameter for parameter in signature.parameters.values() if parameter.name != name]
        run.__signature__ = signature.replace(parameters=left)  # type: ignore[attr-defined]
        return run

    return folded
