"""Allreduce with sparse embedding updates: a step exchanges and updates only the rows that it looks up.

Embedding tables are either replicated or sharded. Sharding gives the hybrid parallelism of DLRM (Naumov et al. 2019,
arXiv:1906.00091), with model-parallel embeddings and a data-parallel dense network.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable

import numpy as np

from sparkdl._typing import Array
from sparkdl.comm import allgatherv, recursive_doubling_allreduce
from sparkdl.distributed.context import WorkerContext, WorkerSteps
from sparkdl.distributed.reduce.reduction import create_reducer
from sparkdl.nn import CommunicationHooks
from sparkdl.optim.clip import norm
from sparkdl.strategies.allreduce.sharded_embeddings import RoundRobinEmbeddingSharding, ShardedEmbeddingLookup
from sparkdl.train import StepResult, StepVector
from sparkdl.train.read_ahead import read_ahead
from sparkdl.train.sparse.dirty_rows import EmbeddingRowSelection
from sparkdl.train.sparse.working_set import EmbeddingWorkingSet

__all__ = ["ReplicatedEmbeddingTrainer", "ShardedEmbeddingTrainer"]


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
        working = own.union_with_rows(allgatherv(context.comm, own.rows))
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


class ShardedEmbeddingTrainer(_BaseEmbeddingTrainer):
    """Runs training steps in which each rank stores only some embedding rows and their optimizer state."""

    def __init__(self, algorithm: str, sync_batch_norm: bool, context: WorkerContext) -> None:
        super().__init__(algorithm, sync_batch_norm, context)
        task, comm = context.task, context.comm
        assert task.sparse_embeddings is not None
        self._shards = RoundRobinEmbeddingSharding(task.model, task.sparse_embeddings, comm.size)
        self._held = self._shards.create_empty_row_selection(comm.rank)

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
        return StepResult(summary, part.metrics, part.profile)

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
