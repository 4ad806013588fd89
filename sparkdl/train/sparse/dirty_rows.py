"""Which rows of large tables a fit has changed, and states that have these rows alone.

The state of a run is sent and stored every few updates, which change few rows of its tables. Whoever has the state
before needs no others.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np

from sparkdl._typing import Array
from sparkdl.errors import InvalidValueError
from sparkdl.nn import Layout
from sparkdl.train.sparse.embedding_tables import LargeTables

__all__ = ["CUT", "ROWS", "RowMarks", "TableRows"]

ROWS = "rows"  # the name of their numbers among the arrays of a state
FEW = 0.5  # of all rows: as many as may have changed for a state to have these alone
CUT = "[rows]"  # how the name of an array ends that has of large tables these rows alone


@dataclass(frozen=True, eq=False)
class TableRows:
    """Some rows of a model's large tables, and all its other parameters.

    A `WorkingSet` has the same and computes with it. This needs no model: whoever reads a checkpoint has none yet.

    shapes: of all parameters, in the order of the flat vector. firsts: the number of row 0 of each that is a large
    table. rows: their numbers, ascending. lengths: of the vectors over parameters that a state may have.
    """

    shapes: Mapping[str, Sequence[int]]
    firsts: Mapping[str, int]
    rows: Array
    lengths: tuple[int, ...] = ()

    def take(self, arrays: Mapping[str, Array]) -> dict[str, Array]:
        """The arrays of a state, with these rows alone wherever the last axis is that of the parameters."""
        found = {}
        for name, a in arrays.items():
            if a.shape[-1:] and a.shape[-1] in self.lengths and not name.endswith(CUT):
                vectors = [self._taken(a[at]) for at in np.ndindex(a.shape[:-1])]
                found[name + CUT] = np.stack(vectors).reshape(*a.shape[:-1], -1)
            else:
                found[name] = a
        return found

    def put(self, own: Mapping[str, Array], whole: Mapping[str, Array]) -> dict[str, Array]:
        """What `take` gave -> whole arrays, given those of an earlier state, into which the rows are written.

        Errors: KeyError, and ValueError where the two do not fit.
        """
        found = {name: a for name, a in own.items() if name != ROWS and not name.endswith(CUT)}
        for name, a in own.items():
            if name.endswith(CUT):
                there = found[name.removesuffix(CUT)] = whole[name.removesuffix(CUT)]
                if (a.dtype, a.shape[:-1]) != (there.dtype, there.shape[:-1]):
                    raise InvalidValueError(f"{name}, {a.dtype} {a.shape}, is no part of {there.dtype} {there.shape}")
                for at in np.ndindex(a.shape[:-1]):
                    self._put(a[at], there[at])
        return found

    def _taken(self, whole: Array) -> Array:
        return np.concatenate([values[at].reshape(-1) for values, at in self._places(whole)])

    def _put(self, own: Array, whole: Array) -> None:
        places = list(self._places(whole))
        ends = np.cumsum([len(at) * values.shape[1] for values, at in places])
        if len(own) != ends[-1]:
            raise InvalidValueError(
                f"{len(self.rows):,} rows, and all but tables, are {ends[-1]:,} numbers, not {len(own):,}"
            )
        for (values, at), part in zip(places, np.split(own, ends[:-1]), strict=True):
            values[at] = part.reshape(len(at), values.shape[1])

    def _places(self, whole: Array) -> Iterator[tuple[Array, Array]]:
        """Each parameter as rows (n, width) of a whole vector, and which of them are here; others are one row.

        Slots of an optimizer lack buffers, which come last.
        """
        start = 0
        for name, shape in self.shapes.items():
            stop = start + math.prod(shape)
            if stop > len(whole):
                return
            count, at = 1, np.zeros(1, np.intp)
            if name in self.firsts:
                count, first = shape[0], self.firsts[name]
                at = self.rows[slice(*np.searchsorted(self.rows, (first, first + count)))] - first
            yield whole[start:stop].reshape(count, (stop - start) // count), at
            start = stop


class RowMarks:
    """Marks the rows of large tables that have changed since a run's state was last taken.

    Whatever changes the run says which rows it was (`add`). Whoever takes the state says so (`clear`); until that is
    done for the first time, any row may have changed.
    """

    def __init__(self, layout: Layout, tables: LargeTables) -> None:
        firsts = {name: int(n) for table, n in zip(tables.tables, tables.bounds, strict=False) for name in table.names}
        lengths = layout.size, layout.num_trainable
        self._none = TableRows(layout.shapes(), firsts, np.empty(0, np.int64), lengths)
        self._marks = np.zeros(tables.bounds[-1], np.bool_)
        self._known = False

    def add(self, rows: Array | None) -> None:
        """Mark rows, by the numbers that `LargeTables` gives them. None: any may have changed."""
        if rows is None:
            self._known = False
        else:
            self._marks[rows] = True

    def clear(self) -> None:
        """Begin anew, since the state has been taken."""
        self._marks.fill(False)
        self._known = True

    def changed(self) -> TableRows | None:
        """The rows that have changed; None where any may have, or so many that a whole state costs little more."""
        known = self._known and np.count_nonzero(self._marks) <= FEW * len(self._marks)
        return self.of(np.flatnonzero(self._marks)) if known else None

    def of(self, rows: Array) -> TableRows:
        """These rows."""
        return replace(self._none, rows=rows)
