"""Find the input columns of an `OperatorGraph` that serve only as indices into embedding tables."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.nn.layer import Ctx
from sparkdl.nn.operators.program import Interpreter, Step, iter_references
from sparkdl.nn.operators.registry import Run

ROWS = 2
# Operators that copy elements of their first argument.
REARRANGING = frozenset({
    "cat", "chunk", "expand", "flip", "getitem", "index", "index_select", "permute", "reshape", "select", "slice",
    "split", "split_with_sizes", "stack", "t", "transpose", "unbind",
})  # fmt: skip
SHAPE_READERS = frozenset({
    "sym_size", "sym_numel", "zeros_like", "ones_like", "full_like", "new_zeros", "new_ones", "new_full",
})  # fmt: skip
# Row 0 keeps its number in a reduced table, so these comparisons with 0 are unchanged.
PADDING_TESTS = frozenset({"eq", "ne", "gt"})
OFFSET_STEP = 1 << 32


class Lookup(NamedTuple):
    """The input positions that index a table, and the constants that the network first adds to them."""

    positions: tuple[int, ...]
    offsets: tuple[int, ...]


@dataclass
class LookupTracer:
    """Runs the rearranging steps on codes, `position + OFFSET_STEP * offset`, in place of the input values."""

    constants: dict[str, Any]
    codes: dict[str, Any]
    tables: dict[str, set[int]] = field(default_factory=dict)
    other_uses: set[str] = field(default_factory=set)
    numbers: set[int] = field(default_factory=set)
    padding_tested: set[int] = field(default_factory=set)

    def trace(self, steps: Sequence[Step], results: Sequence[str]) -> None:
        """Record how the steps use the input columns and the tables."""
        for step in steps:
            try:
                is_followed = self._follow(step)
            except (KeyError, TypeError, ValueError, IndexError):  # the step also reads a computed value
                is_followed = False
            if not is_followed:
                self._mark_other_uses(list(iter_references(step.args)))
        self._mark_other_uses(results)

    def list_lookups(self) -> dict[str, Lookup]:
        """Return the embedding tables that allow sparse updates, because their indices have no other use."""
        offsets: dict[int, set[int]] = {position: {0} for position in self.padding_tested}
        for code in set().union(*self.tables.values()):
            offsets.setdefault(code % OFFSET_STEP, set()).add(code // OFFSET_STEP)
        lookups = {}
        for name, codes in self.tables.items():
            positions = sorted({code % OFFSET_STEP for code in codes})
            if name not in self.other_uses and all(len(offsets[i]) == 1 and i not in self.numbers for i in positions):
                lookups[name] = Lookup(tuple(positions), tuple(min(offsets[i]) for i in positions))
        # Renumbering a column would change the rows that any other table reads through that column.
        while shared := self._find_tables_sharing_columns(lookups):
            lookups = {name: lookup for name, lookup in lookups.items() if name not in shared}
        return lookups

    def _find_tables_sharing_columns(self, lookups: Mapping[str, Lookup]) -> set[str]:
        dense = {code % OFFSET_STEP for name, codes in self.tables.items() if name not in lookups for code in codes}
        return {name for name, lookup in lookups.items() if not dense.isdisjoint(lookup.positions)}

    def _follow(self, step: Step) -> bool:
        """Return whether the step is harmless to renumbering, and record what it does with codes."""
        first = list(iter_references(step.args[:1]))
        rest = list(iter_references(step.args[1:]))
        if step.operator in SHAPE_READERS and first and first[0] in self.codes:
            self.constants[step.name] = self._evaluate(step)
            return True
        if step.operator in ("embedding", "embedding_bag") and rest and rest[0] in self.codes:
            padding_idx = step.args[-1]
            if (padding_idx or 0) > 0:
                return False
            self._mark_other_uses(rest[1:])
            self.tables.setdefault(first[0], set()).update(self.codes[rest[0]].reshape(-1).tolist())
            return True
        if self.constants.keys() >= {*first, *rest}:
            self.constants[step.name] = self._evaluate(step)
            return not self.tables.keys() & {*first, *rest}
        if not first or not self.codes.keys() >= set(first) or not self.constants.keys() >= set(rest):
            return False
        if step.operator in REARRANGING or (step.operator == "to" and step.args[1] in ("int64", "int32")):
            self.codes[step.name] = self.codes[first[0]] if step.operator == "to" else self._evaluate(step)
            return True
        if step.operator in ("add", "add_into") and tuple(step.args[2:]) in ((), (1,)):
            offset = np.asarray(self.constants[rest[0]] if rest else step.args[1])
            is_per_column = offset.ndim < self.codes[first[0]].ndim or len(offset) == 1
            if offset.dtype.kind == "i" and is_per_column and (offset >= 0).all():
                self.codes[step.name] = self.codes[first[0]] + OFFSET_STEP * offset.astype(np.int64)
                return True
        if step.operator in PADDING_TESTS and step.args[1] == 0 and (self.codes[first[0]] < OFFSET_STEP).all():
            self.padding_tested.update(self.codes[first[0]].reshape(-1).tolist())
            return True
        return False

    def _evaluate(self, step: Step) -> Any:
        known = {name: self.codes.get(name, self.constants.get(name)) for name in iter_references(step.args)}
        # Without a generator, a random operator raises ValueError and so is not taken for a constant.
        Interpreter([step], [step.name]).run(known, Run(Ctx(keep=False), np.dtype(np.float32)))
        return known[step.name]

    def _mark_other_uses(self, names: Sequence[str]) -> None:
        self.other_uses.update(names)
        for name in self.codes.keys() & names:
            parts: list[Array] = self.codes[name] if isinstance(self.codes[name], list) else [self.codes[name]]
            self.numbers.update(code % OFFSET_STEP for part in parts for code in part.reshape(-1).tolist())
