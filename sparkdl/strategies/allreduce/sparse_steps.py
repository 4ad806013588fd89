"""Allreduce with sparse embedding updates: a step exchanges and updates only the rows that it looks up.

Embedding tables are either replicated or sharded. Sharding gives the hybrid parallelism of DLRM (Naumov et al. 2019,
arXiv:1906.00091), with model-parallel embeddings and a data-parallel dense network.

With replicated tables, every rank exchanges and updates the rows of the whole global minibatch, and more ranks do not
shorten that work. From `MIN_RANKS_FOR_OWNERS` ranks on, each row is therefore updated by one owner, as with sharding.
"""

from __future__ import annotations

import math
import time
from abc import abstractmethod
from collections.abc import Callable
from dataclasses import replace

import numpy as np

from sparkdl._typing import Array
from sparkdl.comm import allgatherv, recursive_doubling_allreduce
from sparkdl.distributed.context import WorkerContext, WorkerSteps, gather_rank_state, split_rank_state
from sparkdl.distributed.reduce.reduction import create_reducer
from sparkdl.nn import CommunicationHooks
from sparkdl.optim.clip import norm
from sparkdl.strategies.allreduce.sharded_embeddings import (
    RoundRobinEmbeddingSharding,
    ShardedEmbeddingLookup,
    _read_rows,
    _write_rows,
)
from sparkdl.train import StepResult, StepVector
from sparkdl.train.read_ahead import read_ahead
from sparkdl.train.sparse.dirty_rows import EmbeddingRowSelection
from sparkdl.train.sparse.working_set import EmbeddingWorkingSet

__all__ = ["ReplicatedEmbeddingTrainer", "ShardedEmbeddingTrainer"]

MIN_RANKS_FOR_OWNERS = 8


def _create_embedding_trainer(
    algorithm: str, sync_batch_norm: bool, shard_tables: bool, context: WorkerContext
) -> WorkerSteps:
    if shard_tables:
        return ShardedEmbeddingTrainer(algorithm, sync_batch_norm, context)
    if context.comm.size >= MIN_RANKS_FOR_OWNERS:
        return _OwnedRowsTrainer(algorithm, sync_batch_norm, context)
    return ReplicatedEmbeddingTrainer(algorithm, sync_batch_norm, context)


class _BaseEmbeddingTrainer(WorkerSteps):
    """Base class of training steps with sparse embedding updates. Sets up allreduce and synchronized BatchNorm."""

    def __init__(self, algorithm: str, sync_batch_norm: bool, context: WorkerContext) -> None:
        super().__init__(context)
        self._reducer = create_reducer(algorithm, context)
        context.worker.exchange = CommunicationHooks(allreduce=self.allreduce if sync_batch_norm else None)

    def allreduce(self, vec: Array) -> None:
        self._reducer.allreduce(vec)

    def close(self, error: BaseException | None = None) -> None:
        self.context.worker.exchange = CommunicationHooks()


class ReplicatedEmbeddingTrainer(_BaseEmbeddingTrainer):
    """Runs training steps in which every rank holds a full copy of the embedding tables.

    Only the embedding rows that some rank's minibatch looks up are allreduced and updated.
    """

    def step(self, epoch: int, index: int) -> StepResult:
        context, run, started = self.context, self.context.run, time.perf_counter()
        read_s = read_ahead(context.worker, epoch, index)
        own = context.worker.prefetch_minibatches(epoch, index)
        assert own is not None
        asked = time.perf_counter()
        working = own.union_with_rows([np.concatenate(allgatherv(context.comm, own.rows))])
        exposed_s = time.perf_counter() - asked
        sums = StepVector.empty(working.layout, run.params.dtype)
        part = context.worker.gradient(
            context.worker.gather_used_parameters(working, run.params), epoch, index, sums, working
        )
        sums.request_stop(context.stop_request is not None)
        sent = time.perf_counter()
        self.allreduce(sums.values)
        exposed_s += time.perf_counter() - sent
        summary = working.apply_optimizer_step(context.task, run, sums)
        context.record_time_breakdown(started, read_s + part.data_s, exposed_s)
        context.stop_if_requested(sums.num_stop_requests)
        return StepResult(summary, part.metrics, part.profile, changed=working.rows)

    def changed_embedding_rows(self) -> EmbeddingRowSelection | None:
        return self.context.run.changed_rows()


class _RoutedEmbeddingTrainer(_BaseEmbeddingTrainer):
    """Base class of training steps in which each embedding row has one owner, which serves and updates it."""

    _held: EmbeddingWorkingSet  # describes this rank's parameter vector, and selects no rows

    def __init__(self, algorithm: str, sync_batch_norm: bool, context: WorkerContext) -> None:
        super().__init__(algorithm, sync_batch_norm, context)
        task = context.task
        assert task.sparse_embeddings is not None
        self._shards = RoundRobinEmbeddingSharding(task.model, task.sparse_embeddings, context.comm.size)

    @abstractmethod
    def _record_update(self, rows: Array) -> Array | None:
        """Note that a step has changed these rows of this rank's tables, and return its `StepResult.changed`."""

    def step(self, epoch: int, index: int) -> StepResult:
        context, run, started = self.context, self.context.run, time.perf_counter()
        read_s = read_ahead(context.worker, epoch, index)
        needed_rows = context.worker.prefetch_minibatches(epoch, index)
        assert needed_rows is not None
        lookup_started = time.perf_counter()
        lookup = self._create_embedding_lookup(needed_rows)
        held = lookup.held.gather_from_full_vector(run.params)
        params = lookup.fetch_batch_parameters(held)
        exposed_s = time.perf_counter() - lookup_started
        sums = StepVector.empty(needed_rows.layout, params.dtype)
        part = context.worker.gradient(params, epoch, index, sums, needed_rows)
        sums.request_stop(context.stop_request is not None)
        sent = time.perf_counter()
        total = lookup.reduce_gradients(sums, self.allreduce)
        stop_requests = total.num_stop_requests
        exposed_s += time.perf_counter() - sent
        summary = lookup.held.apply_optimizer_step(
            context.task, run, total, held, self._build_gradient_norm_function(lookup.held)
        )
        context.record_time_breakdown(started, read_s + part.data_s, exposed_s)
        context.stop_if_requested(stop_requests)
        return StepResult(summary, part.metrics, part.profile, changed=self._record_update(lookup.held.rows))

    def evaluate(self, params: Array) -> Array:
        """Compute validation metrics. A rank that runs out of data keeps sending embedding rows to the others."""
        worker, task = self.context.worker, self.context.task
        assert task.sparse_embeddings is not None

        def predict_batch(x: Array) -> Array:
            self._count_active_ranks(1)
            needed_rows = EmbeddingWorkingSet.from_samples(task.model, self._shards.tables, [x])
            return worker.threads.compute_model_outputs(
                needed_rows.reduced_model, self._fetch_params(needed_rows), needed_rows.remap_sample_indices(x)
            )

        sums = worker.evaluate(params, predict_batch).metrics
        nothing = EmbeddingWorkingSet(task.model, task.sparse_embeddings, np.empty(0, np.int64))
        while self._count_active_ranks(0):
            self._fetch_params(nothing)
        self.allreduce(sums)
        return sums

    def _fetch_params(self, needed_rows: EmbeddingWorkingSet) -> Array:
        lookup = self._create_embedding_lookup(needed_rows)
        return lookup.fetch_batch_parameters(lookup.held.gather_from_full_vector(self.context.run.params))

    def _create_embedding_lookup(self, needed_rows: EmbeddingWorkingSet) -> ShardedEmbeddingLookup:
        return ShardedEmbeddingLookup(self.context.comm, self._shards, self._held, needed_rows)

    def _count_active_ranks(self, is_active: int) -> int:
        """Count the ranks that still have validation rows."""
        count = np.array([is_active])
        recursive_doubling_allreduce(self.context.comm, count)
        return int(count[0])

    def _build_gradient_norm_function(self, local_rows: EmbeddingWorkingSet) -> Callable[[Array], float]:
        """Build the global gradient norm function. Replicated parameters count on rank 0 only."""

        def compute_global_norm(gradient: Array) -> float:
            parts = [local_rows.gather_row_values(gradient, np.arange(len(local_rows.rows)))]
            parts += [local_rows.copy_dense_entries(gradient)] if self.context.comm.rank == 0 else []
            squares = np.array([math.fsum(norm(part) ** 2 for part in parts)])
            recursive_doubling_allreduce(self.context.comm, squares)
            return math.sqrt(squares[0])

        return compute_global_norm


class ShardedEmbeddingTrainer(_RoutedEmbeddingTrainer):
    """Runs training steps in which each rank stores only some embedding rows and their optimizer state."""

    def __init__(self, algorithm: str, sync_batch_norm: bool, context: WorkerContext) -> None:
        super().__init__(algorithm, sync_batch_norm, context)
        self._held = self._shards.create_empty_row_selection(context.comm.rank)

    def _record_update(self, rows: Array) -> None:
        return None  # the driver receives whole shards


class _OwnedRowsTrainer(_RoutedEmbeddingTrainer):
    """Runs training steps in which every rank stores the full tables, but keeps only its own rows up to date.

    Rank 0 collects the changed rows before it reports a state. The driver therefore handles one copy of the model.
    """

    def __init__(self, algorithm: str, sync_batch_norm: bool, context: WorkerContext) -> None:
        super().__init__(algorithm, sync_batch_norm, context)
        self._held = EmbeddingWorkingSet(context.task.model, self._shards.tables, np.empty(0, np.int64))
        self._unreported = np.zeros(self._shards.tables.table_row_boundaries[-1], np.bool_)

    def parameters(self) -> Array:
        """Bring the parameters and the optimizer state of rank 0 up to date, and return this rank's parameters."""
        run = self.context.run
        own = replace(self._held, rows=np.flatnonzero(self._unreported))
        rows = self._gather_on_root(own.rows)
        order = np.argsort(rows)
        changed = replace(self._held, rows=rows[order])
        for vec in (run.params, *(run.opt_state[name] for name in sorted(run.opt_state) if name != "t")):
            values = self._gather_on_root(_read_rows(own, own.gather_from_full_vector(vec)))
            if self.context.comm.rank == 0:
                reduced = changed.gather_from_full_vector(vec)
                _write_rows(changed, reduced, values[order])
                changed.scatter_into_full_vector(reduced, vec)
        run.mark_rows_changed(changed.rows)
        self._unreported.fill(False)
        return run.params

    def changed_embedding_rows(self) -> EmbeddingRowSelection | None:
        return self.context.run.changed_rows()  # complete only on rank 0, but the others have no state to select from

    def _record_update(self, rows: Array) -> Array:
        self._unreported[rows] = True
        return rows

    def _gather_on_root(self, own: Array) -> Array:
        """Concatenate the arrays of all ranks on rank 0. The other ranks get their own array back."""
        by_rank, _ = split_rank_state(gather_rank_state(self.context.comm, {"own": own}))
        return np.concatenate(list(by_rank["own"])) if by_rank else own
