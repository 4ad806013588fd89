"""Tables so large that an update looks up few of their rows."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import numpy as np
from typing_extensions import Self

from sparkdl._typing import Array
from sparkdl.errors import InvalidValueError
from sparkdl.nn import Model
from sparkdl.nn.transforms.sparse_lookups import table_lookups

__all__ = ["LargeTable", "LargeTables"]

FEW = 0.25  # of a table's rows: as many as an update may look up
LEAST = 100_000  # entries of a table: what a smaller one costs does not show
SHARE = 0.5  # of all parameters that such tables must have


class LargeTable(NamedTuple):
    """Parameters (size, ...) whose rows are looked up by the same entries of a sample."""

    names: tuple[str, ...]
    entries: tuple[int, ...]
    size: int


@dataclass(frozen=True)
class LargeTables:
    """The large tables of a model. Their rows are numbered as if the tables stood one below the other.

    Row 0 of each table stands for no value at all, or is like any other; layers may ask for its number.
    """

    tables: tuple[LargeTable, ...]

    @classmethod
    def of(cls, model: Model, rows: int) -> Self | None:
        """Those of a model whose updates have so many rows; None where it does not pay to treat them apart."""
        shapes = {s.name: s.shape for s in model.layout.trainable_segments}
        groups = dict[tuple[int, ...], list[str]]()
        for name, entries in table_lookups(model.net, model.in_shape).items():
            groups.setdefault(entries, []).append(name)
        uses = Counter(entry for entries in groups for entry in entries)
        found = []
        for entries, names in groups.items():
            sizes = {shapes[name][0] if name in shapes else 0 for name in names}  # a frozen table keeps its numbers
            if len(sizes) == 1 and max(uses[entry] for entry in entries) == 1:
                table = LargeTable(tuple(names), entries, sizes.pop())
                numbers = sum(math.prod(shapes[name]) for name in names if name in shapes)
                if numbers >= LEAST and rows * len(entries) <= FEW * table.size:
                    found.append((table, numbers))
        if sum(numbers for _, numbers in found) < SHARE * model.layout.num_trainable or not found:
            return None
        return cls(tuple(table for table, _ in found))

    def looked_up(self, x: Array) -> Array:
        """Samples (N, ...) -> the numbers of the rows that they name (N, E).

        Errors: ValueError for what is no index of the table.
        """
        values = x.reshape(len(x), math.prod(x.shape[1:]))[:, self.entries]
        with np.errstate(invalid="ignore"):  # NaN and infinities are no indices either
            numbers = values.astype(np.int64)
        wrong = (numbers != values) | (numbers < 0) | (numbers >= self._sizes)
        if wrong.any():
            row, at = np.argwhere(wrong)[0]
            raise InvalidValueError(
                f"{self.names[at]} has rows 0..{self._sizes[at] - 1}; got index {values[row, at]:g}. Map the values "
                "first, or make the table larger."
            )
        numbers += self.firsts
        return numbers

    def rows(self, samples: Iterable[Array]) -> Array:
        """The numbers of all rows that samples name, and of every row 0, ascending."""
        return np.unique(np.concatenate([self.bounds[:-1], *(self.looked_up(x).reshape(-1) for x in samples)]))

    @cached_property
    def bounds(self) -> Array:
        """The number of each table's row 0, and that of all rows."""
        return np.cumsum([0, *(table.size for table in self.tables)], dtype=np.int64)

    @cached_property
    def entries(self) -> Array:
        """The entries of a sample that name rows, (E,)."""
        return np.array([entry for table in self.tables for entry in table.entries], np.intp)

    @cached_property
    def owners(self) -> Array:
        """For each of these entries the table that it names rows of, (E,)."""
        return np.repeat(np.arange(len(self.tables)), [len(table.entries) for table in self.tables])

    @cached_property
    def firsts(self) -> Array:
        """The number of that table's row 0, (E,)."""
        return self.bounds[:-1][self.owners]

    @cached_property
    def names(self) -> tuple[str, ...]:
        """One parameter for each of these entries."""
        return tuple(self.tables[i].names[0] for i in self.owners)

    @cached_property
    def _sizes(self) -> Array:
        return np.diff(self.bounds)[self.owners]
