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
from sparkdl.strategies.allreduce.sharded_embeddings import EmbeddingShards, ShardedEmbeddingLookup
from sparkdl.train import Step, StepVector
from sparkdl.train.sparse.dirty_rows import EmbeddingRowSelection
from sparkdl.train.sparse.working_set import WorkingSet

__all__ = ["ShardedEmbeddingSteps", "SparseEmbeddingSteps"]


class _BaseEmbeddingSteps(WorkerSteps):
    """Base class of sparse steps, which sets up the allreduce and synchronized batch normalization."""

    def __init__(self, algorithm: str, sync_batch_norm: bool, context: WorkerContext) -> None:
        super().__init__(context)
        self._reducer = create_reducer(algorithm, context)
        context.worker.exchange = CommunicationHooks(allreduce=self.allreduce if sync_batch_norm else None)

    def allreduce(self, vec: Array) -> None:
        self._reducer.allreduce(vec)

    def close(self, error: BaseException | None = None) -> None:
        self.context.worker.exchange = CommunicationHooks()


class SparseEmbeddingSteps(_BaseEmbeddingSteps):
    """Steps with replicated embedding tables: ranks allgather their row indices and train on the union."""

    def step(self, epoch: int, index: int) -> Step:
        context, run, started = self.context, self.context.run, time.perf_counter()
        own = context.worker.prefetch_minibatches(epoch, index)
        assert own is not None
        asked = time.perf_counter()
        working = own.union_with_rows(allgatherv(context.comm, own.rows))
        exposed_s = time.perf_counter() - asked
        sums = StepVector.empty(working.layout, run.params.dtype)
        part = context.worker.gradient(context.worker.gather(working, run.params), epoch, index, sums, working)
        sums.request_stop(context.stop_request is not None)
        sent = time.perf_counter()
        self.allreduce(sums.values)
        exposed_s += time.perf_counter() - sent
        summary = working.update(context.task, run, sums)
        context.record_time(started, part.data_s, exposed_s)
        context.stop_if_requested(sums.stop_requests)
        return Step(summary, part.metrics, part.profile, changed=working.rows)

    def changed_rows(self) -> EmbeddingRowSelection | None:
        return self.context.run.changed_rows()


class ShardedEmbeddingSteps(_BaseEmbeddingSteps):
    """Steps with sharded embedding tables: each rank owns some rows and their optimizer state."""

    def __init__(self, algorithm: str, sync_batch_norm: bool, context: WorkerContext) -> None:
        super().__init__(algorithm, sync_batch_norm, context)
        task, comm = context.task, context.comm
        assert task.tables is not None
        self._shards = EmbeddingShards(task.model, task.tables, comm.size)
        self._held = self._shards.create_shard_working_set(comm.rank)

    def step(self, epoch: int, index: int) -> Step:
        context, run, started = self.context, self.context.run, time.perf_counter()
        asked = context.worker.prefetch_minibatches(epoch, index)
        assert asked is not None
        lookup_started = time.perf_counter()
        lookup = self._create_embedding_lookup(asked)
        held = lookup.held.take(run.params)
        params = lookup.params(held)
        exposed_s = time.perf_counter() - lookup_started
        sums = StepVector.empty(asked.layout, params.dtype)
        part = context.worker.gradient(params, epoch, index, sums, asked)
        sums.request_stop(context.stop_request is not None)
        sent = time.perf_counter()
        total = lookup.reduce_gradients(sums, self.allreduce)
        stop_requests = total.stop_requests
        exposed_s += time.perf_counter() - sent
        summary = lookup.held.update(context.task, run, total, held, self._build_gradient_norm_function(lookup.held))
        context.record_time(started, part.data_s, exposed_s)
        context.stop_if_requested(stop_requests)
        return Step(summary, part.metrics, part.profile)

    def evaluate(self, params: Array) -> Array:
        """Compute validation metrics. A rank that finishes early keeps serving lookups."""
        worker, task = self.context.worker, self.context.task
        assert task.tables is not None

        def outputs(x: Array) -> Array:
            self._count_active_ranks(1)
            asked = WorkingSet.of(task.model, self._shards.tables, [x])
            return worker.threads.outputs(asked.model, self._fetch_params(asked), asked.remap_sample_indices(x))

        sums = worker.evaluate(params, outputs).metrics
        nothing = WorkingSet(task.model, task.tables, np.empty(0, np.int64))
        while self._count_active_ranks(0):
            self._fetch_params(nothing)
        self.allreduce(sums)
        return sums

    def _fetch_params(self, asked: WorkingSet) -> Array:
        lookup = self._create_embedding_lookup(asked)
        return lookup.params(lookup.held.take(self.context.run.params))

    def _create_embedding_lookup(self, asked: WorkingSet) -> ShardedEmbeddingLookup:
        return ShardedEmbeddingLookup(self.context.comm, self._shards, self._held, asked)

    def _count_active_ranks(self, own: int) -> int:
        """Count the ranks that still have validation rows."""
        count = np.array([own])
        recursive_doubling_allreduce(self.context.comm, count)
        return int(count[0])

    def _build_gradient_norm_function(self, held: WorkingSet) -> Callable[[Array], float]:
        """Build the global gradient norm function. Replicated parameters count on rank 0 only."""

        def length(mean: Array) -> float:
            parts = [held.gather_row_values(mean, np.arange(len(held.rows)))]
            parts += [held.copy_dense_entries(mean)] if self.context.comm.rank == 0 else []
            squares = np.array([math.fsum(norm(part) ** 2 for part in parts)])
            recursive_doubling_allreduce(self.context.comm, squares)
            return math.sqrt(squares[0])

        return length
