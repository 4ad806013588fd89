"""Synchronous data parallelism: an allreduce sums the gradients, and every rank applies the same update."""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping
from concurrent.futures import Future
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from sparkdl import simulate
from sparkdl._typing import Array
from sparkdl.backends.base import TaskSlots
from sparkdl.comm.compress import Compressor, Uncompressed, estimate_compression_traffic
from sparkdl.distributed.context import WorkerContext, WorkerSteps
from sparkdl.distributed.recovery import SurvivorStates
from sparkdl.distributed.reduce import reduction
from sparkdl.distributed.reduce.overlap import MIB, BucketSizeTuner, GradientBucketReducer, ReductionThread
from sparkdl.distributed.reduce.sharded_optimizer import ShardedOptimizerStep
from sparkdl.distributed.state_parts import StatePartitioning
from sparkdl.fields import NON_NEGATIVE
from sparkdl.nn import CommunicationHooks
from sparkdl.optim.muon import Ranks
from sparkdl.strategies.allreduce._replicas import LockstepSteps, restore_from_replica
from sparkdl.strategies.allreduce.deterministic_steps import VirtualWorkerTrainer
from sparkdl.strategies.allreduce.sharded_embeddings import RoundRobinEmbeddingSharding
from sparkdl.strategies.allreduce.sparse_steps import _create_embedding_trainer
from sparkdl.strategies.base import Strategy
from sparkdl.strategies.compatibility import check_compatibility, check_fit_compatibility
from sparkdl.strategies.peer import PeerStrategy
from sparkdl.strategies.traits import StrategyTraits
from sparkdl.train import FitSpec, StepResult, StepStats, StepVector, TrainState, apply_update
from sparkdl.train.divided_muon import divide_orthogonalization
from sparkdl.train.read_ahead import read_ahead

__all__ = ["AllReduce"]

log = logging.getLogger(__name__)

MIN_BATCH_NORM_ROWS = 8  # statistics of fewer rows harm accuracy (Wu and He 2018, arXiv:1803.08494)


@dataclass(frozen=True)
class AllReduce(PeerStrategy):
    """Sum gradients directly between workers at every step, like PyTorch's DistributedDataParallel.

    The result equals single-worker training up to rounding. `PeerStrategy` describes the network and restart options.

    Args:
        algorithm: "auto" benchmarks the algorithms that give bitwise identical sums and picks one per message size.
            On several hosts it reduces within each host first.
            "fastest" considers all algorithms, so two runs may differ by rounding. A name from
            `sparkdl.comm.collectives.ALLREDUCE_ALGORITHMS` selects that algorithm.
        bucket_mb: Size in MiB of the gradient buckets that are reduced during the backward pass. 0 disables the
            overlap, and None tunes the size during the first steps.
        shard_optimizer: Shard the optimizer state across workers (ZeRO stage 1). Saves memory and update time, but
            disables overlap and sparse embedding updates.
        sync_batch_norm: Compute batch normalization statistics over the global minibatch.
        shard_tables: Shard large embedding tables and their optimizer state by row across workers.
        compressor: Gradient compressor from `sparkdl.comm.compress`. Disables overlap.

    Raises:
        ConfigError: If two options are incompatible.
    """

    algorithm: str = "auto"
    bucket_mb: float | None = field(default=None, metadata=NON_NEGATIVE)
    shard_optimizer: bool = False
    sync_batch_norm: bool = False
    shard_tables: bool = False
    compressor: Compressor = field(default_factory=Uncompressed)

    def __post_init__(self) -> None:
        super().__post_init__()
        reduction.check_allreduce_algorithm_name(self.algorithm)
        check_compatibility(self)

    def describe_fallback_changes(self) -> list[str]:
        options = {"sync_batch_norm": self.sync_batch_norm, "compressor": self.compressor != Uncompressed()}
        options["shard_optimizer (and with it the dense updates of large embedding tables)"] = self.shard_optimizer
        return [name for name, enabled in options.items() if enabled]

    def _count_fallback_workers(self, task: FitSpec, workers: int) -> int:
        layout = task.model.layout
        if self.sync_batch_norm and layout.size > layout.num_trainable:  # the fallback cannot share the statistics
            return min(workers, max(1, task.count_rows_in_step(0) // task.training.accumulate // MIN_BATCH_NORM_ROWS))
        return workers

    def plan(self, workers: int, slots: TaskSlots) -> tuple[Strategy, int]:
        reduction.check_algorithm_suits_hosts(self.algorithm, slots)
        return super().plan(workers, slots)

    def check(self, task: FitSpec, workers: int) -> None:
        check_fit_compatibility(self, task)
        if self.shard_tables and task.sparse_embeddings is None:  # only a warning: table sizes depend on the data
            log.warning(
                "strategy.shard_tables has no effect, so each worker holds the whole model. Embedding tables must hold "
                "most of the parameters and 4 times as many rows as one step looks up."
            )
        layout = task.model.layout
        itemsize = np.dtype(task.training.dtype).itemsize
        warning = estimate_compression_traffic(
            self.compressor, layout.num_trainable, itemsize, workers, layout.trainable_segments
        )[2]
        if warning:
            log.warning("strategy.compressor: %s", warning)

    def get_state_partitioning(self, task: FitSpec, workers: int) -> StatePartitioning | None:
        if not self.shard_tables or task.sparse_embeddings is None:
            return None
        return RoundRobinEmbeddingSharding(task.model, task.sparse_embeddings, workers).build_state_partitioning()

    def recover(self, run: TrainState, survivors: SurvivorStates) -> bool:
        return restore_from_replica(run, survivors)

    def create_worker_steps(self, context: WorkerContext) -> WorkerSteps:
        if context.task.training.virtual_workers is not None:
            return VirtualWorkerTrainer(context)
        if (
            context.task.sparse_embeddings is not None
            and self.compressor == Uncompressed()
            and not self.shard_optimizer
        ):
            return _create_embedding_trainer(self.algorithm, self.sync_batch_norm, self.shard_tables, context)
        return _AllReduceTrainer(self, context)

    @property
    def traits(self) -> StrategyTraits:
        is_sharded = self.shard_optimizer or self.shard_tables
        return super().traits._replace(
            is_resizable=not is_sharded,
            suits_large_batches=not (is_sharded or self.sync_batch_norm) and self.compressor == Uncompressed(),
            state="one_optimizer" if self.shard_optimizer else "replicated",
            synchronize_batch_norm=lambda: replace(self, sync_batch_norm=True),
            balances_tokens=True,
        )

    def simulated(self, workers: int) -> simulate.SimulatedStrategy:
        if self.shard_optimizer:
            return simulate.SimulatedAllReduce("ring")
        bucket_bytes = None if self.bucket_mb is None else self.bucket_mb * MIB
        return simulate.SimulatedAllReduce(self.algorithm, bucket_bytes, self.compressor)

    def _exchanges_all_to_all(self, task: FitSpec) -> bool:
        return task.training.virtual_workers is not None or self.compressor.route == "two_phase"


class _AllReduceTrainer(LockstepSteps):
    """Runs data-parallel training steps on one rank, exchanging the gradients of all parameters.

    Gradients are allreduced in buckets, compressed, or reduce-scattered for a sharded optimizer.
    """

    def __init__(self, strategy: AllReduce, context: WorkerContext) -> None:
        # Compressor residuals and shards of the optimizer state exist on one rank only.
        super().__init__(context, is_replicated=strategy.compressor == Uncompressed() and not strategy.shard_optimizer)
        task = context.task
        dtype = context.run.params.dtype
        layout = task.model.layout
        self._reducer = reduction.create_reducer(strategy.algorithm, context)
        self._sums = StepVector.wrap_array(
            layout, self._reducer.allocate_shared_zeros(StepVector.compute_buffer_length(layout), dtype)
        )
        self._reductions = ReductionThread(self.allreduce, context.comm.interrupt)
        self._update_task = task
        self._sharded: ShardedOptimizerStep | None = None
        self._compressed: reduction.CompressedGradientReducer | None = None
        self._buckets: GradientBucketReducer | None = None
        self._bucket_size: BucketSizeTuner | None = None
        context.worker.exchange = CommunicationHooks(
            allreduce=self._allreduce_blocking if strategy.sync_batch_norm else None
        )
        if strategy.compressor != Uncompressed():
            summed = [(self._reducer, layout.trainable_segments)]
            self._compressed = reduction.CompressedGradientReducer(
                strategy.compressor, summed, dtype, task.training.seed
            )
            reduction.restore_compressor_states(
                self._compressed.compressor_states, context, legacy_residual_divisor=task.count_rows_in_step(0)
            )
        elif strategy.shard_optimizer:
            self._sharded = ShardedOptimizerStep(task, context.run, context.comm, self.allreduce)
        else:
            ranks = Ranks(context.comm.rank, context.comm.size, self.allreduce)
            self._update_task = divide_orthogonalization(task, ranks)
            self._bucket_size = BucketSizeTuner(strategy.bucket_mb, context, context.comm)
            self._rebuild_buckets(self._bucket_size.nbytes)

    def allreduce(self, vec: Array) -> None:
        self._reducer.allreduce(vec)

    def step(self, epoch: int, index: int) -> StepResult:
        context = self.context
        sums = self._sums
        started = time.perf_counter()
        read_s = read_ahead(context.worker, epoch, index)
        part = context.worker.gradient(context.run.params, epoch, index, sums)
        sums.request_stop(context.stop_request is not None)
        summary, exposed_s = self._reduce_and_apply_update()
        self._record_global_loss(part.metrics, summary)
        context.record_time_breakdown(started, read_s + part.data_s, exposed_s)
        if self._bucket_size is not None and self._bucket_size.record_step_time(time.perf_counter() - started - read_s):
            self._rebuild_buckets(self._bucket_size.nbytes)
        context.stop_if_requested(sums.num_stop_requests)
        return StepResult(summary, part.metrics, part.profile)

    def optimizer_state(self) -> Mapping[str, Array]:
        return super().optimizer_state() if self._sharded is None else self._sharded.optimizer_state()

    def per_rank_state(self) -> Mapping[str, Array]:
        return (
            {} if self._compressed is None else reduction.export_compressor_states(self._compressed.compressor_states)
        )

    def collect_epoch_metrics(self) -> dict[str, Any]:
        return super().collect_epoch_metrics() | (
            {} if self._compressed is None else self._compressed.collect_traffic_metrics()
        )

    def close(self, error: BaseException | None = None) -> None:
        self.context.worker.exchange = CommunicationHooks()
        self._reductions.close()

    def _reduce_and_apply_update(self) -> tuple[StepStats, float]:
        """Allreduce the gradients and run the optimizer. Return the step statistics and the communication time."""
        context = self.context
        sums = self._sums
        started = time.perf_counter()
        mean = None
        if self._sharded is not None:
            return self._sharded.apply(sums), time.perf_counter() - started
        if self._compressed is not None:
            self.allreduce(sums.buffers_and_totals)  # compression needs the total sample weight first
            mean = self._compressed.average_gradients(sums, context.run.step, divisor=context.task.divisor)
        elif self._buckets is not None:
            self._buckets.flush_and_wait()
        else:
            self.allreduce(sums.values)
        exposed_s = time.perf_counter() - started
        return apply_update(self._update_task, context.run, sums, mean), exposed_s

    def _allreduce_blocking(self, sums: Array) -> None:
        """Allreduce batch normalization sums in place, after any queued gradient buckets, and wait for the result."""
        sent: Future[None] = self._reductions.submit_reduction(sums)
        sent.result()

    def _rebuild_buckets(self, bucket_bytes: int) -> None:
        segments = self.context.task.model.layout.trainable_segments
        sums = self._sums
        self._buckets = GradientBucketReducer.from_bucket_size(
            segments, sums.values, sums.buffers_and_totals, bucket_bytes, self._reductions
        )
        worker = self.context.worker
        ready = None if self._buckets is None else self._buckets.mark_gradients_ready
        worker.exchange = replace(worker.exchange, ready=ready)
