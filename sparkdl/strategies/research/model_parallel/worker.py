"""The training step of one model-parallel rank."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.comm import Transport
from sparkdl.comm.collectives import allreduce
from sparkdl.comm.compress import Compressor
from sparkdl.comm.transport.subgroup import Subgroup
from sparkdl.distributed.context import WorkerContext, WorkerSteps
from sparkdl.strategies.research.model_parallel.asynchronous import AsyncPipelineRunner
from sparkdl.strategies.research.model_parallel.channels import StageChannels
from sparkdl.strategies.research.model_parallel.division import Partitioning
from sparkdl.strategies.research.model_parallel.passes import MinibatchForwardBackward, PipelineStageRunner
from sparkdl.strategies.research.model_parallel.reduction import StageGradientReducer
from sparkdl.train import StepResult, apply_update
from sparkdl.train.update import ParameterShard


class ModelParallelTrainer(WorkerSteps):
    """Runs training steps on a rank that holds one partition of the model.

    A step runs all microbatches, reduces the loss over all ranks, reduces the gradients over the stage's replicas,
    computes the global gradient norm and applies the optimizer. Asynchronous stages reduce only within the stage.
    """

    _allreduce_algorithm = "recursive_doubling"

    def __init__(
        self,
        division: Partitioning,
        context: WorkerContext,
        recompute: bool,
        bucket_mb: float | None,
        compressor: Compressor,
    ) -> None:
        super().__init__(context)
        grid, rank = division.grid, context.comm.rank
        self._recompute = recompute
        stage = division.build_stage(*grid.get_coordinates(rank)[1:])
        self._busy = np.zeros((grid.pipeline, 2))  # per stage: compute seconds and total seconds
        # The ranks that step in lockstep.
        self._sync_group: Transport = (
            Subgroup(context.comm, grid.get_stage_ranks(rank)) if division.asynchronous else context.comm
        )
        self._reduction = StageGradientReducer(division, context, self._sync_group, bucket_mb, compressor)
        context.own = {}  # free the restored compressor state of the whole stage
        self._sums = self._reduction.sums
        self._own = ParameterShard(
            slice(0, self._sums.trainable), stage.layout.trainable_segments, self._compute_global_gradient_norm
        )
        links = StageChannels.connect(grid, rank, context.new_group, ring=division.chunks > 1)
        self._passes = PipelineStageRunner(division, stage, context, links, self._reduction.mark_gradients_ready)
        self._async_passes: AsyncPipelineRunner | None = None
        if division.asynchronous:
            self._async_passes = AsyncPipelineRunner(self._passes, self._sums.gradient_and_buffer_sums, recompute)

    def step(self, epoch: int, index: int) -> StepResult:
        context, passes, sums, reduction = self.context, self._passes, self._sums, self._reduction
        started = time.perf_counter()
        passes.waited_s = passes.data_s = 0.0
        shared_s = passes.tensor_parallel_seconds
        if self._async_passes is None:
            update = MinibatchForwardBackward(passes, sums.gradient_and_buffer_sums, epoch, index, self._recompute)
            update.run()
        else:
            update = self._async_passes.run(epoch, index)
        busy_s = time.perf_counter() - started - passes.waited_s
        stopping = context.stop_request is not None
        scalars = [update.loss, update.weight, update.rows, stopping, reduction.has_nonfinite_gradient]
        totals = np.array(scalars, np.float64)
        allreduce(self._sync_group, totals, algorithm="recursive_doubling")
        self._busy[passes.place.stage] += busy_s, time.perf_counter() - started
        sums.set_totals(*totals[:3].tolist())
        mean = reduction.sum_over_ranks(context.run.step, bool(totals[4]))
        exposed_s = time.perf_counter() - started - busy_s + passes.tensor_parallel_seconds - shared_s
        summary = apply_update(context.task, context.run, sums, mean, self._own)
        context.record_time_breakdown(started, passes.data_s, exposed_s)
        reduction.record_step_time(time.perf_counter() - started)
        self._handle_stop_requests(index, float(totals[3]))
        return StepResult(summary, update.metrics, update.profile)

    def evaluate(self, params: Array) -> Array:
        sums = self._passes.evaluate()
        self.allreduce(sums)
        return sums

    def get_per_parameter_compressor_state(self) -> Mapping[str, Array]:
        return self._reduction.get_per_parameter_compressor_state()

    def per_rank_state(self) -> Mapping[str, Array]:
        return self._reduction.per_rank_state()

    def collect_epoch_metrics(self) -> dict[str, Any]:
        """Return the epoch's timing metrics, including the idle fraction of each stage."""
        busy, self._busy = self._busy, np.zeros_like(self._busy)
        self.allreduce(busy.reshape(-1))
        idle_share = (1 - busy[:, 0] / np.maximum(busy[:, 1], 1e-9)).tolist()
        record = super().collect_epoch_metrics() | {"idle_share": idle_share}
        record |= self._reduction.collect_traffic_metrics()
        if len(idle_share) > 1:  # stages have different loads, so none is a straggler
            del record["slowest_rank"]
        return record

    def close(self, error: BaseException | None = None) -> None:
        for channel in self._passes.links.list_channels():
            channel.close(error)
        self._reduction.close()

    def _handle_stop_requests(self, index: int, stop_requests: float) -> None:
        """Stop training if any rank asked to. An asynchronous pipeline first finishes its in-flight minibatches."""
        if self._async_passes is None:
            self.context.stop_if_requested(stop_requests)
        elif self._async_passes.is_pipeline_empty:
            self.sync_stop_decision()
        elif stop_requests:  # only first stages see rank 0's request
            self._async_passes.schedule_pipeline_drain(index)

    def _compute_global_gradient_norm(self, grad: Array) -> float:
        """Compute the global gradient norm from this rank's partition."""
        squares = np.array([self._reduction.compute_local_squared_norm(grad)])
        allreduce(self._sync_group, squares, algorithm="recursive_doubling")
        return float(np.sqrt(squares[0]))
