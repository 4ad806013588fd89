"""One rank's steps where a model is spread over several ranks."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.comm import Transport, recursive_doubling_allreduce
from sparkdl.comm.compress import Compressor
from sparkdl.comm.transport.subgroup import Subgroup
from sparkdl.distributed.context import WorkerContext, WorkerSteps
from sparkdl.strategies.model_parallel.asynchronous import AsynchronousPasses
from sparkdl.strategies.model_parallel.channels import StageChannels
from sparkdl.strategies.model_parallel.division import Division
from sparkdl.strategies.model_parallel.passes import StagePasses, UpdatePasses
from sparkdl.strategies.model_parallel.reduction import StageReduction
from sparkdl.train import Step, apply_update
from sparkdl.train.update import OwnSlice

__all__ = ["ModelParallelSteps"]


class ModelParallelSteps(WorkerSteps):
    """The steps of one rank, which holds parameters, gradients and slots of its own stage alone.

    An update: the passes of all microbatches; a sum of the minibatch's few figures over all ranks; a sum of the
    gradients over the replicas of the stage, which may begin during the last backward pass; a sum for the norm of the
    whole gradient; the optimizer's rule. Asynchronous stages do all this without the others: theirs is the norm of
    their own part.
    """

    def __init__(
        self,
        division: Division,
        context: WorkerContext,
        recompute: bool,
        bucket_mb: float | None,
        compressor: Compressor,
    ) -> None:
        super().__init__(context)
        grid, rank = division.grid, context.comm.rank
        self._recompute = recompute
        stage = division.stage(*grid.place(rank)[1:])
        self._busy = np.zeros((grid.pipeline, 2))  # seconds by stage: in which it computed, and of its passes in all
        # The ranks that make an update together.
        self._together: Transport = Subgroup(context.comm, grid.stage(rank)) if division.asynchronous else context.comm
        self._reduction = StageReduction(division, context, self._together, bucket_mb, compressor)
        context.own = {}  # has been read, and is as large as what all workers of the stage remember
        self._sums = self._reduction.sums
        self._own = OwnSlice(slice(0, self._sums.trainable), stage.layout.trainable_segments, self._norm)
        links = StageChannels.connect(grid, rank, context.new_group, ring=division.chunks > 1)
        self._passes = StagePasses(division, stage, context, links, self._reduction.ready)
        self._flowing = AsynchronousPasses(self._passes, self._sums.sums, recompute) if division.asynchronous else None

    def allreduce(self, vec: Array) -> None:
        recursive_doubling_allreduce(self.context.comm, vec)

    def step(self, epoch: int, index: int) -> Step:
        context, passes, sums, reduction = self.context, self._passes, self._sums, self._reduction
        started = time.perf_counter()
        passes.waited_s = passes.data_s = 0.0
        shared_s = passes.shared_s
        if self._flowing is None:
            update = UpdatePasses(passes, sums.sums, epoch, index, self._recompute)
            update.run()
        else:
            update = self._flowing.run(epoch, index)
        busy_s = time.perf_counter() - started - passes.waited_s
        stopping = context.stop_request is not None
        figures = np.array([update.loss, update.weight, update.rows, stopping, reduction.is_spoilt], np.float64)
        recursive_doubling_allreduce(self._together, figures)
        self._busy[passes.place.stage] += busy_s, time.perf_counter() - started
        sums.set_figures(*figures[:3].tolist())
        mean = reduction.add_up(context.run.step, bool(figures[4]))
        exposed_s = time.perf_counter() - started - busy_s + passes.shared_s - shared_s
        made = apply_update(context.task, context.run, sums, mean, self._own)
        context.record_time(started, passes.data_s, exposed_s)
        reduction.step_over(time.perf_counter() - started)
        self._heed(index, float(figures[3]))
        return Step(made, update.metrics, update.profile)

    def evaluate(self, params: Array) -> Array:
        sums = self._passes.evaluate()
        self.allreduce(sums)
        return sums

    def part_state(self) -> Mapping[str, Array]:
        return self._reduction.part_state()

    def own_state(self) -> Mapping[str, Array]:
        return self._reduction.own_state()

    def figures(self) -> dict[str, Any]:
        """As `WorkerSteps.figures`, and the share of the passes in which each stage waited."""
        busy, self._busy = self._busy, np.zeros_like(self._busy)
        self.allreduce(busy.reshape(-1))
        idle_share = (1 - busy[:, 0] / np.maximum(busy[:, 1], 1e-9)).tolist()
        found = super().figures() | {"idle_share": idle_share} | self._reduction.figures()
        if len(idle_share) > 1:  # stages wait for each other whoever is slow
            del found["slowest_rank"]
        return found

    def close(self, error: BaseException | None = None) -> None:
        for channel in self._passes.links.all():
            channel.close(error)
        self._reduction.close()

    def _heed(self, index: int, stop_requests: float) -> None:
        """Stops the run where that was asked for: asynchronous stages once the pipeline is drained."""
        if self._flowing is None:
            self.context.stop_if_requested(stop_requests)
        elif self._flowing.drained:
            self.agree()
        elif stop_requests:  # of rank 0, so in first stages
            self._flowing.drain(index)

    def _norm(self, grad: Array) -> float:
        """Returns the norm of the whole gradient, given this stage's part of it."""
        squares = np.array([self._reduction.square(grad)])
        recursive_doubling_allreduce(self._together, squares)
        return float(np.sqrt(squares[0]))
