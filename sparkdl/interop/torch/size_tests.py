"""Recording the tests of sizes in a module's own code while the module is exported.

`torch.export` mixes them with the guards of PyTorch's operators, which only choose among equivalent kernels. It also
assumes, without a guard, that no size is 1.
"""

from __future__ import annotations

import contextlib
import linecache
import os
import sys
from collections.abc import Iterator, Sequence
from typing import Any

import torch

from sparkdl.nn.operators.guards import FUNCTIONS, ROWS, Guard
from sparkdl.nn.operators.program import Argument

TORCH_FOLDER = os.path.dirname(torch.__file__) + os.sep
OPEN_END = torch.iinfo(torch.int32).max  # a slice without an end has a bound of at least this


class SizeTests:
    """The conditions that a forward pass has found true, in order.

    Attributes:
        guards: The conditions, without repetitions.
        positions: The positions of their counterparts among the guards of the export.
        unknown: The source lines of the conditions that cannot be stored.
    """

    def __init__(self) -> None:
        self.guards: dict[Any, Guard] = {}
        self.positions: set[int] = set()
        self.unknown: list[str] = []

    @contextlib.contextmanager
    def record(self, arguments: Sequence[Argument], inputs: Sequence[Any]) -> Iterator[None]:
        """Record the tests of the sizes of these traced inputs, for the duration of a `with` block."""
        names: dict[Any, str] = {}
        for argument, tensor in zip(arguments, inputs, strict=True):
            sizes = [(axis, n) for axis, n in enumerate(tensor.shape) if isinstance(n, torch.SymInt)]
            names |= {n.node.expr: argument.length_of if axis else ROWS for axis, n in sizes}
        decide = torch.SymBool.__bool__

        def decide_and_record(test: Any) -> bool:
            frame: Any = sys._getframe(1)
            if frame.f_code.co_name == "__bool__":  # that of a size, which compares the size with 0
                frame = frame.f_back
            condition = test.node.expr
            exported = test.node.shape_env.guards
            first = len(exported)
            outcome = bool(decide(test))
            if not frame.f_code.co_filename.startswith(TORCH_FOLDER):
                self.positions.update(range(first, len(exported)))
                self._add(condition if outcome else ~condition, names, frame)
            return outcome

        torch.SymBool.__bool__ = decide_and_record
        try:
            yield
        finally:
            torch.SymBool.__bool__ = decide

    def _add(self, condition: Any, names: dict[Any, str], frame: Any) -> None:
        if not condition.free_symbols:
            return
        path = frame.f_code.co_filename
        line = linecache.getline(path, frame.f_lineno).strip()
        location = f'\n  File "{os.path.basename(path)}", line {frame.f_lineno}\n    {line}'
        try:
            encoded = _encode(condition, names)
        except KeyError:
            self.unknown.append(location)
        else:
            self.guards.setdefault(encoded, Guard(encoded, location))


def list_slice_guards(program: Any, names: dict[Any, str]) -> Iterator[tuple[int, Guard]]:
    """Yield each bound of a slice, as in `x[:, -20:]`, that the exported lists did not reach, with that condition.

    The export assumes that such a slice keeps all elements, so longer lists take another branch.
    """
    for size, bounds in _list_slices(program, names):
        for bound in (each for each in bounds if isinstance(each, int) and size.hint < abs(each) < OPEN_END):
            with contextlib.suppress(KeyError):
                yield bound, Guard(("StrictLessThan", _encode(size.expr, names), abs(bound)))


def describe_tails(program: Any, names: dict[Any, str]) -> Iterator[tuple[Guard, str]]:
    """Yield (guard, error message) for each slice that takes the end of a list, such as `x[:, -20:]`.

    The guard holds if no list is longer than the slice. Otherwise the slice would select the padding of shorter lists.
    """
    for size, bounds in _list_slices(program, names):
        for start in (each for each in bounds[:1] if isinstance(each, int) and each < -1):
            harm = (
                f"it slices at {start}, but lists are padded at the end, so the shorter ones in a batch lose their "
                f"elements (cut the lists to their last {-start} elements in the data)"
            )
            with contextlib.suppress(KeyError):
                yield Guard(("LessThan", _encode(size.expr, names), -start)), harm


def _list_slices(program: Any, names: dict[Any, str]) -> Iterator[tuple[Any, Sequence[Any]]]:
    """Yield the symbolic length and the bounds of each slice of a list."""
    for node in program.graph.find_nodes(op="call_function", target=torch.ops.aten.slice.Tensor):
        x, *arguments = node.args
        size = x.meta["val"].shape[arguments[0] if arguments else 0]
        is_known = isinstance(size, torch.SymInt) and size.node.hint is not None
        if is_known and ROWS not in map(names.get, size.node.expr.free_symbols):
            yield size.node, arguments[1:3]


def _encode(expression: Any, names: dict[Any, str]) -> Any:
    """Convert a SymPy expression to the form of `Guard.condition`. Raise KeyError if it has none."""
    if expression.is_Symbol:
        return names[expression]
    if expression.is_Number:
        return int(expression) if expression.is_Integer else float(expression)
    if (name := type(expression).__name__) not in FUNCTIONS:
        raise KeyError(name)
    return (name, *(_encode(argument, names) for argument in expression.args))
