"""Sparse weight averaging for local SGD: only embedding rows changed since the last average are exchanged."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import NamedTuple

import numpy as np

from sparkdl._typing import Array
from sparkdl.comm import Transport, allgatherv
from sparkdl.nn import Model
from sparkdl.train.sparse._exchange import EmbeddingExchange
from sparkdl.train.sparse.embedding_tables import SparseEmbeddings
from sparkdl.train.sparse.working_set import EmbeddingWorkingSet

__all__ = ["AveragingRoundState", "ChangedEmbeddingRowTracker"]


class AveragingRoundState(NamedTuple):
    """The weights and optimizer state that change when local SGD averages the workers' models, as flat vectors.

    Attributes:
        params: This worker's parameters.
        shared: The global parameters after the last round, or the center variable of elastic averaging.
        outer: State of the optimizer that is applied to the averaged weights.
        slots: State of the local optimizer.
        trainable: Number of leading entries that are trainable; buffers follow.
    """

    params: Array
    shared: Array
    outer: Mapping[str, Array]
    slots: Mapping[str, Array]
    trainable: int

    def list_parameter_vectors(self) -> list[Array]:
        """List the local weights, the global weights and all optimizer state vectors except step counters."""
        slots = [slot for state in (self.outer, self.slots) for name, slot in state.items() if name != "t"]
        return [self.params, self.shared, *slots]

    @contextmanager
    def restrict_to_embedding_rows(self, working: EmbeddingWorkingSet) -> Iterator[AveragingRoundState]:
        """Yield a copy of the weights and optimizer state with only the embedding rows selected by `working`.

        Changes to the copy are written back when the context exits.
        """
        part = AveragingRoundState(
            working.gather_from_full_vector(self.params),
            working.gather_from_full_vector(self.shared),
            working._gather_state(self.outer),
            working._gather_state(self.slots),
            working.layout.num_trainable,
        )
        yield part
        for own, whole in zip(part.list_parameter_vectors(), self.list_parameter_vectors(), strict=True):
            working.scatter_into_full_vector(own, whole)


class ChangedEmbeddingRowTracker(EmbeddingExchange):
    """Tracks the embedding rows that this worker modified since the workers last averaged their weights.

    All other rows are equal on every worker, so averaging only the modified rows equals a full average. Any momentum on
    the averaged weights is applied to the modified rows only.
    """

    def __init__(self, model: Model, tables: SparseEmbeddings, params: Array, shared: Array) -> None:
        self._empty = EmbeddingWorkingSet._without_rows(model, tables)
        self._own = self._empty.union_with_rows([_find_differing_embedding_rows(model, tables, params, shared)])

    def pull_rows(self, needed: EmbeddingWorkingSet) -> tuple[EmbeddingWorkingSet, None]:
        self.add(needed)
        return needed, None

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
