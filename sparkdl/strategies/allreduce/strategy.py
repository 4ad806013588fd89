"""Synchronous training among the workers: an allreduce sums their gradients, and every rank makes the same update."""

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
from sparkdl.backends.base import Slots
from sparkdl.comm.compress import Compressor, Uncompressed, break_even
from sparkdl.distributed.context import WorkerContext, WorkerSteps
from sparkdl.distributed.reduce.overlap import MIB, Buckets, BucketSize, ReductionThread
from sparkdl.distributed.reduce.reduction import (
    CompressedSum,
    check_algorithm,
    check_hosts,
    named_memories,
    reducer_for,
    restore_memories,
)
from sparkdl.distributed.reduce.sharded_optimizer import SlicedUpdate
from sparkdl.distributed.state_parts import StateParts
from sparkdl.errors import ConfigError, InvalidValueError
from sparkdl.fields import NON_NEGATIVE
from sparkdl.nn import Exchange
from sparkdl.optim.rule import ElementwiseRule
from sparkdl.strategies.allreduce.deterministic_steps import VirtualSteps
from sparkdl.strategies.allreduce.sharded_embeddings import TableShards
from sparkdl.strategies.allreduce.sparse_steps import ShardedTableSteps, TableSteps
from sparkdl.strategies.base import Strategy
from sparkdl.strategies.peer import PeerStrategy
from sparkdl.train import Step, StepSums, StepVector, Task, apply_update

__all__ = ["AllReduce"]

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class AllReduce(PeerStrategy):
    """Every step sums the gradients of all workers, straight between them, and each makes the same update.

    The result equals that of tree aggregation and of one worker to rounding. `algorithm` "auto" measures at the start
    and chooses by length among those whose sums have the same bits, which then depend on the number of workers alone;
    "fastest" chooses among all, and two runs may differ in their last bits; any other name is one of
    `comm.collectives.ALLREDUCE_ALGORITHMS`.

    bucket_mb: gradients leave in buckets of so many MiB while the backward pass still runs; 0 does without; None tries
    a few sizes in the first steps. shard_optimizer: each worker keeps and updates a slice of the optimizer's state,
    which takes less memory and time, and no overlap. shard_tables: each worker holds a part of the rows of large
    embedding tables, with their slots, and gets from the others what its samples look up; all else is on every worker.
    sync_batch_norm: normalise over the whole minibatch, in place of each worker's part. compressor: how gradients
    travel, in one message and without overlap; what a message leaves out is added to the next (see `comm.compress`).
    """

    algorithm: str = "auto"
    bucket_mb: float | None = field(default=None, metadata=NON_NEGATIVE)
    shard_optimizer: bool = False
    sync_batch_norm: bool = False
    shard_tables: bool = False
    compressor: Compressor = field(default_factory=Uncompressed)

    def __post_init__(self) -> None:
        super().__post_init__()
        check_algorithm(self.algorithm)
        if self.compressor != Uncompressed() and self.shard_optimizer:
            raise InvalidValueError(
                "shard_optimizer reduces gradients in slices, which compressor does not. Give up one."
            )
        if self.shard_tables and (self.shard_optimizer or self.compressor != Uncompressed()):
            raise InvalidValueError(
                "shard_tables has a way of its own to send and to update. Leave out shard_optimizer and compressor."
            )

    def plan(self, workers: int, slots: Slots) -> tuple[Strategy, int]:
        """As `PeerStrategy.plan`."""
        check_hosts(self.algorithm, slots)
        return super().plan(workers, slots)

    def check(self, task: Task, workers: int) -> None:
        """Warns of settings that do nothing here. Errors: ConfigError for an optimizer that cannot spread tables."""
        if self.shard_tables and not isinstance(task.optimizer, ElementwiseRule):
            raise ConfigError(
                f"strategy.shard_tables leaves each worker some rows of a table, and {type(task.optimizer).__name__} "
                "looks at whole tensors. Take an optimizer that treats each weight alone, as adam does."
            )
        if self.shard_tables and task.tables is None:  # which may follow from one day's data
            log.warning(
                "strategy.shard_tables has nothing to spread, so each worker holds the whole model: embedding tables "
                "must have most of the parameters, and 4 times as many rows as the samples of an update look up"
            )
        layout = task.model.layout
        itemsize = np.dtype(task.training.dtype).itemsize
        warning = break_even(self.compressor, layout.num_trainable, itemsize, workers, layout.trainable_segments)[2]
        if warning:
            log.warning("strategy.compressor: %s", warning)

    def state_parts(self, task: Task, workers: int) -> StateParts | None:
        """As `PeerStrategy.state_parts`."""
        if not self.shard_tables or task.tables is None:
            return None
        return TableShards(task.model, task.tables, workers).parts()

    def steps(self, context: WorkerContext) -> WorkerSteps:
        """As `PeerStrategy.steps`."""
        if context.task.training.virtual_workers is not None:
            return VirtualSteps(context)
        if context.task.tables is not None and self.compressor == Uncompressed() and not self.shard_optimizer:
            return (ShardedTableSteps if self.shard_tables else TableSteps)(
                self.algorithm, self.sync_batch_norm, context
            )
        return _AllReduceSteps(self, context)

    def simulated(self, workers: int) -> simulate.SimulatedMode:
        """As `Strategy.simulated`; an optimizer in slices takes the two halves of a ring."""
        if self.shard_optimizer:
            return simulate.SimulatedAllReduce("ring")
        bucket_bytes = None if self.bucket_mb is None else self.bucket_mb * MIB
        return simulate.SimulatedAllReduce(self.algorithm, bucket_bytes, self.compressor)


class _AllReduceSteps(WorkerSteps):
    """One of three ways to reduce: the whole vector, in buckets if they pay; slices of it; or compressed."""

    def __init__(self, strategy: AllReduce, context: WorkerContext) -> None:
        super().__init__(context)
        task, dtype = context.task, context.run.params.dtype
        layout = task.model.layout
        self._reducer = reducer_for(strategy.algorithm, context)
        self._sums = StepVector.over(layout, self._reducer.zeros(StepVector.length(layout), dtype))
        self._reductions = ReductionThread(self.allreduce, context.comm.interrupt)
        self._sliced: SlicedUpdate | None = None
        self._compressed: CompressedSum | None = None
        self._buckets: Buckets | None = None
        self._bucket_size: BucketSize | None = None
        context.worker.exchange = Exchange(allreduce=self._allreduce_now if strategy.sync_batch_norm else None)
        if strategy.compressor != Uncompressed():
            summed = [(self._reducer, layout.trainable_segments)]
            self._compressed = CompressedSum(strategy.compressor, summed, dtype, task.training.seed)
            restore_memories(self._compressed.memories, context, sums_of=task.rows_of(0))
        elif strategy.shard_optimizer:
            self._sliced = SlicedUpdate(task, context.run, context.comm, self.allreduce)
        else:
            self._bucket_size = BucketSize(strategy.bucket_mb, context, context.comm)
            self._cut(self._bucket_size.nbytes)

    def allreduce(self, vec: Array) -> None:
        self._reducer.allreduce(vec)

    def step(self, epoch: int, index: int) -> Step:
        context, sums, started = self.context, self._sums, time.perf_counter()
        part = context.worker.gradient(context.run.params, epoch, index, sums)
        sums.request_stop(context.stop_request is not None)
        made, exposed_s = self._update()
        context.record_time(started, part.data_s, exposed_s)
        if self._bucket_size is not None and self._bucket_size.step_over(time.perf_counter() - started):
            self._cut(self._bucket_size.nbytes)
        context.stop_if_requested(sums.stop_requests)
        return Step(made, part.metrics, part.profile)

    def optimizer_state(self) -> Mapping[str, Array]:
        return super().optimizer_state() if self._sliced is None else self._sliced.optimizer_state()

    def own_state(self) -> Mapping[str, Array]:
        return {} if self._compressed is None else named_memories(self._compressed.memories)

    def figures(self) -> dict[str, Any]:
        return super().figures() | ({} if self._compressed is None else self._compressed.figures())

    def close(self, error: BaseException | None = None) -> None:
        self.context.worker.exchange = Exchange()
        self._reductions.close()

    def _update(self) -> tuple[StepSums, float]:
        """Sum the step vectors of all ranks and update; with the seconds spent on other ranks."""
        context, sums, started, mean = self.context, self._sums, time.perf_counter(), None
        if self._sliced is not None:
            return self._sliced.apply(sums), time.perf_counter() - started
        if self._compressed is not None:
            self.allreduce(sums.rest)  # the weight of the minibatch travels first
            mean = self._compressed.mean(sums, context.run.step)
        elif self._buckets is not None:
            self._buckets.finish()
        else:
            self.allreduce(sums.values)
        exposed_s = time.perf_counter() - started
        return apply_update(context.task, context.run, sums, mean), exposed_s

    def _allreduce_now(self, sums: Array) -> None:
        """Reduce within a pass, in turn with the buckets that are under way."""
        sent: Future[None] = self._reductions.send(sums)
        sent.result()

    def _cut(self, bucket_bytes: int) -> None:
        segments, sums = self.context.task.model.layout.trainable_segments, self._sums
        self._buckets = Buckets.cut(segments, sums.values, sums.rest, bucket_bytes, self._reductions)
        worker, ready = self.context.worker, None if self._buckets is None else self._buckets.ready
        worker.exchange = replace(worker.exchange, ready=ready)
