"""The symbolic sizes of an exported graph: the batch size, and the lengths of the inputs that vary."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Any

import torch

from sparkdl.nn.operators.guards import ROWS
from sparkdl.nn.operators.program import Argument

CHECKED_LENGTHS = 8


class Sizes:
    """Names each symbol "N", or after the first input of its length. An export does not merge all equal symbols.

    `tested` are the positions of the export's guards that come from the module's own tests.
    """

    def __init__(self, program: Any, inputs: Sequence[Argument], tested: Collection[int] = ()) -> None:
        self._tested = tested
        self._examples = [node.meta["val"] for node in program.graph.nodes if node.op == "placeholder"][-len(inputs) :]
        self._bounds = program.range_constraints
        self._inputs = inputs
        self.names: dict[Any, str] = {}
        for x, example in zip(inputs, self._examples, strict=True):
            for axis, size in enumerate(example.shape):
                if isinstance(size, torch.SymInt) and size.node.expr.is_Symbol:
                    self.names[size.node.expr] = x.length_of if axis else ROWS
        first = {name: symbol for symbol, name in reversed(self.names.items())}
        self._merged = {symbol: first[name] for symbol, name in self.names.items()}

    def name_axes(self, tensor: Any) -> list[int | str]:
        """Return a shape with the names of its symbols, and with any other expression as text."""
        sizes = [n if isinstance(n, int) else n.node.expr.xreplace(self._merged) for n in tensor.shape]
        return [int(n) if isinstance(n, int) or n.is_Integer else self.names.get(n, str(n)) for n in sizes]

    def describe_output(self, name: str, tensor: Any, dtype: str) -> Argument | None:
        """Describe a tensor (N, ...) that has at most one varying length. Return None for any other."""
        rows, *axes = self.name_axes(tensor) or [""]
        lengths = {x.length_of: x.shape[x.varying_axis] for x in self._inputs if x.varying_axis is not None}
        varying = [(axis, n) for axis, n in enumerate(axes) if isinstance(n, str)]
        if rows != ROWS or len(varying) > 1 or any(n not in lengths for _, n in varying):
            return None
        output = Argument(name, tuple(n if isinstance(n, int) else lengths[n] for n in axes), dtype)
        return replace(output, varying_axis=varying[0][0], length_of=varying[0][1]) if varying else output

    def find_bounds(self, name: str) -> tuple[int, Any]:
        """Return the least and the greatest value of a size. An export cannot tell whether 1 is allowed."""
        bounds = [self._bounds[s] for s, own in self.names.items() if own == name and s in self._bounds]
        least = max((int(bound.lower) for bound in bounds), default=1)
        uppers = [int(bound.upper) for bound in bounds if bound.upper < torch.iinfo(torch.int32).max]
        return least if least > 2 else 1, min(uppers, default=None)

    def list_assumptions(self) -> list[tuple[Any, ...]]:
        """Return the conditions of an export whose sizes may have become fixed, equal or bounded."""
        conditions: list[tuple[Any, ...]] = []
        for x, example in zip(self._inputs, self._examples, strict=True):
            axes = {0: ROWS} if x.varying_axis is None else {0: ROWS, x.varying_axis + 1: x.length_of}
            found = self.name_axes(example)
            for axis, name in axes.items():
                least, most = self.find_bounds(name)
                conditions += [("Equality", name, found[axis])] if found[axis] != name else []
                conditions += [("GreaterThan", name, least)] if least > 1 else []
                conditions += [("LessThan", name, most)] if most else []
        return list(dict.fromkeys(conditions))

    def find_condition(self, name: str, length: int) -> str | None:
        """Return a condition on a length that the graph assumes besides its bounds, such as that it is even."""
        least, most = self.find_bounds(name)
        nearby = range(max(least, 4, length - CHECKED_LENGTHS), min(most or length + 1, length + CHECKED_LENGTHS) + 1)
        env = self._examples[0].fake_mode.shape_env
        symbol = next(self._merged[s] for s, own in self.names.items() if own == name)
        for guard in (guard for i, guard in enumerate(env.guards) if i not in self._tested):
            condition = env.replace(guard.expr).xreplace(self._merged)
            # An inequality of polynomials only rules out that PyTorch takes an axis for contiguous or for broadcast.
            is_technical = getattr(condition, "rel_op", "") == "!=" and (condition.lhs - condition.rhs).is_polynomial()
            is_on_length = condition.free_symbols == {symbol} and not is_technical
            if is_on_length and not all(condition.subs(symbol, n) for n in nearby):
                return str(condition).replace(str(symbol), "length")
        return None
