"""Allreduce with sparse embedding updates: a step exchanges and updates only the rows that it looks up.

Embedding tables are either replicated or sharded. Sharding gives the hybrid parallelism of DLRM (Naumov et al. 2019,
arXiv:1906.00091), with model-parallel embeddings and a data-parallel dense network.

With replicated tables, every rank exchanges and updates the rows of the whole global minibatch, and more ranks do not
shorten that work. From `MIN_RANKS_FOR_OWNERS` ranks on, each row is therefore updated by one owner, as with sharding.
"""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.comm.collectives import allgatherv, allreduce
from sparkdl.distributed.context import WorkerContext, WorkerSteps, gather_rank_state, split_rank_state
from sparkdl.optim.blocks import norm
from sparkdl.strategies.allreduce._replicas import AllReduceSteps
from sparkdl.strategies.allreduce.sharded_embeddings import (
    RoundRobinEmbeddingSharding,
    ShardedEmbeddingLookup,
    _read_rows,
    _write_rows,
)
from sparkdl.train import StepStats
from sparkdl.train.sparse.dirty_rows import EmbeddingRowSelection
from sparkdl.train.sparse.exchange import EmbeddingExchange, StepGradient
from sparkdl.train.sparse.working_set import EmbeddingWorkingSet

MIN_RANKS_FOR_OWNERS = 8


def _create_embedding_trainer(
    algorithm: str, sync_batch_norm: bool, shard_tables: bool, context: WorkerContext
) -> WorkerSteps:
    if shard_tables:
        return ShardedEmbeddingTrainer(algorithm, sync_batch_norm, context)
    if context.comm.size >= MIN_RANKS_FOR_OWNERS:
        return _OwnedRowsTrainer(algorithm, sync_batch_norm, context)
    return ReplicatedEmbeddingTrainer(algorithm, sync_batch_norm, context)


class _BaseEmbeddingTrainer(AllReduceSteps, EmbeddingExchange):
    """A synchronous training step with sparse embedding updates. Subclasses implement the exchange."""

    def __init__(self, algorithm: str, sync_batch_norm: bool, context: WorkerContext) -> None:
        self._exchange = self
        super().__init__(algorithm, sync_batch_norm, context, isinstance(self, ReplicatedEmbeddingTrainer))

    def _update(self, total: StepGradient) -> StepStats:
        stats = super()._update(total)
        assert total.working is not None
        self._changed_rows = self._record_update(total.working.rows)
        return stats

    def _record_update(self, rows: Array) -> Array | None:
        """Note that a step has changed these rows of this rank's tables, and return its `StepResult.changed`."""
        return rows


class ReplicatedEmbeddingTrainer(_BaseEmbeddingTrainer):
    """Runs training steps in which every rank holds a full copy of the embedding tables.

    Only the embedding rows that some rank's minibatch looks up are allreduced and updated.
    """

    def pull_rows(self, needed: EmbeddingWorkingSet) -> tuple[EmbeddingWorkingSet, None]:
        return needed.union_with_rows([np.concatenate(allgatherv(self.context.comm, needed.rows))]), None

    def reduce_gradient(self, own: StepGradient) -> StepGradient:
        self.allreduce(own.sums.values)
        return own

    def changed_embedding_rows(self) -> EmbeddingRowSelection | None:
        return self.context.run.changed_rows()


class _RoutedEmbeddingTrainer(_BaseEmbeddingTrainer):
    """Base class of training steps in which each embedding row has one owner, which serves and updates it."""

    _held: EmbeddingWorkingSet  # describes this rank's parameter vector, and selects no rows
    _lookup: ShardedEmbeddingLookup  # of the last `pull_rows`
    _served: Array  # the parameters of `_lookup.held`

    def __init__(self, algorithm: str, sync_batch_norm: bool, context: WorkerContext) -> None:
        super().__init__(algorithm, sync_batch_norm, context)
        fit_spec = context.task
        assert fit_spec.sparse_embeddings is not None
        self._shards = RoundRobinEmbeddingSharding(fit_spec.model, fit_spec.sparse_embeddings, context.comm.size)

    def pull_rows(self, needed: EmbeddingWorkingSet) -> tuple[EmbeddingWorkingSet, Array]:
        self._lookup = ShardedEmbeddingLookup(self.context.comm, self._shards, self._held, needed)
        self._served = self._lookup.held.gather_from_full_vector(self.context.run.params)
        return needed, self._lookup.fetch_batch_parameters(self._served)

    def reduce_gradient(self, own: StepGradient) -> StepGradient:
        total = self._lookup.reduce_gradients(own.sums, self.allreduce)
        return StepGradient(total, self._lookup.held, self._served, self._compute_global_norm)

    def evaluate(self, params: Array) -> Array:
        """Compute validation metrics. A rank that runs out of data keeps sending embedding rows to the others."""
        worker = self.context.worker
        model = self.context.task.model
        if model.net.sampled_table is not None:
            all_rows = np.arange(self._shards.tables.table_row_boundaries[-1])
            _, whole = self.pull_rows(EmbeddingWorkingSet(model, self._shards.tables, all_rows))
            sums = worker.evaluate(whole).metrics
            self.allreduce(sums)
            return sums

        def predict_batch(x: Array) -> Array:
            self._count_active_ranks(1)
            needed, pulled = self.pull_rows(EmbeddingWorkingSet.from_samples(model, self._shards.tables, [x]))
            return worker.threads.compute_model_outputs(needed.reduced_model, pulled, needed.remap_sample_indices(x))

        sums = worker.evaluate(params, predict_batch).metrics
        nothing = EmbeddingWorkingSet.without_rows(model, self._shards.tables)
        while self._count_active_ranks(0):
            self.pull_rows(nothing)
        self.allreduce(sums)
        return sums

    def _count_active_ranks(self, is_active: int) -> int:
        """Count the ranks that still have validation rows."""
        count = np.array([is_active])
        allreduce(self.context.comm, count, algorithm="recursive_doubling")
        return int(count[0])

    def _compute_global_norm(self, gradient: Array) -> float:
        """Compute the norm of all ranks' gradients. Replicated parameters count on rank 0 only."""
        held = self._lookup.held
        parts = [held.gather_row_values(gradient, np.arange(len(held.rows)))]
        parts += [held.copy_dense_entries(gradient)] if self.context.comm.rank == 0 else []
        squares = np.array([math.fsum(norm(part) ** 2 for part in parts)])
        allreduce(self.context.comm, squares, algorithm="recursive_doubling")
        return math.sqrt(squares[0])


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
        self._held = EmbeddingWorkingSet.without_rows(context.task.model, self._shards.tables)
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
