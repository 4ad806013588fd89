"""What the end of a round averages: all parameters, or, of large tables, the rows that have changed since the last."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import NamedTuple

import numpy as np

from sparkdl._typing import Array
from sparkdl.comm import Transport, allgatherv
from sparkdl.nn import Model
from sparkdl.train.sparse.embedding_tables import LargeTables
from sparkdl.train.sparse.working_set import WorkingSet

__all__ = ["ChangedRows", "RoundWeights"]


class RoundWeights(NamedTuple):
    """Vectors over the same parameters, of which the first `trainable` are no buffers.

    params: the worker's. shared: those of all after the last round, or the centre. outer, slots: what the outer
    optimizer and the worker's own remember, with their counts of updates.
    """

    params: Array
    shared: Array
    outer: Mapping[str, Array]
    slots: Mapping[str, Array]
    trainable: int

    def vectors(self) -> list[Array]:
        """Returns all but the counts, which are no vectors over parameters."""
        slots = [slot for state in (self.outer, self.slots) for name, slot in state.items() if name != "t"]
        return [self.params, self.shared, *slots]

    @contextmanager
    def part(self, working: WorkingSet) -> Iterator[RoundWeights]:
        """The same over some rows of large tables, and all else; what becomes of them is written back in the end."""

        def taken(state: Mapping[str, Array]) -> dict[str, Array]:
            return {name: slot if name == "t" else working.take(slot) for name, slot in state.items()}

        params, shared, trainable = working.take(self.params), working.take(self.shared), working.layout.num_trainable
        part = RoundWeights(params, shared, taken(self.outer), taken(self.slots), trainable)
        yield part
        for own, whole in zip(part.vectors(), self.vectors(), strict=True):
            working.put(own, whole)


class ChangedRows:
    """The rows of large tables in which this worker's weights differ from those of the last round.

    All others are the same everywhere. So a round sends and changes the rows that any worker has changed, which is what
    a plain average of all would do. The momentum of an outer optimizer waits until a row changes again.
    """

    def __init__(self, model: Model, tables: LargeTables, params: Array, shared: Array) -> None:
        self._none = WorkingSet(model, tables, np.empty(0, np.int64))
        self._own = self._none.joined([_differing(model, tables, params, shared)])

    def add(self, working: WorkingSet) -> None:
        """Take in what an update has changed."""
        self._own = self._own.joined([working.rows])

    @property
    def rows(self) -> Array:
        """Their numbers."""
        return self._own.rows

    def clear(self) -> None:
        """The weights are those of all again."""
        self._own = self._none

    def of_all(self, comm: Transport) -> WorkingSet:
        """Returns the rows that any rank has changed. All ranks call it together."""
        return self._none.joined(allgatherv(comm, self._own.rows))


def _differing(model: Model, tables: LargeTables, a: Array, b: Array) -> Array:
    """The rows of the tables in which two vectors of the model's parameters differ."""
    ours, theirs, found = model.layout.views(a), model.layout.views(b), []
    for table, first in zip(tables.tables, tables.bounds, strict=False):
        differ = np.zeros(table.size, np.bool_)
        for name in table.names:
            differ |= (ours[name] != theirs[name]).reshape(table.size, -1).any(axis=1)
        found.append(first + np.flatnonzero(differ))
    return np.concatenate(found)
