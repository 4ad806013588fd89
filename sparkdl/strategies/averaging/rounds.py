"""The end of a round of local SGD. Of sparse embedding tables, it covers only the rows that the round changed."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from statistics import fmean
from typing import NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.comm import Transport
from sparkdl.comm.collectives import allgatherv
from sparkdl.nn import Model
from sparkdl.optim import OuterOptimizer
from sparkdl.train import FitSpec, TrainState
from sparkdl.train.sparse.embedding_tables import SparseEmbeddings
from sparkdl.train.sparse.working_set import EmbeddingWorkingSet
from sparkdl.train.update import learning_rate_at
from sparkdl.train.weight_average import update_average


class AveragingRoundState(NamedTuple):
    """The weights and optimizer state that change when local SGD averages the workers' models, as flat vectors.

    Attributes:
        params: This worker's parameters.
        shared: The global parameters after the last round, or the center variable of elastic averaging.
        outer: State of the optimizer that is applied to the averaged weights.
        slots: State of the local optimizer.
        trainable: Number of leading entries that are trainable; buffers follow.
        average: State of the moving average of the global parameters.
    """

    params: Array
    shared: Array
    outer: Mapping[str, Array]
    slots: Mapping[str, Array]
    trainable: int
    average: Mapping[str, Array] = {}

    def step_outer(self, outer: OuterOptimizer, lr: float, replicas: int, shared: Array, mean: Array) -> None:
        """Move the global weights toward the workers' mean with `outer`, in place. Buffers take the plain mean."""
        m = self.trainable
        outer.step(shared[:m], mean[:m], dict(self.outer), lr, replicas)
        shared[m:] = mean[m:]

    def track_moving_average(self, fit_spec: FitSpec, steps: range) -> AbstractContextManager[None]:
        """Return a context that updates the moving average around the change of the global weights in a round."""
        return update_average(self.average, self.shared, steps.start, fit_spec.training.ema_decay, steps=len(steps))

    def list_parameter_vectors(self) -> list[Array]:
        """List the local weights, the global weights and all optimizer state vectors except step counters."""
        states = self.outer, self.slots, self.average
        slots = [slot for state in states for name, slot in state.items() if name != "t"]
        return [self.params, self.shared, *slots]

    @contextmanager
    def restrict_to_embedding_rows(self, working: EmbeddingWorkingSet | None) -> Iterator[AveragingRoundState]:
        """Yield a copy of the weights and optimizer state with only the embedding rows selected by `working`.

        Changes to the copy are written back when the context exits. If `working` is None, yield the whole state.
        """
        if working is None:
            yield self
            return
        part = AveragingRoundState(
            working.gather_from_full_vector(self.params),
            working.gather_from_full_vector(self.shared),
            working.gather_state(self.outer),
            working.gather_state(self.slots),
            working.layout.num_trainable,
            working.gather_state(self.average),
        )
        yield part
        for own, whole in zip(part.list_parameter_vectors(), self.list_parameter_vectors(), strict=True):
            working.scatter_into_full_vector(own, whole)


def compute_mean_learning_rate(fit_spec: FitSpec, run: TrainState, steps: range) -> float:
    """Return the mean of the scheduled learning rates of a round's steps."""
    return fmean(learning_rate_at(fit_spec, step, run.schedule_state) for step in steps)


class ChangedEmbeddingRowTracker:
    """Tracks the embedding rows that this worker modified since the workers last averaged their weights.

    All other rows are equal on every worker, so averaging only the modified rows equals a full average. Any momentum on
    the averaged weights is applied to the modified rows only.
    """

    def __init__(self, model: Model, tables: SparseEmbeddings, params: Array, shared: Array) -> None:
        self._empty = EmbeddingWorkingSet.without_rows(model, tables)
        self._own = self._empty.union_with_rows([_find_differing_embedding_rows(model, tables, params, shared)])

    def add(self, working: EmbeddingWorkingSet) -> None:
        """Record the embedding rows that a training step modified."""
        self._own = self._own.union_with_rows([working.rows])

    @property
    def rows(self) -> Array:
        """The indices of the modified embedding rows, numbered consecutively across all embedding tables."""
        return self._own.rows

    def clear(self) -> None:
        """Reset the set of modified embedding rows after the workers have averaged their weights."""
        self._own = self._empty

    def gather_union(self, comm: Transport) -> EmbeddingWorkingSet:
        """Return the embedding rows that any rank has modified. All ranks must call this."""
        return self._empty.union_with_rows(allgatherv(comm, self._own.rows))


def _find_differing_embedding_rows(model: Model, tables: SparseEmbeddings, a: Array, b: Array) -> Array:
    """Find the embedding rows in which two parameter vectors differ."""
    ours = model.layout.view_by_name(a)
    theirs = model.layout.view_by_name(b)
    indices = []
    for table, first in zip(tables.tables, tables.table_row_boundaries, strict=False):
        differ = np.zeros(table.size, np.bool_)
        for name in table.names:
            differ |= (ours[name] != theirs[name]).reshape(table.size, -1).any(axis=1)
        indices.append(first + np.flatnonzero(differ))
    return np.concatenate(indices)
