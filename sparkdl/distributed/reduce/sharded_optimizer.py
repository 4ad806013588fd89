"""Optimizer state sharding: each rank keeps the state of one parameter shard and updates only that shard.

Rajbhandari et al., "ZeRO: Memory Optimizations Toward Training Trillion Parameter Models" (arXiv:1910.02054), stage 1.
Bytes on the wire are those of a ring allreduce; the optimizer's memory and time are divided by the number of ranks.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.comm import Transport, allgather, reduce_scatter
from sparkdl.comm.collectives import allgatherv
from sparkdl.nn.layout import Layout, ParameterSegment
from sparkdl.optim import Optimizer
from sparkdl.optim.blocks import norm
from sparkdl.optim.groups import ElementwiseOptimizer
from sparkdl.train import FitSpec, StepStats, StepVector, TrainState, apply_update
from sparkdl.train.update import ParameterShard


def compute_shard_boundaries(
    optimizer: Optimizer, layout: Layout, size: int, keep_tensors_whole: bool = False
) -> tuple[int, ...]:
    """Compute the size + 1 boundaries that divide the parameters among the ranks.

    No tensor is split if `keep_tensors_whole` is true or the optimizer works layer by layer.
    """
    n = layout.num_trainable
    even = [n * r // size for r in range(size + 1)]
    if isinstance(optimizer, ElementwiseOptimizer) and not keep_tensors_whole:
        return tuple(even)
    ends = np.array([0, *(s.stop for s in layout.trainable_segments)])
    return tuple(int(ends[np.argmin(abs(ends - at))]) for at in even)


class ShardedOptimizerStep:
    """An optimizer step sharded across ranks, after which all ranks have the same parameters.

    `run.opt_state` shrinks to this rank's shard; `optimizer_state` reassembles the full state.
    """

    def __init__(self, fit_spec: FitSpec, run: TrainState, comm: Transport, allreduce: Callable[[Array], None]) -> None:
        self._fit_spec, self._run, self._comm, self._allreduce = fit_spec, run, comm, allreduce
        layout = fit_spec.model.layout
        self._bounds = compute_shard_boundaries(fit_spec.optimizer, layout, comm.size)
        own = slice(self._bounds[comm.rank], self._bounds[comm.rank + 1])
        segments = tuple(restrict_segments_to_range(layout, own))
        self._own = ParameterShard(own, segments, self._compute_global_gradient_norm)
        self._sliced = set(run.opt_state) - {"t"}  # t is the step counter
        for name in self._sliced:
            run.opt_state[name] = run.opt_state[name][own].copy()

    def apply(self, sums: StepVector) -> StepStats:
        """Reduce-scatter the gradients, update the local shard and allgather the parameters, in place."""
        self.scatter_sums(sums)
        return self.update_and_gather(sums)

    def scatter_sums(self, sums: StepVector) -> None:
        """Reduce-scatter the gradient, and allreduce the buffers and the step's totals, in place."""
        reduce_scatter(self._comm, sums.gradient, bounds=self._bounds)
        self._allreduce(sums.buffers_and_totals)

    def update_and_gather(self, sums: StepVector) -> StepStats:
        """Update this rank's parameter shard after `scatter_sums`, then allgather the parameters in place."""
        mean = sums.average_gradient_in_place(sums.gradient[self._own.where], divisor=self._fit_spec.divisor)
        summary = apply_update(self._fit_spec, self._run, sums, mean, self._own)
        allgather(self._comm, self._run.params[: self._bounds[-1]], self._bounds)
        return summary

    def optimizer_state(self) -> Mapping[str, Array]:
        """Gather the full optimizer state on all ranks."""
        whole = {
            name: np.concatenate(allgatherv(self._comm, self._run.opt_state[name])) for name in sorted(self._sliced)
        }
        return self._run.opt_state | whole

    def _compute_global_gradient_norm(self, grad: Array) -> float:
        """Compute the global gradient norm from this rank's shard."""
        squares = np.array([norm(grad) ** 2])
        self._allreduce(squares)
        return float(np.sqrt(squares[0]))


def restrict_segments_to_range(layout: Layout, shard_range: slice) -> list[ParameterSegment]:
    """Return the parts of the trainable parameters inside this rank's shard, with shard-relative offsets."""
    parts = []
    for s in layout.trainable_segments:
        start, stop = max(s.start, shard_range.start), min(s.stop, shard_range.stop)
        if start < stop:
            parts.append(s._replace(start=start - shard_range.start, stop=stop - shard_range.start))
    return parts
