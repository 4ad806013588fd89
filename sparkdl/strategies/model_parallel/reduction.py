"""Sums of a stage's gradients over the ranks that hold the same parameters."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.backends.base import Endpoint
from sparkdl.comm import Transport
from sparkdl.comm.compress import Compressor, Uncompressed
from sparkdl.comm.compress.base import finite
from sparkdl.comm.transport.subgroup import Subgroup
from sparkdl.distributed.context import WorkerContext
from sparkdl.distributed.reduce.overlap import BucketSize
from sparkdl.optim.clip import norm
from sparkdl.strategies.model_parallel.compression import StageCompression
from sparkdl.strategies.model_parallel.division import Division
from sparkdl.strategies.model_parallel.grid import Grid
from sparkdl.strategies.model_parallel.group_sum import GroupSum
from sparkdl.train import StepVector

__all__ = ["StageReduction"]


class StageReduction:
    """Sums what the passes of a stage add up in `sums`: slices over the replicas, all else over the whole stage.

    Workers that share a microbatch have the gradient of their slices from all of its rows, and of other parameters from
    their own rows. Where gradients leave during the backward pass, each of these groups of ranks has a transport and a
    thread of its own. So neither waits for the other, or for the passes.

    together: the ranks that make an update together. bucket_mb, compressor: as in `ModelParallel`.
    """

    def __init__(
        self,
        division: Division,
        context: WorkerContext,
        together: Transport,
        bucket_mb: float | None,
        compressor: Compressor,
    ) -> None:
        grid, dtype = division.grid, context.run.params.dtype
        replica, number, own = grid.place(context.comm.rank)
        stages = [division.stage(number, t) for t in range(grid.tensor)]
        layout, parts = stages[own].layout, stages[own].parts
        compresses = compressor != Uncompressed()
        self._size = BucketSize(0 if compresses or grid.data * grid.tensor == 1 else bucket_mb, context, together)
        shared = zip(_shared(grid, context, self._size.may_overlap), parts, strict=False)
        self._groups = [GroupSum(context, ranks, comm, part) for (ranks, comm), part in shared if part]

        length = max(StepVector.length(stage.layout) for stage in stages)  # ranks that share memory take as much
        values = self._groups[0].reducer.zeros(length, dtype) if self._groups else np.zeros(length, dtype)
        self.sums = StepVector.over(layout, values[: StepVector.length(layout)])
        self._compression: StageCompression | None = None
        if compresses:
            self._compression = StageCompression(compressor, self._groups, layout.num_trainable, context)
        common = max((s.stop for s in parts[0] if s.trainable), default=0)
        self._counted = slice(0, 0) if replica else slice(common if own else 0, layout.num_trainable)
        self._cut()

    def ready(self, path: str) -> None:
        """Hears during the pass that the gradients of the layer at path are complete; they may leave."""
        for group in self._groups:
            group.ready(path)

    @property
    def is_spoilt(self) -> bool:
        """Whether compressed gradients must not leave, since this rank's are not finite."""
        return self._compression is not None and not finite(self.sums.gradient)

    def add_up(self, step: int, spoilt: bool) -> Array | None:
        """Sums what has not left yet, and returns the mean gradient where that is what is sent.

        The figures in `sums` are those of all. spoilt: whether any rank's gradient is. Then nothing is sent, since no
        rank makes an update.
        """
        if self._compression is None:
            for group in self._groups:
                group.add_up(self.sums.sums)
            return None
        for group in self._groups:
            group.add_up_buffers(self.sums.sums)
        if spoilt:
            self.sums.gradient.fill(np.nan)
            return self.sums.gradient
        return self._compression.mean(self.sums, step)

    def step_over(self, seconds: float) -> None:
        """Notes how long a step took, by which the size of buckets is chosen. All ranks call it together."""
        if self._size.step_over(seconds):
            self._cut()

    def square(self, grad: Array) -> float:
        """Returns what this rank adds to the square of the whole gradient's norm: each parameter counts once."""
        length = norm(grad[self._counted])
        return length * length

    def part_state(self) -> Mapping[str, Array]:
        """As `WorkerSteps.part_state`."""
        return {} if self._compression is None else self._compression.part_state()

    def own_state(self) -> Mapping[str, Array]:
        """As `WorkerSteps.own_state`."""
        return {} if self._compression is None else self._compression.own_state()

    def figures(self) -> dict[str, Any]:
        """As `CompressedSum.figures`, if gradients are compressed."""
        return {} if self._compression is None else self._compression.figures()

    def close(self) -> None:
        """Ends all threads."""
        for group in self._groups:
            group.close()

    def _cut(self) -> None:
        for group in self._groups:
            group.cut(self.sums.sums, self._size.nbytes)


def _shared(grid: Grid, context: WorkerContext, apart: bool) -> list[tuple[tuple[int, ...], Transport]]:
    """The ranks that share the parameters of a stage, then those that share slices, with a transport for each.

    apart: whether these are for nothing else. All ranks call it together.
    """
    rank, size = context.comm.rank, grid.size
    groups = [grid.stage(rank), grid.replicas(rank)] if grid.tensor > 1 else [grid.stage(rank)]
    groups = [ranks for ranks in groups if len(ranks) > 1]
    if not apart:
        return [(ranks, Subgroup(context.comm, ranks)) for ranks in groups]
    # Rank r has the number k size + r in the k-th group.
    numbers = [tuple(k * size + r for r in ranks) for k, ranks in enumerate(groups)]
    ends = [
        Endpoint(k * size + rank, len(groups) * size, tuple(n for n in of_group if n != k * size + rank))
        for k, of_group in enumerate(numbers)
    ]
    comms = map(Subgroup, context.new_group("gradients", ends), numbers)
    return list(zip(groups, comms, strict=True))
