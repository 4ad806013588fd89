"""Conditions on the batch size and on the lengths of lists, under which the steps of a graph hold."""

from __future__ import annotations

import math
import operator
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from sparkdl.errors import InvalidValueError
from sparkdl.nn.operators.program import Argument, Step

ROWS = "N"
SCORED_SIZES = (*range(2, 256), 1 << 20)  # of batches; a branch for a single row is a common habit
# By the name of the SymPy class that PyTorch uses.
FUNCTIONS: dict[str, Callable[..., Any]] = {
    "Add": lambda *terms: sum(terms),
    "Mul": lambda *factors: math.prod(factors),
    "And": lambda *conditions: all(conditions),
    "Or": lambda *conditions: any(conditions),
    "Not": operator.not_,
    "Abs": abs,
    "Max": max,
    "Min": min,
    "Equality": operator.eq,
    "Unequality": operator.ne,
    "StrictLessThan": operator.lt,
    "LessThan": operator.le,
    "StrictGreaterThan": operator.gt,
    "GreaterThan": operator.ge,
    "FloorDiv": operator.floordiv,
    "CleanDiv": operator.floordiv,
    "ToFloat": float,
    "TruncToInt": math.trunc,
    "CeilToInt": math.ceil,
    "FloorToInt": math.floor,
    "RoundToInt": round,
    "OpaqueUnaryFn_sqrt": math.sqrt,
    **dict.fromkeys(("Mod", "PythonMod"), operator.mod),
    **dict.fromkeys(("Pow", "PowByNatural", "FloatPow"), operator.pow),
    **dict.fromkeys(("IntTrueDiv", "FloatTrueDiv"), operator.truediv),
}


@dataclass(frozen=True)
class Guard:
    """A condition that the source model has tested.

    Args:
        condition: A number, the name of a size, or a key of `FUNCTIONS` followed by such arguments. A size is "N" or
            the name of an input of varying length.
        location: The source line of the test, as the end of an error message.
    """

    condition: Sequence[Any]
    location: str = ""

    def holds(self, sizes: Mapping[str, int]) -> bool:
        """Return whether the condition is true for these sizes."""
        try:
            return bool(_evaluate(self.condition, sizes))
        except ZeroDivisionError:  # the model tests this only after another condition
            return False

    def list_sizes(self) -> set[str]:
        """Return the names of the sizes that the condition involves."""
        return {leaf for leaf in iter_leaves(self.condition) if isinstance(leaf, str)}


@dataclass(frozen=True)
class Branch:
    """The steps for the sizes at which all guards hold.

    Args:
        train: Whether the branch is for training or for evaluation.
        guards: The conditions.
        steps: The operator calls, if they differ from the graph's own.
    """

    train: bool
    guards: Sequence[Guard]
    steps: Sequence[Step] = ()


def measure_sizes(arguments: Sequence[Argument], inputs: Sequence[Any]) -> dict[str, int]:
    """Return the batch size and the lengths of padded inputs, by the names that conditions use."""
    pairs = zip(arguments, inputs, strict=True)
    lengths = {x.length_of: part.shape[x.varying_axis + 1] for x, part in pairs if x.varying_axis is not None}
    return {ROWS: len(inputs[0]), **lengths}


def select_branch(branches: Sequence[Branch], train: bool, sizes: Mapping[str, int]) -> int | None:
    """Return the position of the first branch that holds, or None if the mode has no branches.

    Raises:
        ValueError: If no branch holds.
    """
    own = [i for i, branch in enumerate(branches) if branch.train == train]
    if not own or not sizes[ROWS]:
        return None
    for i in own:
        if all(guard.holds(sizes) for guard in branches[i].guards):
            return i
    failed = next(guard for guard in branches[own[0]].guards if not guard.holds(sizes))
    lengths = "".join(f", length {n} of {name.removeprefix('input:')!r}" for name, n in sizes.items() if name != ROWS)
    raise InvalidValueError(
        f"An imported module runs only the branches that could be exported; for a batch of {sizes[ROWS]} "
        f"rows{lengths}, it takes another. Avoid these sizes, or run the same operations for all.{failed.location}"
    )


def find_changing_test(branches: Sequence[Branch], train: bool, sizes: Sequence[int] = SCORED_SIZES) -> Guard | None:
    """Return a branch condition whose result may differ between the batch sizes in `sizes`."""
    for guard in (guard for branch in branches if branch.train == train and branch.steps for guard in branch.guards):
        names = guard.list_sizes()
        if ROWS in names and (names != {ROWS} or len({guard.holds({ROWS: size}) for size in sizes}) > 1):
            return guard
    return None


def iter_leaves(expression: Any) -> Iterator[Any]:
    """Yield the numbers and the names of the sizes in a condition."""
    if isinstance(expression, tuple | list):
        for argument in expression[1:]:
            yield from iter_leaves(argument)
    else:
        yield expression


def _evaluate(expression: Any, sizes: Mapping[str, int]) -> Any:
    if isinstance(expression, tuple | list):
        return FUNCTIONS[expression[0]](*(_evaluate(argument, sizes) for argument in expression[1:]))
    return sizes[expression] if isinstance(expression, str) else expression
