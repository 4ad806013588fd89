"""Compressed sums of a stage's gradients, and what its ranks remember of them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from zlib import crc32

import numpy as np

from sparkdl._typing import Array
from sparkdl.comm import cuts
from sparkdl.comm.compress import Compressor
from sparkdl.comm.compress.base import finite
from sparkdl.distributed.context import WorkerContext
from sparkdl.distributed.reduce.reduction import MEMORY, CompressedSum
from sparkdl.strategies.model_parallel.group_sum import GroupSum
from sparkdl.train import StepVector

__all__ = ["StageCompression"]

OWED = f"{MEMORY}0/residual"


class StageCompression:
    """Sums mean gradients (size,) by compressed messages, over the groups of ranks that hold the same parameters.

    What ranks remember of each parameter is kept in the form that it has without stages, so that other grids and modes
    can go on from it: rows of which every rank of a stage has one, and of slices its part.
    """

    def __init__(self, compressor: Compressor, groups: Sequence[GroupSum], size: int, context: WorkerContext) -> None:
        self._size, self._dtype = size, context.run.params.dtype
        summed = [(group.reducer, group.segments) for group in groups]
        self._sum = CompressedSum(compressor, summed, self._dtype, context.task.training.seed)
        self.figures = self._sum.figures
        self._vectors = compressor.memory.init(0, self._dtype).keys()  # the slots with an entry for each parameter
        # Names that only the same group of ranks has for the same parameters: so all of it find the rest, or none.
        self._labels = [crc32(repr((compressor, group.ranks, group.segments)).encode()) for group in groups]
        self._debt: Array | None = None  # what was owed for parameters that nobody else holds any more
        self._restore(context)

    def mean(self, sums: StepVector, step: int) -> Array:
        """As `CompressedSum.mean`."""
        mean = self._sum.mean(sums, step)
        if self._debt is not None and sums.weight > 0 and finite(mean):
            mean += self._debt
            self._debt = None
        return mean

    def part_state(self) -> Mapping[str, Array]:
        """As `WorkerSteps.part_state`."""
        found = {} if self._debt is None else {OWED: self._debt.copy()}
        for where, _, state in self._sum.pieces:
            for name in self._vectors:
                found.setdefault(f"{MEMORY}0/{name}", np.zeros(self._size, self._dtype))[where] = state[name]
        return found

    def own_state(self) -> Mapping[str, Array]:
        """As `WorkerSteps.own_state`: the rest."""
        return {name: a for found in self._others() for name, a in found.items()}

    def _others(self) -> Iterator[dict[str, Array]]:
        """What each group's compressor remembers besides vectors."""
        for label, state in zip(self._labels, self._sum.memories, strict=True):
            yield {f"compressor/{label}/{name}": a for name, a in state.items() if name not in self._vectors}

    def _restore(self, context: WorkerContext) -> None:
        """Goes on from what was remembered before a relaunch. The ranks of a group share its rows out evenly."""
        for others in self._others():
            context.restore_own(others)
        alone = np.ones(self._size, bool)
        for where, reducer, state in self._sum.pieces:
            alone[where] = False
            ends = cuts(len(self._rows(context, "residual")), reducer.transport.size)
            own = slice(*ends[reducer.transport.rank :][:2])
            for name in self._vectors:
                state[name][...] = self._rows(context, name)[own, where].sum(axis=0)
        owed = self._rows(context, "residual").sum(axis=0) * alone
        if owed.any():
            self._debt = owed

    def _rows(self, context: WorkerContext, name: str) -> Array:
        """What all ranks of the stage remembered in this slot, (rows, size)."""
        rows = context.own.get(f"{MEMORY}0/{name}", np.empty(0))
        return rows if rows.shape[1:] == (self._size,) else np.empty((0, self._size), self._dtype)
