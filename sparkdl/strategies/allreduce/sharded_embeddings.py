"""Large tables that are spread over the workers: each holds some rows, and looks up the others' over the network."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import reduce

import numpy as np

from sparkdl._typing import Array
from sparkdl.comm import Transport, alltoallv
from sparkdl.distributed.state_parts import ModelPart, ParameterSlice, StateParts
from sparkdl.nn import Model
from sparkdl.train import StepVector
from sparkdl.train.sparse.embedding_tables import LargeTables
from sparkdl.train.sparse.working_set import WorkingSet

__all__ = ["Lookup", "TableShards"]


@dataclass(frozen=True, eq=False)
class TableShards:
    """The large tables of a model on `size` ranks, of which rank r holds the rows r, r + size, r + 2 size, ...

    Rows that many samples name often stand side by side, as frequent values do in a vocabulary: so these are spread,
    too. All other parameters are on every rank, or `divided` by the same rule, along their first axis.
    """

    model: Model
    tables: LargeTables
    size: int
    divided: bool = False

    def parts(self) -> StateParts:
        """Returns which rank holds which parameters."""
        ranks = range(self.size)
        return StateParts(tuple(map(self._part, ranks)), tuple(ranks))

    def held(self, rank: int) -> WorkingSet:
        """Returns no row of what a rank holds, numbered as it has them; `joined` adds some."""
        tables = LargeTables(
            tuple(t._replace(size=n) for t, n in zip(self.tables.tables, self._rows(rank), strict=True))
        )
        return WorkingSet(self.model.with_rows(self._counts(rank)), tables, np.empty(0, np.int64))

    def by_rank(self, rows: Array) -> Iterator[tuple[Array, Array]]:
        """Yields for each rank the places of those among the rows (n,) that it holds, and their numbers there."""
        table = np.searchsorted(self.tables.bounds, rows, side="right") - 1
        place, holder = np.divmod(rows - self.tables.bounds[table], self.size)
        for rank in range(self.size):
            at = np.flatnonzero(holder == rank)
            firsts = np.cumsum([0, *self._rows(rank)])
            yield at, firsts[table[at]] + place[at]

    def common(self, rank: int) -> ModelPart:
        """Returns what a rank holds of all that is no row of a table, as `WorkingSet.common` has it."""
        nothing = WorkingSet(self.model, self.tables, np.empty(0, np.int64))
        return ModelPart(self.held(rank).layout, nothing.layout, self._slices(rank))

    def _part(self, rank: int) -> ModelPart:
        layout = self.model.layout
        return ModelPart(layout.resized(self._counts(rank)), layout, self._slices(rank))

    def _slices(self, rank: int) -> dict[str, ParameterSlice]:
        """What it has of each parameter that it does not have whole."""
        return dict.fromkeys(self._counts(rank), ParameterSlice((slice(rank, None, self.size),)))

    def _rows(self, rank: int) -> list[int]:
        """How many rows of each table a rank holds."""
        return [len(range(rank, table.size, self.size)) for table in self.tables.tables]

    def _counts(self, rank: int) -> dict[str, int]:
        """How many rows that is."""
        held = zip(self.tables.tables, self._rows(rank), strict=True)
        counts = {name: count for table, count in held for name in table.names}
        if not self.divided:
            return counts
        sizes = {s.name: s.shape[0] for s in self.model.layout.segments if s.shape}
        return {name: len(range(rank, size, self.size)) for name, size in sizes.items()} | counts


class Lookup:
    """One exchange of rows, in which all ranks take part: each gets those that it `asked` for from their holders.

    held: no row of what this rank holds, as `TableShards.held` has it. After it, that and the rows that others, or this
    one, have asked for.
    """

    def __init__(self, comm: Transport, shards: TableShards, held: WorkingSet, asked: WorkingSet) -> None:
        self._comm, self._asked = comm, asked
        self._places, numbers = zip(*shards.by_rank(asked.rows), strict=True)
        wanted = alltoallv(comm, numbers)
        self.held = held.joined([reduce(np.union1d, wanted)])
        self._wanted = [np.searchsorted(self.held.rows, rows) for rows in wanted]

    def params(self, held: Array) -> Array:
        """Returns the parameters of the model that was asked for, given what `self.held` takes of this rank's."""
        asked, counts = self._asked, [self._asked.count(at) for at in self._places]
        params = np.zeros(asked.layout.size, held.dtype)
        asked.set_common(params, self.held.common(held))
        found = alltoallv(self._comm, [self.held.entries(held, at) for at in self._wanted], counts)
        for at, values in zip(self._places, found, strict=True):
            asked.add_entries(params, at, values)
        return params

    def sums(self, own: StepVector, allreduce: Callable[[Array], None]) -> StepVector:
        """Returns the sums over all ranks for `self.held`, given this rank's for what it asked for.

        Rows are added up by their holders, in the order of the ranks.
        """
        asked, held, counts = self._asked, self.held, [self.held.count(at) for at in self._wanted]
        found = alltoallv(self._comm, [asked.entries(own.values, at) for at in self._places], counts)
        total = np.zeros(StepVector.length(held.layout), own.values.dtype)
        for at, values in zip(self._wanted, found, strict=True):
            held.add_entries(total, at, values)
        common = asked.common(own.values)
        allreduce(common)
        held.set_common(total, common)
        return StepVector.over(held.layout, total)
