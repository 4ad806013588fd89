"""Find the input columns of an `OperatorGraph` that serve only as indices into embedding tables."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.nn.layer import Ctx
from sparkdl.nn.operators.program import REFERENCE, Interpreter, Step, iter_references
from sparkdl.nn.operators.registry import Run

ROWS = 2
# Operators that copy elements of their first argument.
REARRANGING = frozenset({
    "cat", "chunk", "expand", "flip", "getitem", "index", "index_select", "permute", "reshape", "select", "slice",
    "split", "split_with_sizes", "stack", "t", "numpy_T", "transpose", "unbind",
})  # fmt: skip
SHAPE_READERS = frozenset({
    "sym_size", "sym_numel", "zeros_like", "ones_like", "full_like", "new_zeros", "new_ones", "new_full",
})  # fmt: skip
# Row 0 keeps its number in a reduced table, so these comparisons with 0 are unchanged.
PADDING_TESTS = frozenset({"eq", "ne", "gt"})
# Element-wise operators that compute indices from their first argument and constants, as in hashing.
ARITHMETIC = frozenset({
    "abs", "add", "add_into", "and", "bitwise_and", "bitwise_left_shift", "bitwise_or", "bitwise_right_shift",
    "bitwise_xor", "clamp", "clamp_max", "clamp_min", "clip", "div", "floor_divide", "fmod", "lshift", "mul", "or",
    "remainder", "rshift", "sub", "xor",
})  # fmt: skip
EMBEDDINGS = ("embedding", "embedding_bag")
FORMULA_STEP = 1 << 32


class Lookup(NamedTuple):
    """The input positions that index a table, and whether the network first does arithmetic on them."""

    positions: tuple[int, ...]
    is_computed: bool


@dataclass
class LookupTracer:
    """Traces which input positions index which embedding tables, by running a graph's steps on integer codes.

    A code is `position + FORMULA_STEP * formula`. `formulas` numbers each distinct sequence of arithmetic, starting at
    1. `casts` has the integer types to which a value was converted since its last arithmetic, because their truncation
    is part of the next formula.
    """

    constants: dict[str, Any]
    codes: dict[str, Any]
    tables: dict[str, set[int]] = field(default_factory=dict)
    other_uses: set[str] = field(default_factory=set)
    numbers: set[int] = field(default_factory=set)
    padding_tested: set[int] = field(default_factory=set)
    formulas: dict[tuple[Any, ...], int] = field(default_factory=dict)
    casts: dict[str, frozenset[str]] = field(default_factory=dict)

    def trace(self, steps: Sequence[Step], results: Sequence[str]) -> None:
        """Record how the steps use the input columns and the tables."""
        for step in steps:
            try:
                is_followed = self._follow(step)
            except KeyError, TypeError, ValueError, IndexError:  # the step also reads a computed value
                is_followed = False
            if not is_followed:
                self._mark_other_uses(list(iter_references(step.args)))
        self._mark_other_uses(results)

    def list_lookups(self) -> dict[str, Lookup]:
        """Return the embedding tables that allow sparse updates, because their indices have no other use."""
        used: dict[int, set[int]] = {position: {0} for position in self.padding_tested}
        for code in set().union(*self.tables.values()):
            used.setdefault(code % FORMULA_STEP, set()).add(code // FORMULA_STEP)
        lookups = {}
        for name, codes in self.tables.items():
            positions = sorted({code % FORMULA_STEP for code in codes})
            if name not in self.other_uses and all(len(used[i]) == 1 and i not in self.numbers for i in positions):
                lookups[name] = Lookup(tuple(positions), max(codes, default=0) >= FORMULA_STEP)
        # Renumbering a column would change the rows that any other table reads through that column.
        while shared := self._find_tables_sharing_columns(lookups):
            lookups = {name: lookup for name, lookup in lookups.items() if name not in shared}
        return lookups

    def _find_tables_sharing_columns(self, lookups: Mapping[str, Lookup]) -> set[str]:
        dense = {code % FORMULA_STEP for name, codes in self.tables.items() if name not in lookups for code in codes}
        return {name for name, lookup in lookups.items() if not dense.isdisjoint(lookup.positions)}

    def _follow(self, step: Step) -> bool:
        """Return whether the step is harmless to renumbering, and record what it does with codes."""
        first = list(iter_references(step.args[:1]))
        rest = list(iter_references(step.args[1:]))
        if step.operator in SHAPE_READERS and first and first[0] in self.codes:
            self.constants[step.name] = self._evaluate(step)
            return True
        if step.operator in EMBEDDINGS and rest and rest[0] in self.codes:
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
        casts = frozenset[str]().union(*(self.casts.get(name, ()) for name in first))
        if step.operator in REARRANGING or (step.operator == "to" and step.args[1] in ("int64", "int32")):
            self.casts[step.name] = casts | {step.args[1]} if step.operator == "to" else casts
            self.codes[step.name] = self.codes[first[0]] if step.operator == "to" else self._evaluate(step)
            return True
        if step.operator in ARITHMETIC:
            self.codes[step.name] = self._extend_formulas(step, self.codes[first[0]], casts)
            return True
        if step.operator in PADDING_TESTS and step.args[1] == 0 and (self.codes[first[0]] < FORMULA_STEP).all():
            self.padding_tested.update(self.codes[first[0]].reshape(-1).tolist())
            return True
        return False

    def _extend_formulas(self, step: Step, codes: Array, casts: frozenset[str]) -> Array:
        """Return the codes of an arithmetic step's result. Raise ValueError if the step repeats elements."""
        args = (self.constants[arg[1:]] if any(iter_references(arg)) else arg for arg in step.args[1:])
        columns = [np.broadcast_to(each, codes.shape).reshape(-1).tolist() for each in (codes // FORMULA_STEP, *args)]
        keys = ((step.operator, casts, *key) for key in zip(*columns, strict=True))
        numbers = [self.formulas.setdefault(key, len(self.formulas) + 1) for key in keys]
        return np.asarray(codes % FORMULA_STEP + FORMULA_STEP * np.array(numbers, np.int64).reshape(codes.shape))

    def _evaluate(self, step: Step) -> Any:
        known = {name: self.codes.get(name, self.constants.get(name)) for name in iter_references(step.args)}
        # Without a generator, a random operator raises ValueError and so is not taken for a constant.
        Interpreter([step], [step.name]).run(known, Run(Ctx(keep=False), np.dtype(np.float32)))
        return known[step.name]

    def _mark_other_uses(self, names: Sequence[str]) -> None:
        self.other_uses.update(names)
        for name in self.codes.keys() & names:
            parts: list[Array] = self.codes[name] if isinstance(self.codes[name], list) else [self.codes[name]]
            self.numbers.update(code % FORMULA_STEP for part in parts for code in part.reshape(-1).tolist())


def list_index_names(steps: Sequence[Step], tables: Collection[str]) -> list[str]:
    """List the values with which the steps index these embedding tables."""
    return [step.args[1][1:] for step in steps if step.operator in EMBEDDINGS and step.args[0][1:] in tables]


def bypass_arithmetic(steps: Sequence[Step], tables: Collection[str]) -> list[Step]:
    """Return steps that index these embedding tables with the inputs directly. Unused steps are not removed."""
    bypasses: dict[str, Any] = {}

    def bypass(arg: Any) -> Any:
        return tuple(map(bypass, arg)) if isinstance(arg, tuple | list) else bypasses.get(arg, arg)

    changed = []
    for step in steps:
        if step.operator in ARITHMETIC:
            bypasses[REFERENCE + step.name] = bypass(step.args[0])
        elif step.operator in REARRANGING or step.operator == "to":
            changed.append(Step(f"bypass:{step.name}", step.operator, (bypass(step.args[0]), *step.args[1:])))
            bypasses[REFERENCE + step.name] = REFERENCE + changed[-1].name
        is_lookup = bool(list_index_names([step], tables))
        changed.append(replace(step, args=(step.args[0], bypass(step.args[1]), *step.args[2:])) if is_lookup else step)
    return changed
