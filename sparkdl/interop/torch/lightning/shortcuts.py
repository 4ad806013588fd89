"""Skipping the parts of a training step that cannot be exported and do not affect its loss.

Such parts are assertions on the values of tensors, and the statements after the loss, which usually compute metrics.
"""

from __future__ import annotations

import linecache
import sys
import traceback
from collections import Counter
from itertools import takewhile
from numbers import Real
from typing import Any, NamedTuple

import torch
from torch.utils._pytree import tree_flatten, tree_unflatten

from sparkdl.interop.torch.calling import find_leaves, list_tensors
from sparkdl.interop.torch.lightning.predicting import call_step

LIBRARIES = ("torch", "sparkdl")


class Place(NamedTuple):
    """Identifies an operation in a training step by its source line, its function, and its repetition on that line."""

    file: str
    line: int
    function: str
    repetition: int = 0


Slot = tuple[Place, int]  # an operation, and the position of a number among its flattened arguments


class Trace(NamedTuple):
    """The tensor operations that compute a loss, their numeric arguments, and the ids of the trained parameters."""

    operations: tuple[Any, ...]
    numbers: dict[Slot, float]
    parameters: frozenset[int]


class EndReached(BaseException):
    """Aborts a training step once the loss is computed. Its argument is the loss.

    It derives from BaseException so that the step's own `except Exception` does not catch it.
    """


class Shortcuts(torch.overrides.TorchFunctionMode):  # type: ignore[misc]
    """A context manager that skips `assert` checks during `torch.export`, and can stop a step at its loss.

    It raises `EndReached` after the operation `end`.

    Args:
        assertions: The result of each assertion on real tensors. Runs outside an export add to this dict.
        end: The operation that returns the loss, or None to run the whole block.
        tensors: The tensors to pass in place of some numbers. Each is removed from this dict when it is used.

    Attributes:
        places: Maps the `id` of each result to the last operation that returned it.
    """

    def __init__(
        self, assertions: dict[Place, bool], end: Place | None = None, tensors: dict[Slot, Any] | None = None
    ) -> None:
        super().__init__()
        self._tensors = tensors or {}
        self._calls: list[tuple[Place, list[Any], Any]] = []
        self.places: dict[int, Place] = {}
        self._assertions = assertions
        self._end = end
        self._loss: Any = None
        self._counts: Counter[Place] = Counter()

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if self._loss is not None and not _is_in_submodule():
            raise EndReached(self._loss)
        place = self._locate(getattr(function, "__name__", ""))
        if torch.compiler.is_exporting() and place in self._assertions:
            return self._assertions[place]
        arguments, structure = tree_flatten((args, kwargs or {}))
        if self._tensors:
            args, kwargs = tree_unflatten(
                [self._tensors.pop((place, i), x) for i, x in enumerate(arguments)], structure
            )
        result = function(*args, **kwargs or {})
        self._calls.append((place, arguments, args[0] if place.function == "__setitem__" else result))
        if place.function == "__bool__" and linecache.getline(place.file, place.line).lstrip().startswith("assert "):
            self._assertions.setdefault(place, result)
        if place == self._end:
            self._loss = result
        self.places[id(result)] = place
        return result

    def trace(self, loss: Any) -> Trace:
        """Return the `Trace` of the recorded operations that `loss` depends on."""
        needed = {id(loss): loss}
        operations = []
        numbers: dict[Slot, float] = {}
        for place, arguments, result in reversed(self._calls):
            if any(id(y) in needed for y in list_tensors(result)):
                needed |= {id(x): x for x in arguments if isinstance(x, torch.Tensor)}
                numbers |= {(place, i): x for i, x in enumerate(arguments) if _is_number(x)}
                options = [x for x in arguments if isinstance(x, bool | str | slice)]
                operations.append((place, len(arguments), repr(options)))
        parameters = frozenset(key for key in find_leaves([loss]) if isinstance(needed.get(key), torch.nn.Parameter))
        return Trace(tuple(operations), numbers, parameters)

    def _locate(self, function: str) -> Place:
        frame = sys._getframe()
        while frame.f_back and frame.f_globals.get("__name__", "").partition(".")[0] in LIBRARIES:
            frame = frame.f_back
        place = Place(frame.f_code.co_filename, frame.f_lineno, function)
        self._counts[place] += 1
        return place._replace(repetition=self._counts[place])


def _is_number(value: Any) -> bool:
    return not isinstance(value, bool) and isinstance(value, Real) and value == value


def _is_in_submodule() -> bool:
    """Return whether the current code runs inside a submodule's call, which `torch.export` must not leave early."""
    codes = (frame.f_code for frame, _ in traceback.walk_stack(sys._getframe()))
    return torch.nn.Module._call_impl.__code__ in takewhile(lambda code: code is not call_step.__code__, codes)
