"""Trainers that sum dense gradients: in buckets, compressed, or scattered over the shards of the optimizer."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Any

from sparkdl._base.typing import Array
from sparkdl.comm.compress import Compressor
from sparkdl.distributed.context import WorkerContext
from sparkdl.distributed.reduce import overlap, reduction
from sparkdl.distributed.reduce.sharded_optimizer import ShardedOptimizerStep
from sparkdl.nn import CommunicationHooks
from sparkdl.strategies.allreduce._replicas import AllReduceSteps
from sparkdl.train import StepStats, apply_update
from sparkdl.train.sparse.exchange import StepGradient


class BucketedTrainer(AllReduceSteps):
    """Sums exact gradients, in one message or in buckets that overlap with the backward pass."""

    def __init__(self, algorithm: str, sync_batch_norm: bool, context: WorkerContext, bucket_mb: float | None) -> None:
        super().__init__(algorithm, sync_batch_norm, context, is_replicated=True)
        self._reductions = overlap.ReductionThread(self.allreduce, context.comm.interrupt)
        context.worker.exchange = CommunicationHooks(allreduce=self._allreduce_blocking if sync_batch_norm else None)
        self._bucket_size = overlap.BucketSizeTuner(bucket_mb, context, context.comm)
        self._rebuild_buckets()

    def reduce_gradient(self, own: StepGradient) -> StepGradient:
        self._finish_sum()
        return own

    def close(self, error: BaseException | None = None) -> None:
        super().close(error)
        self._reductions.close()

    def _run_step(self, epoch: int, index: int) -> StepStats:
        started = time.perf_counter()
        stats = super()._run_step(epoch, index)
        if self._bucket_size.record_step_time(time.perf_counter() - started):
            self._rebuild_buckets()
        return stats

    def _allreduce_blocking(self, sums: Array) -> None:
        """Allreduce batch normalization sums in place, after any queued gradient buckets, and wait for the result."""
        self._reductions.submit_reduction(sums).result()

    def _rebuild_buckets(self) -> None:
        segments = self.context.task.model.layout.trainable_segments
        sums = self._sums
        buckets = overlap.GradientBucketReducer.from_bucket_size(
            segments, sums.values, sums.buffers_and_totals, self._bucket_size.nbytes, self._reductions
        )
        self._finish_sum = partial(self.allreduce, sums.values) if buckets is None else buckets.flush_and_wait
        worker = self.context.worker
        worker.exchange = replace(worker.exchange, ready=None if buckets is None else buckets.mark_gradients_ready)


class CompressedTrainer(AllReduceSteps):
    """Sums compressed gradients. Each rank keeps its own compression error, so no other rank can replace that rank."""

    def __init__(self, algorithm: str, sync_batch_norm: bool, context: WorkerContext, compressor: Compressor) -> None:
        super().__init__(algorithm, sync_batch_norm, context, is_replicated=False)
        fit_spec = context.task
        summed = [(self._reducer, fit_spec.model.layout.trainable_segments)]
        dtype = context.run.params.dtype
        self._compressed = reduction.CompressedGradientReducer(compressor, summed, dtype, fit_spec.training.seed)
        states = self._compressed.compressor_states
        reduction.restore_compressor_states(states, context, summed_residual_divisor=fit_spec.count_rows_in_step(0))

    def reduce_gradient(self, own: StepGradient) -> StepGradient:
        self.allreduce(own.sums.buffers_and_totals)  # compression needs the total sample weight first
        self._compressed.average_gradients(own.sums, self.context.run.step, divisor=self.context.task.divisor)
        return own

    def per_rank_state(self) -> Mapping[str, Array]:
        return reduction.export_compressor_states(self._compressed.compressor_states)

    def collect_epoch_metrics(self) -> dict[str, Any]:
        return super().collect_epoch_metrics() | self._compressed.collect_traffic_metrics()

    def _update(self, total: StepGradient) -> StepStats:
        return apply_update(self.context.task, self.context.run, total.sums, mean=total.sums.gradient)


class ShardedOptimizerTrainer(AllReduceSteps):
    """Runs the update between the ring's two phases, so that each rank keeps only one shard of the optimizer state."""

    def __init__(self, algorithm: str, sync_batch_norm: bool, context: WorkerContext) -> None:
        super().__init__(algorithm, sync_batch_norm, context, is_replicated=False)
        self._sharded = ShardedOptimizerStep(context.task, context.run, context.comm, self.allreduce)

    def reduce_gradient(self, own: StepGradient) -> StepGradient:
        self._sharded.scatter_sums(own.sums)
        return own

    def optimizer_state(self) -> Mapping[str, Array]:
        return self._sharded.optimizer_state()

    def _update(self, total: StepGradient) -> StepStats:
        return self._communicate(self._sharded.update_and_gather, total.sums)
