"""Gradient reduction for one pipeline stage."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.backends.base import GroupMembership
from sparkdl.comm import Transport
from sparkdl.comm.compress import Compressor, Uncompressed
from sparkdl.comm.compress.base import is_finite
from sparkdl.comm.transport.subgroup import Subgroup
from sparkdl.distributed.context import WorkerContext
from sparkdl.distributed.reduce.overlap import BucketSizeTuner
from sparkdl.optim.blocks import norm
from sparkdl.strategies.research.model_parallel.compression import CompressedStageReducer
from sparkdl.strategies.research.model_parallel.division import Partitioning
from sparkdl.strategies.research.model_parallel.grid import ProcessGrid
from sparkdl.strategies.research.model_parallel.group_sum import GroupGradientReducer
from sparkdl.train import StepVector


class StageGradientReducer:
    """Allreduces the gradients of one pipeline stage.

    Gradients of tensor-parallel parameters are summed over the data-parallel replicas. Other gradients are summed over
    all ranks of the stage, because each rank computes them from its own samples only. With gradient buckets, these two
    reductions have separate connections and threads. `together` is the process group of the ranks that step in
    lockstep, which agree on the bucket size.
    """

    def __init__(
        self,
        division: Partitioning,
        context: WorkerContext,
        together: Transport,
        bucket_mb: float | None,
        compressor: Compressor,
    ) -> None:
        grid, dtype = division.grid, context.run.params.dtype
        replica, number, own = grid.get_coordinates(context.comm.rank)
        stages = [division.build_stage(number, t) for t in range(grid.tensor)]
        layout, parts = stages[own].layout, stages[own].replicated_and_sharded_tensors
        compresses = compressor != Uncompressed()
        self._size = BucketSizeTuner(0 if compresses or grid.data * grid.tensor == 1 else bucket_mb, context, together)
        shared = zip(_create_gradient_process_groups(grid, context, self._size.may_overlap), parts, strict=False)
        self._groups = [GroupGradientReducer(context, ranks, comm, part) for (ranks, comm), part in shared if part]

        length = max(StepVector.compute_buffer_length(stage.layout) for stage in stages)  # shared buffers must be equal
        values = (
            self._groups[0].reducer.allocate_shared_zeros(length, dtype) if self._groups else np.zeros(length, dtype)
        )
        self.sums = StepVector.wrap_array(layout, values[: StepVector.compute_buffer_length(layout)])
        self._compression: CompressedStageReducer | None = None
        if compresses:
            self._compression = CompressedStageReducer(compressor, self._groups, layout.num_trainable, context)
        common = max((s.stop for s in parts[0] if s.trainable), default=0)
        self._counted = slice(0, 0) if replica else slice(common if own else 0, layout.num_trainable)
        self._rebuild_buckets()

    def mark_gradients_ready(self, path: str) -> None:
        """Mark the gradients of the layer at `path` as complete, so that they can be sent."""
        for group in self._groups:
            group.mark_gradients_ready(path)

    @property
    def has_nonfinite_gradient(self) -> bool:
        """Whether this rank's gradients are non-finite and would corrupt the compressor state."""
        return self._compression is not None and not is_finite(self.sums.gradient)

    def sum_over_ranks(self, step: int, spoilt: bool) -> Array | None:
        """Complete the gradient allreduce in `self.sums`. Return the mean gradient if compressing, otherwise None.

        The loss and the total sample weight must already be summed over the ranks. `spoilt` means that some rank has a
        non-finite gradient, in which case no compressed gradient is sent.
        """
        if self._compression is None:
            for group in self._groups:
                group.sum_over_ranks(self.sums.gradient_and_buffer_sums)
            return None
        for group in self._groups:
            group.allreduce_buffers(self.sums.gradient_and_buffer_sums)
        if spoilt:
            self.sums.gradient.fill(np.nan)
            return self.sums.gradient
        return self._compression.average_gradients(self.sums, step)

    def record_step_time(self, seconds: float) -> None:
        """Record a step time for bucket size tuning. All ranks must call this."""
        if self._size.record_step_time(seconds):
            self._rebuild_buckets()

    def compute_local_squared_norm(self, grad: Array) -> float:
        """Return this rank's share of the squared gradient norm, counting each parameter once."""
        length = norm(grad[self._counted])
        return length * length

    def get_per_parameter_compressor_state(self) -> Mapping[str, Array]:
        """Return the gradient compressor's state vectors that have one entry per parameter stored on this rank."""
        return {} if self._compression is None else self._compression.get_per_parameter_state()

    def per_rank_state(self) -> Mapping[str, Array]:
        """Return the gradient compressor's state that is not per parameter, such as PowerSGD factors."""
        return {} if self._compression is None else self._compression.per_rank_state()

    def collect_traffic_metrics(self) -> dict[str, Any]:
        """Return the epoch's traffic metrics if gradients are compressed."""
        return {} if self._compression is None else self._compression.figures()

    def close(self) -> None:
        """Stop the reduction threads."""
        for group in self._groups:
            group.close()

    def _rebuild_buckets(self) -> None:
        for group in self._groups:
            group.set_bucket_size(self.sums.gradient_and_buffer_sums, self._size.nbytes)


def _create_gradient_process_groups(
    grid: ProcessGrid, context: WorkerContext, separate_connections: bool
) -> list[tuple[tuple[int, ...], Transport]]:
    """Create the process groups for replicated and for sharded parameters. Collective.

    With `separate_connections`, each group opens new connections instead of sharing those of `context.comm`.
    """
    rank, size = context.comm.rank, grid.size
    groups = [grid.get_stage_ranks(rank)]
    if grid.tensor > 1:
        groups.append(grid.get_data_parallel_ranks(rank))
    groups = [ranks for ranks in groups if len(ranks) > 1]
    if not separate_connections:
        return [(ranks, Subgroup(context.comm, ranks)) for ranks in groups]
    # Rank r has the number k size + r in the k-th group.
    numbers = [tuple(k * size + r for r in ranks) for k, ranks in enumerate(groups)]
    ends = [
        GroupMembership(k * size + rank, len(groups) * size, tuple(n for n in of_group if n != k * size + rank))
        for k, of_group in enumerate(numbers)
    ]
    comms = map(Subgroup, context.new_group("gradients", ends), numbers)
    return list(zip(groups, comms, strict=True))
