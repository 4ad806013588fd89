"""The strategy that runs `core.ring_allreduce`, with the ring or with another allreduce algorithm."""

from __future__ import annotations

import logging
from dataclasses import dataclass, field, replace

import numpy as np

from sparkdl import simulate
from sparkdl._base.fields import NON_NEGATIVE
from sparkdl._base.logs import question
from sparkdl.backends.base import TaskSlots
from sparkdl.comm.compress import Compressor, Uncompressed
from sparkdl.comm.compress.traffic import estimate_compression_traffic
from sparkdl.distributed.context import WorkerContext, WorkerSteps
from sparkdl.distributed.recovery import SurvivorStates
from sparkdl.distributed.reduce import reduction
from sparkdl.distributed.reduce.overlap import MIB
from sparkdl.distributed.state_parts import StatePartitioning
from sparkdl.strategies.allreduce._replicas import restore_from_replica
from sparkdl.strategies.allreduce.dense_steps import BucketedTrainer, CompressedTrainer, ShardedOptimizerTrainer
from sparkdl.strategies.allreduce.deterministic_steps import VirtualWorkerTrainer
from sparkdl.strategies.allreduce.device_steps import DeviceTrainer
from sparkdl.strategies.allreduce.sharded_embeddings import RoundRobinEmbeddingSharding
from sparkdl.strategies.allreduce.sparse_steps import _create_embedding_trainer
from sparkdl.strategies.base import Strategy
from sparkdl.strategies.compatibility import check_compatibility, check_fit_compatibility
from sparkdl.strategies.peer import PeerStrategy
from sparkdl.strategies.traits import StrategyTraits
from sparkdl.train import FitSpec, TrainState
from sparkdl.train.resident import can_stay_on_device

log = logging.getLogger(__name__)

MIN_BATCH_NORM_ROWS = 8  # statistics of fewer rows harm accuracy (Wu and He 2018, arXiv:1803.08494)


@dataclass(frozen=True)
class AllReduce(PeerStrategy):
    """Sum gradients directly between workers at every step, like PyTorch's DistributedDataParallel.

    The result equals single-worker training up to rounding. `PeerStrategy` describes the network and restart options.
    The strategy name "ring" stands for `AllReduce(algorithm="ring")`.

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

    def _count_fallback_workers(self, fit_spec: FitSpec, workers: int) -> int:
        layout = fit_spec.model.layout
        if self.sync_batch_norm and layout.size > layout.num_trainable:  # the fallback cannot share the statistics
            return min(
                workers, max(1, fit_spec.count_rows_in_step(0) // fit_spec.training.accumulate // MIN_BATCH_NORM_ROWS)
            )
        return workers

    def plan(self, workers: int, slots: TaskSlots) -> tuple[Strategy, int]:
        reduction.check_algorithm_suits_hosts(self.algorithm, slots)
        return super().plan(workers, slots)

    def check(self, task: FitSpec, workers: int) -> None:
        check_fit_compatibility(self, task)
        if self.shard_tables and task.sparse_embeddings is None:  # only a warning: table sizes depend on the data
            question(
                log,
                "strategy.shard_tables has no effect, so each worker holds the whole model. Embedding tables must hold "
                "most of the parameters and 4 times as many rows as one step looks up.",
            )
        layout = task.model.layout
        itemsize = np.dtype(task.training.dtype).itemsize
        warning = estimate_compression_traffic(
            self.compressor, layout.num_trainable, itemsize, workers, layout.trainable_segments
        )[2]
        if warning:
            question(log, "strategy.compressor: %s", warning)

    def get_state_partitioning(self, task: FitSpec, workers: int) -> StatePartitioning | None:
        if not self.shard_tables or task.sparse_embeddings is None:
            return None
        return RoundRobinEmbeddingSharding(task.model, task.sparse_embeddings, workers).build_state_partitioning()

    def recover(self, run: TrainState, survivors: SurvivorStates) -> bool:
        return restore_from_replica(run, survivors)

    def create_worker_steps(self, context: WorkerContext) -> WorkerSteps:
        if context.task.training.virtual_workers is not None:
            return VirtualWorkerTrainer(context)
        if self.compressor != Uncompressed():
            return CompressedTrainer(self.algorithm, self.sync_batch_norm, context, self.compressor)
        if self.shard_optimizer:
            return ShardedOptimizerTrainer(self.algorithm, self.sync_batch_norm, context)
        needs_host = self.shard_tables or (self.sync_batch_norm and context.comm.size > 1)
        if can_stay_on_device(context.task) and not needs_host:
            return DeviceTrainer(self.algorithm, context)
        if context.task.sparse_embeddings is not None:
            return _create_embedding_trainer(self.algorithm, self.sync_batch_norm, self.shard_tables, context)
        return BucketedTrainer(self.algorithm, self.sync_batch_norm, context, self.bucket_mb)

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
        from sparkdl.simulate.synchronous import SimulatedAllReduce

        if self.shard_optimizer:
            return SimulatedAllReduce("ring")
        bucket_bytes = None if self.bucket_mb is None else self.bucket_mb * MIB
        return SimulatedAllReduce(self.algorithm, bucket_bytes, self.compressor)

    def _exchanges_all_to_all(self, fit_spec: FitSpec) -> bool:
        return fit_spec.training.virtual_workers is not None or self.compressor.route == "two_phase"
