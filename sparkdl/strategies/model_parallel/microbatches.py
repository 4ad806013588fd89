"""Which rows form a microbatch, on every worker that takes part in it."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from sparkdl._typing import Array
from sparkdl.strategies.model_parallel.grid import Grid
from sparkdl.train import Task
from sparkdl.train.step.gradient import PartRows

__all__ = ["Microbatch", "Microbatches"]


class Microbatch(NamedTuple):
    """places: of this worker's rows in the part that they are read from. counts: the rows of all that share it."""

    places: Array
    counts: tuple[int, ...]


class Microbatches:
    """The microbatches of a rank. Those who compute slices of the same layers share each of them.

    Every rank finds them by itself, whoever reads the rows: so messages need not tell how long they are.
    """

    def __init__(self, task: Task, grid: Grid, rank: int, cut: Callable[[int], int]) -> None:
        """cut: into how many microbatches a minibatch is cut of which a worker has so many rows."""
        self._cut, self._own = cut, grid.place(rank).slice
        self._readers = [grid.reader(r) for r in grid.slices(rank)]
        self._parts = [PartRows(task, reader) for reader in self._readers]
        self._valid = [task.info.valid_counts[reader] for reader in self._readers]
        self.rows = self._parts[self._own]

    def of(self, epoch: int, step: int) -> list[Microbatch]:
        """Returns those of an update. Some may have no rows here, but none has no rows at all."""
        found: list[Microbatch] = []
        for minibatch in zip(*(part.of(epoch, step) for part in self._parts), strict=True):
            if most := max(map(len, minibatch)):
                pieces = [np.array_split(index, self._cut(most)) for index in minibatch]
                counts = [tuple(map(len, each)) for each in zip(*pieces, strict=True)]
                found += map(Microbatch, pieces[self._own], counts)
        return found

    def valid(self, most: int) -> list[tuple[int, ...]]:
        """Returns how many validation rows each has of each chunk, `most` at a time."""
        return [tuple(max(0, min(most, n - at)) for n in self._valid) for at in range(0, max(self._valid), most)]

    def count(self, counts: tuple[int, ...]) -> int:
        """Returns how many of these rows are this worker's."""
        return counts[self._own]
