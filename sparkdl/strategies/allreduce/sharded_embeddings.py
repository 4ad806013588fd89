"""Row-wise sharding of embedding tables across workers."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import reduce

import numpy as np

from sparkdl._typing import Array
from sparkdl.comm import Transport, alltoallv
from sparkdl.distributed.state_parts import ModelPartition, ParameterSlice, StatePartitioning
from sparkdl.nn import Model
from sparkdl.train import StepVector
from sparkdl.train.sparse.embedding_tables import SparseEmbeddings
from sparkdl.train.sparse.working_set import EmbeddingWorkingSet

__all__ = ["RoundRobinEmbeddingSharding", "ShardedEmbeddingLookup"]


@dataclass(frozen=True, eq=False)
class RoundRobinEmbeddingSharding:
    """Round-robin sharding of embedding tables: rank r holds rows r, r + size, r + 2 size, and so on.

    Frequent values are adjacent in a vocabulary, so round-robin placement balances the load. Dense parameters are
    replicated, or with `divided` sharded by the same rule along their first axis.
    """

    model: Model
    tables: SparseEmbeddings
    size: int
    divided: bool = False

    def build_state_partitioning(self) -> StatePartitioning:
        """Return the mapping from ranks to the parameters that they hold."""
        ranks = range(self.size)
        return StatePartitioning(tuple(map(self._build_rank_partition, ranks)), tuple(ranks))

    def create_empty_row_selection(self, rank: int) -> EmbeddingWorkingSet:
        """Describe a rank's shard of the embedding tables as an `EmbeddingWorkingSet` with no rows selected."""
        tables = SparseEmbeddings(
            tuple(
                t._replace(size=n)
                for t, n in zip(self.tables.tables, self._count_rows_per_embedding(rank), strict=True)
            )
        )
        return EmbeddingWorkingSet(
            self.model.with_resized_embeddings(self._count_rows_per_parameter(rank)), tables, np.empty(0, np.int64)
        )

    def split_rows_by_rank(self, rows: Array) -> Iterator[tuple[Array, Array]]:
        """Group embedding row indices (n,) by the rank that stores each row.

        Yield two arrays per rank: the positions in `rows`, and the same rows' indices within that rank's shard.
        """
        table = np.searchsorted(self.tables.table_row_boundaries, rows, side="right") - 1
        place, holder = np.divmod(rows - self.tables.table_row_boundaries[table], self.size)
        for rank in range(self.size):
            at = np.flatnonzero(holder == rank)
            firsts = np.cumsum([0, *self._count_rows_per_embedding(rank)])
            yield at, firsts[table[at]] + place[at]

    def get_dense_partition(self, rank: int) -> ModelPartition:
        """Return the partition of the dense (non-embedding) parameters that `rank` holds."""
        nothing = EmbeddingWorkingSet(self.model, self.tables, np.empty(0, np.int64))
        return ModelPartition(
            self.create_empty_row_selection(rank).layout, nothing.layout, self._get_parameter_slices(rank)
        )

    def _build_rank_partition(self, rank: int) -> ModelPartition:
        layout = self.model.layout
        return ModelPartition(
            layout.with_resized_embeddings(self._count_rows_per_parameter(rank)),
            layout,
            self._get_parameter_slices(rank),
        )

    def _get_parameter_slices(self, rank: int) -> dict[str, ParameterSlice]:
        """Map each sharded parameter to the slice that `rank` holds."""
        return dict.fromkeys(self._count_rows_per_parameter(rank), ParameterSlice((slice(rank, None, self.size),)))

    def _count_rows_per_embedding(self, rank: int) -> list[int]:
        """Count the rows of each embedding table that `rank` holds."""
        return [len(range(rank, table.size, self.size)) for table in self.tables.tables]

    def _count_rows_per_parameter(self, rank: int) -> dict[str, int]:
        """Map each sharded parameter to the number of rows that `rank` holds."""
        held = zip(self.tables.tables, self._count_rows_per_embedding(rank), strict=True)
        counts = {name: count for table, count in held for name in table.names}
        if not self.divided:
            return counts
        sizes = {s.name: s.shape[0] for s in self.model.layout.segments if s.shape}
        return {name: len(range(rank, size, self.size)) for name, size in sizes.items()} | counts


class ShardedEmbeddingLookup:
    """An all-to-all exchange in which each rank fetches the embedding rows it needs from the ranks that store them.

    Attributes:
        held: The embedding rows stored on this rank that any rank has requested.
    """

    def __init__(
        self,
        comm: Transport,
        shards: RoundRobinEmbeddingSharding,
        held: EmbeddingWorkingSet,
        asked: EmbeddingWorkingSet,
    ) -> None:
        self._comm, self._asked = comm, asked
        self._places, numbers = zip(*shards.split_rows_by_rank(asked.rows), strict=True)
        wanted = alltoallv(comm, numbers)
        self.held = held.union_with_rows([reduce(np.union1d, wanted)])
        self._wanted = [np.searchsorted(self.held.rows, rows) for rows in wanted]

    def fetch_batch_parameters(self, held: Array) -> Array:
        """Exchange embedding rows with the other ranks, and return the parameters needed for the local batch.

        `held` is the flat vector of the parameters that this rank stores.
        """
        asked, counts = self._asked, [self._asked.count_values_in_rows(at) for at in self._places]
        params = np.zeros(asked.layout.size, held.dtype)
        asked.set_dense_entries(params, self.held.copy_dense_entries(held))
        received = alltoallv(self._comm, [self.held.gather_row_values(held, at) for at in self._wanted], counts)
        for at, values in zip(self._places, received, strict=True):
            asked.add_row_values(params, at, values)
        return params

    def reduce_gradients(self, own: StepVector, allreduce: Callable[[Array], None]) -> StepVector:
        """Send each embedding row's gradient to the rank that stores the row, and allreduce all other gradients.

        `own` holds the gradient sums of this rank's batch. Return the summed gradients of the dense parameters and of
        the requested rows that this rank stores. Row gradients are added in rank order.
        """
        asked, held, counts = self._asked, self.held, [self.held.count_values_in_rows(at) for at in self._wanted]
        received = alltoallv(self._comm, [asked.gather_row_values(own.values, at) for at in self._places], counts)
        total = np.zeros(StepVector.compute_buffer_length(held.layout), own.values.dtype)
        for at, values in zip(self._wanted, received, strict=True):
            held.add_row_values(total, at, values)
        common = asked.copy_dense_entries(own.values)
        allreduce(common)
        held.set_dense_entries(total, common)
        return StepVector.wrap_array(held.layout, total)
