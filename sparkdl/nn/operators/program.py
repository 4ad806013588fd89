"""The stored form of an `OperatorGraph`, and the interpreter of its steps."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import KW_ONLY, dataclass, field
from operator import itemgetter
from typing import Any

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.operators import (  # noqa: F401 - they register the operators
    elementwise,
    indexing,
    linear,
    losses,
    normalization,
    pooling,
    recurrent,
    reductions,
    shapes,
)
from sparkdl.nn.operators.creation import decode_array
from sparkdl.nn.operators.registry import OPERATORS, Run

REFERENCE = "%"  # starts a string that names an earlier value
NONFINITE = ("inf", "-inf", "nan")  # JSON has no such numbers, so they are strings
DOUBLE = "double"  # the type of a value that the source model keeps in float64, unlike its parameters


@dataclass(frozen=True)
class Argument:
    """An input or an output of a graph.

    Args:
        name: Name of the value.
        shape: Shape of one sample.
        dtype: "float" for the precision of the parameters, "double", or the name of an integer or boolean type.
        varying_axis: The axis of `shape` whose length differs among batches, if any. `shape` holds a typical length.
        length_of: Name of the first input that has the same length as this argument.
        padding: The value that fills up the shorter rows of an input.
        min_length: The least length to which an input is padded.
        max_length: The greatest length of an input, if it has a limit.
    """

    name: str
    shape: Shape
    dtype: str = "float"
    _: KW_ONLY
    varying_axis: int | None = None
    length_of: str = ""
    padding: float = 0.0
    min_length: int = 1
    max_length: int | None = None


@dataclass(frozen=True)
class Variable:
    """A named array of a graph.

    Args:
        name: The name in the source model, and in the parameter vector.
        shape: Shape of the array.
        role: "parameter" is trained, "buffer" is updated by the forward pass, and "constant" never changes.
        dtype: The NumPy type in the source model.
        keys: The array's names in the source model's state: none, one, or several if it is tied.
        data: The compressed elements of a constant that the parameter vector cannot hold exactly, such as integers.
        rule: Whether the parts of a minibatch give a buffer the "mean" of their values or the "sum" of their changes.
        is_wide: Whether a buffer is stored as several digits, because it needs more precision than the parameters.
    """

    name: str
    shape: Shape
    role: str = "parameter"
    dtype: str = "float32"
    keys: Sequence[str] = ()
    data: str = field(default="", repr=False)
    rule: str = field(default="mean", kw_only=True)
    is_wide: bool = field(default=False, kw_only=True)

    def decode(self) -> Array:
        """Return the elements in `data`."""
        return decode_array(self.data, self.dtype, self.shape)


@dataclass(frozen=True)
class Step:
    """One call of an operator.

    Args:
        name: Name of the result.
        operator: A key of `OPERATORS`.
        args: The positional arguments: numbers, strings, layers, references such as "%x", and tuples of those.
    """

    name: str
    operator: str
    args: Sequence[Any]


def iter_references(value: Any) -> Iterator[str]:
    """Yield the names of the values that an argument refers to."""
    if isinstance(value, tuple | list):
        for item in value:
            yield from iter_references(item)
    elif isinstance(value, str) and value.startswith(REFERENCE):
        yield value[1:]


def remove_unused_steps(steps: Sequence[Step], results: Iterable[str]) -> tuple[Step, ...]:
    """Keep the checks, and the steps that the named results depend on."""
    needed = set(results)
    kept = []
    for step in reversed(steps):
        if step.name in needed or step.operator == "assert_async":
            kept.append(step)
            needed.update(iter_references(step.args))
    return tuple(reversed(kept))


class Interpreter:
    """Runs steps in order. Arguments are decoded once, and each value is released after its last use.

    Attributes:
        steps: The steps.
        calls: For each step: its name, its function, its constant arguments, the position and the getter of each other
            argument, whether the function takes `run`, and the values that no later step reads.

    Raises:
        ValueError: If a step names an unknown operator.
    """

    def __init__(self, steps: Sequence[Step], results: Iterable[str]) -> None:
        live = set(results)
        self.steps = tuple(steps)
        self.calls: list[tuple[str, Callable[..., Any], list[Any], list[Any], bool, set[str]]] = []
        for step in reversed(steps):
            if step.operator not in OPERATORS:
                raise InvalidValueError(
                    f"The network uses the operator {step.operator!r}, which this release lacks. Upgrade sparkdl."
                )
            function = OPERATORS[step.operator]
            released = set(iter_references(step.args)) - live
            live |= released
            takes_run = not inspect.isbuiltin(function) and function is not float and _takes_run(function)
            fixed = [None if any(iter_references(arg)) else _compile(arg)({}) for arg in step.args]
            getters = [(i, _compile(arg)) for i, arg in enumerate(step.args) if any(iter_references(arg))]
            self.calls.append((step.name, function, fixed, getters, takes_run, released))
        self.calls.reverse()

    def run(self, values: dict[str, Any], run: Run) -> None:
        """Compute the results from the inputs and variables in `values`, in place."""
        dtype = run.dtype
        with np.errstate(all="ignore"):  # the training loop reports values that are not finite
            for name, function, fixed, getters, takes_run, released in self.calls:
                args = fixed.copy()
                for i, get in getters:
                    args[i] = get(values)
                y = function(*args, run=run) if takes_run else function(*args)
                if isinstance(y, np.generic):
                    y = np.asarray(y)
                # NumPy promotes integers to float64, where PyTorch keeps the precision of the parameters.
                if (found := getattr(y, "dtype", dtype)) != dtype and found.kind == "f" and not _is_double(args):
                    y = y.astype(dtype)
                elif type(y) is list and dtype != np.float64 and _is_double(y) and not _is_double(args):
                    y = [part.astype(dtype, copy=False) if part.dtype.kind == "f" else part for part in y]
                values[name] = y
                for dead in released:
                    del values[dead]


def _is_double(args: Sequence[Any]) -> bool:
    """Return whether a step asks for double precision or computes with it."""
    flat = (item for arg in args for item in (arg if isinstance(arg, tuple | list) else (arg,)))
    return any(x == DOUBLE if isinstance(x, str) else hasattr(x, "dtype") and x.dtype == np.float64 for x in flat)


def _takes_run(function: Callable[..., Any]) -> bool:
    return "run" in inspect.signature(function).parameters


def _compile(arg: Any) -> Callable[[Any], Any]:
    """Return a function from the dict of values to the argument."""
    if isinstance(arg, tuple | list):
        getters = [_compile(item) for item in arg]
        if any(iter_references(arg)):
            return lambda values: tuple([get(values) for get in getters])
        arg = tuple(get({}) for get in getters)
    elif isinstance(arg, str) and arg.startswith(REFERENCE):
        return itemgetter(arg[1:])
    elif isinstance(arg, str) and arg in NONFINITE:
        arg = float(arg)
    return lambda values: arg
