"""Gradient compression with error feedback for one pipeline stage."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from zlib import crc32

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.comm.compress import Compressor
from sparkdl.comm.compress.base import is_finite
from sparkdl.core.ring_allreduce import chunk_bounds
from sparkdl.distributed.context import WorkerContext
from sparkdl.distributed.reduce.reduction import MEMORY, CompressedGradientReducer
from sparkdl.strategies.research.model_parallel.group_sum import GroupGradientReducer
from sparkdl.train import StepVector

RESIDUAL_KEY = f"{MEMORY}0/residual"


class CompressedStageReducer:
    """Averages a pipeline stage's gradients, with compression, over the ranks that hold the same parameters.

    Each rank's accumulated compression error is checkpointed at its parameters' positions in the full model, so
    training can resume with another partitioning or strategy.
    """

    def __init__(
        self, compressor: Compressor, groups: Sequence[GroupGradientReducer], size: int, context: WorkerContext
    ) -> None:
        self._size, self._dtype = size, context.run.params.dtype
        summed = [(group.reducer, group.segments) for group in groups]
        self._sum = CompressedGradientReducer(compressor, summed, self._dtype, context.task.training.seed)
        self._divisor = context.task.divisor
        self.figures = self._sum.collect_traffic_metrics
        self._vectors = compressor.error_feedback_policy.init(0, self._dtype).keys()  # names of the per-parameter state
        # The key identifies the group and its parameters, so either all of its ranks restore the state or none does.
        self._labels = [crc32(repr((compressor, group.ranks, group.segments)).encode()) for group in groups]
        self._leftover: Array | None = None  # restored residual of parameters that are no longer replicated
        self._restore_compressor_state(context)

    def average_gradients(self, sums: StepVector, step: int) -> Array:
        """Compute the mean gradient over all ranks, with compression.

        After a restart with a different worker layout, the saved error-feedback residual is added once.
        """
        mean = self._sum.average_gradients(sums, step, divisor=self._divisor)
        if self._leftover is not None and sums.sample_weight_sum > 0 and is_finite(mean):
            mean += self._leftover
            self._leftover = None
        return mean

    def get_per_parameter_state(self) -> Mapping[str, Array]:
        """Return the gradient compressor's state vectors that have one entry per parameter stored on this rank."""
        arrays = {} if self._leftover is None else {RESIDUAL_KEY: self._leftover.copy()}
        for where, _, state in self._sum.pieces:
            for name in self._vectors:
                arrays.setdefault(f"{MEMORY}0/{name}", np.zeros(self._size, self._dtype))[where] = state[name]
        return arrays

    def per_rank_state(self) -> Mapping[str, Array]:
        """Return the compressor state that is not per parameter, such as PowerSGD factors."""
        return {name: a for arrays in self._iter_non_parameter_compressor_state() for name, a in arrays.items()}

    def _iter_non_parameter_compressor_state(self) -> Iterator[dict[str, Array]]:
        """For each process group, yield the compressor state that is not per parameter, such as PowerSGD factors."""
        for label, state in zip(self._labels, self._sum.compressor_states, strict=True):
            yield {f"compressor/{label}/{name}": a for name, a in state.items() if name not in self._vectors}

    def _restore_compressor_state(self, context: WorkerContext) -> None:
        """Restore compressor state after a restart, spreading saved residuals evenly over the ranks."""
        for others in self._iter_non_parameter_compressor_state():
            context.restore_rank_state(others)
        alone = np.ones(self._size, bool)
        for where, reducer, state in self._sum.pieces:
            alone[where] = False
            ends = chunk_bounds(len(self._get_saved_state(context, "residual")), reducer.transport.size)
            own = slice(*ends[reducer.transport.rank :][:2])
            for name in self._vectors:
                state[name][...] = self._get_saved_state(context, name)[own, where].sum(axis=0)
        leftover = self._get_saved_state(context, "residual").sum(axis=0) * alone
        if leftover.any():
            self._leftover = leftover

    def _get_saved_state(self, context: WorkerContext, name: str) -> Array:
        """Return a checkpointed gradient compressor array for this pipeline stage, shape (ranks, parameters)."""
        rows = context.own.get(f"{MEMORY}0/{name}", np.empty(0))
        return rows if rows.shape[1:] == (self._size,) else np.empty((0, self._size), self._dtype)
