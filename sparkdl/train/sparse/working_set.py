"""What one update computes with: of large tables the rows that it looks up, and all other parameters.

These make a model of their own, which is trained like any other. So an update costs what its rows cost, however large
the tables are: the pass, the sums over the workers, and the optimizer. Rows that no sample names stay as they are. For
plain gradient descent and AdaGrad that is what a whole update would do. Momentum and decay, which would go on to move
such rows, wait until they are looked up again.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property, reduce
from itertools import pairwise

import numpy as np

from sparkdl._typing import Array
from sparkdl.nn import Layout, Model
from sparkdl.nn.layout import Segment
from sparkdl.optim.clip import norm
from sparkdl.train.config import Task
from sparkdl.train.sparse.embedding_tables import LargeTables
from sparkdl.train.state import Run
from sparkdl.train.step.partial_result import Part
from sparkdl.train.step.vector import StepVector
from sparkdl.train.update import OwnSlice, StepSums, apply_update

__all__ = ["WorkingSet"]


@dataclass(frozen=True, eq=False)
class WorkingSet:
    """Some rows of a model's large tables, and all its other parameters.

    rows: their numbers as `LargeTables` has them, ascending.
    """

    whole: Model
    tables: LargeTables
    rows: Array

    @classmethod
    def of(cls, whole: Model, tables: LargeTables, samples: Iterable[Array]) -> WorkingSet:
        """With the rows that the samples name."""
        return cls(whole, tables, tables.rows(samples))

    def joined(self, rows: Sequence[Array]) -> WorkingSet:
        """With these rows, too, of which some may be the same."""
        return WorkingSet(self.whole, self.tables, reduce(np.union1d, rows, self.rows))

    @cached_property
    def model(self) -> Model:
        """The model with these rows alone; it takes what `samples` gives."""
        return self.whole.with_rows({name: len(rows) for name, rows in self._rows_of.items()})

    @property
    def layout(self) -> Layout:
        """Of `model`."""
        return self.model.layout

    def samples(self, x: Array) -> Array:
        """x (N, ...), which name rows of the whole tables -> the same for these rows."""
        tables = self.tables
        flat = x.reshape(len(x), math.prod(x.shape[1:])).copy()
        flat[:, tables.entries] = np.searchsorted(self.rows, tables.looked_up(x)) - self._starts[tables.owners]
        return flat.reshape(x.shape)

    def take(self, whole: Array) -> Array:
        """The whole model's parameters, or a slot of its optimizer -> those of `model`."""
        trained = whole.size == self.whole.layout.num_trainable
        own = np.empty(self.layout.num_trainable if trained else self.layout.size, whole.dtype)
        for here, there, rows in self._views(own, whole):
            if rows is None:
                here[...] = there
            else:
                np.take(there, rows, axis=0, out=here, mode="clip")  # which needs no second copy
        return own

    def put(self, own: Array, whole: Array) -> None:
        """Write what `take` gave into the whole vector, in place."""
        for here, there, rows in self._views(own, whole):
            there[... if rows is None else rows] = here

    def update(
        self,
        task: Task,
        run: Run,
        sums: StepVector,
        taken: Array | None = None,
        length: Callable[[Array], float] = norm,
    ) -> StepSums:
        """As `apply_update`, from sums over the parameters of `model`. All others stay as they are.

        taken: what `take` gives for the parameters, where that is at hand; it is used up. length: of the whole
        gradient, given the one of `model`.
        """
        params, slots = run.params, run.opt_state
        own = OwnSlice(slice(0, self.layout.num_trainable), self.layout.trainable_segments, length)
        run.params = self.take(params) if taken is None else taken
        run.opt_state = {name: slot if name == "t" else self.take(slot) for name, slot in slots.items()}  # t is a count
        try:
            return apply_update(task, run, sums, own=own)
        finally:
            self.put(run.params, params)
            for name in slots.keys() - {"t"}:
                self.put(run.opt_state[name], slots[name])
            run.params, run.opt_state = params, slots

    def common(self, vec: Array) -> Array:
        """Of a vector over `layout`, all that is no row of a table, with what stands behind: a copy."""
        return np.concatenate([*(vec[place] for place in self._common), vec[self.layout.size :]])

    def set_common(self, vec: Array, values: Array) -> None:
        """Set what `common` gives, in place."""
        at = 0
        for place in (*self._common, slice(self.layout.size, len(vec))):
            count = place.stop - place.start
            vec[place] = values[at : at + count]
            at += count

    def entries(self, vec: Array, at: Array) -> Array:
        """Of a vector over `layout`, some rows one after the other; `at` are their places in `rows`, ascending."""
        return np.concatenate([table[places].reshape(-1) for table, places in self._tables(vec, at)])

    def count(self, at: Array) -> int:
        """How many `entries` there are."""
        widths = [sum(math.prod(self._segments[name].shape[1:]) for name in t.names) for t in self.tables.tables]
        return int(np.diff(np.searchsorted(at, self._starts)) @ widths)

    def add_entries(self, vec: Array, at: Array, values: Array) -> None:
        """Add to what `entries` gives, in place."""
        for table, places, part in self._parts(vec, at, values):
            table[places] += part

    def set_entries(self, vec: Array, at: Array, values: Array) -> None:
        """Set what `entries` gives, in place."""
        for table, places, part in self._parts(vec, at, values):
            table[places] = part

    def _parts(self, vec: Array, at: Array, values: Array) -> Iterator[tuple[Array, Array, Array]]:
        """What `_tables` yields, each with its rows among the values."""
        start = 0
        for table, places in self._tables(vec, at):
            count = len(places) * math.prod(table.shape[1:])
            yield table, places, values[start : start + count].reshape(-1, *table.shape[1:])
            start += count

    def sum(self, a: Part, b: Part) -> Part:
        """The sum of two parts, each over rows of its own, as one over these rows, which are all of theirs."""
        return self._spread(a).plus(self._spread(b))

    def _spread(self, part: Part) -> Part:
        """The same sums, with zeros for the rows that the part does not have."""
        assert part.rows is not None
        if len(part.rows) == len(self.rows):
            return part
        own = WorkingSet(self.whole, self.tables, part.rows)
        values = np.zeros(StepVector.length(self.layout), part.vec.dtype)
        for mine, its in zip(self.layout.segments, own.layout.segments, strict=True):
            place = _view(values, mine)
            if mine.name in self._rows_of:
                place[np.searchsorted(self._rows_of[mine.name], own._rows_of[mine.name])] = _view(part.vec, its)
            else:
                place[...] = _view(part.vec, its)
        values[self.layout.size :] = part.vec[own.layout.size :]
        return part._replace(vec=values, rows=self.rows)

    @cached_property
    def _starts(self) -> Array:
        """Where the rows of each table begin, and the end of all."""
        return np.searchsorted(self.rows, self.tables.bounds)

    def _tables(self, vec: Array, at: Array) -> Iterator[tuple[Array, Array]]:
        """Each parameter with rows of a large table, as a view of vec, and the places there of the rows `at`."""
        ends = np.searchsorted(at, self._starts)
        for table, start, (a, b) in zip(self.tables.tables, self._starts, pairwise(ends), strict=False):
            for name in table.names:
                yield _view(vec, self._segments[name]), at[a:b] - start

    @cached_property
    def _segments(self) -> dict[str, Segment]:
        """The places of all parameters by name."""
        return {segment.name: segment for segment in self.layout.segments}

    @cached_property
    def _common(self) -> list[slice]:
        """The places of what is no row of a table."""
        return [slice(here.start, here.stop) for here, _, rows in self._runs if rows is None]

    @cached_property
    def _rows_of(self) -> dict[str, Array]:
        """The rows of each parameter by their numbers there."""
        pieces = [self.rows[a:b] for a, b in pairwise(self._starts)]
        found = zip(self.tables.tables, pieces, self.tables.bounds, strict=False)
        return {name: piece - first for table, piece, first in found for name in table.names}

    @cached_property
    def _runs(self) -> list[tuple[Segment, Segment, Array | None]]:
        """Parameters here and in the whole model, and which rows are here; None: all, and neighbours count as one."""
        runs: list[tuple[Segment, Segment, Array | None]] = []
        for here, there in zip(self.layout.segments, self.whole.layout.segments, strict=True):
            rows = self._rows_of.get(here.name)
            if rows is None and runs and runs[-1][2] is None and runs[-1][0].trainable == here.trainable:
                runs[-1] = _run(runs[-1][0], here), _run(runs[-1][1], there), None
            else:
                runs.append((here, there, rows))
        return runs

    def _views(self, own: Array, whole: Array) -> Iterator[tuple[Array, Array, Array | None]]:
        """The places of `_runs` in both vectors. Slots of an optimizer lack buffers, which come last."""
        for here, there, rows in self._runs:
            if here.stop <= own.size:
                yield _view(own, here), _view(whole, there), rows


def _run(first: Segment, last: Segment) -> Segment:
    """Neighbours as one vector."""
    return Segment(first.name, first.start, last.stop, (last.stop - first.start,), first.trainable)


def _view(vec: Array, segment: Segment) -> Array:
    return vec[segment.start : segment.stop].reshape(segment.shape)
