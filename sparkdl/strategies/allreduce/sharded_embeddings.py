"""Row-wise sharding of embedding tables across workers."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import pairwise

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.comm import Transport
from sparkdl.comm.row_routes import RowRoutes
from sparkdl.distributed.state_parts import ModelPartition, ParameterSlice, StatePartitioning
from sparkdl.nn import Model
from sparkdl.train import StepVector
from sparkdl.train.sparse.embedding_tables import SparseEmbeddings
from sparkdl.train.sparse.working_set import EmbeddingWorkingSet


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
        sizes = zip(self.tables.tables, self._count_rows_per_embedding(rank), strict=True)
        tables = SparseEmbeddings(tuple(table._replace(size=size) for table, size in sizes))
        model = self.model.with_resized_embeddings(self._count_rows_per_parameter(rank))
        return EmbeddingWorkingSet.without_rows(model, tables)

    def split_rows_by_rank(self, rows: Array) -> Iterator[tuple[Array, Array]]:
        """Group embedding row indices (n,) by the rank that stores each row.

        Yield two arrays per rank: the positions in `rows`, and the same rows' indices within that rank's shard.
        """
        owners = self._find_owners(rows)
        for rank in range(self.size):
            at = np.flatnonzero(owners == rank)
            yield at, self._renumber_for_owner(rows[at], rank)

    def get_dense_partition(self, rank: int) -> ModelPartition:
        """Return the partition of the dense (non-embedding) parameters that `rank` holds."""
        nothing = EmbeddingWorkingSet.without_rows(self.model, self.tables)
        own = self.create_empty_row_selection(rank)
        return ModelPartition(own.layout, nothing.layout, self._get_parameter_slices(rank))

    def _find_owners(self, rows: Array) -> Array:
        """Return the rank that stores each of the rows (n,)."""
        firsts = self.tables.table_row_boundaries
        owners: Array = (rows - firsts[np.searchsorted(firsts, rows, side="right") - 1]) % self.size
        return owners

    def _renumber_for_owner(self, rows: Array, rank: int) -> Array:
        """Convert the indices of rows that `rank` stores to their indices within its shard."""
        firsts = self.tables.table_row_boundaries
        table = np.searchsorted(firsts, rows, side="right") - 1
        own_firsts = np.cumsum([0, *self._count_rows_per_embedding(rank)])
        numbers: Array = own_firsts[table] + (rows - firsts[table]) // self.size
        return numbers

    def _build_rank_partition(self, rank: int) -> ModelPartition:
        own = self.model.layout.with_resized_embeddings(self._count_rows_per_parameter(rank))
        return ModelPartition(own, self.model.layout, self._get_parameter_slices(rank))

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
    """An exchange in which each rank fetches the embedding rows it needs from the ranks that store them.

    The `held` argument selects no rows, and describes this rank's parameters: either its shard or the full model.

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
        self._asked = asked
        self._routes = RowRoutes(comm, asked.rows, shards._find_owners)
        rows = self._routes.requested
        if held.tables != shards.tables:
            rows = shards._renumber_for_owner(rows, comm.rank)
        self.held = EmbeddingWorkingSet(held.whole, held.tables, rows)

    def fetch_batch_parameters(self, held: Array) -> Array:
        """Exchange embedding rows with the other ranks, and return the parameters needed for the local batch.

        `held` is the flat vector of the parameters that this rank stores.
        """
        params = np.empty(self._asked.layout.size, held.dtype)
        self._asked.set_dense_entries(params, self.held.copy_dense_entries(held))
        _write_rows(self._asked, params, self._routes.fetch(_read_rows(self.held, held)))
        return params

    def reduce_gradients(self, own: StepVector, allreduce: Callable[[Array], None]) -> StepVector:
        """Send each embedding row's gradient to the rank that stores the row, and allreduce all other gradients.

        `own` holds the gradient sums of this rank's batch. Return the summed gradients of the dense parameters and of
        the requested rows that this rank stores.
        """
        asked = self._asked
        held = self.held
        total = np.empty(StepVector.compute_buffer_length(held.layout), own.values.dtype)
        _write_rows(held, total, self._routes.sum_at_owners(_read_rows(asked, own.values)))
        common = asked.copy_dense_entries(own.values)
        allreduce(common)
        held.set_dense_entries(total, common)
        return StepVector.wrap_array(held.layout, total)


def _read_rows(selection: EmbeddingWorkingSet, vec: Array) -> Array:
    """Copy the embedding rows out of a working set's flat vector, into a matrix that is as wide as the widest row."""
    blocks = list(_iter_row_blocks(selection, vec))
    matrix = np.zeros((len(selection.rows), max(columns.stop for _, columns, _ in blocks)), vec.dtype)
    for rows, columns, view in blocks:
        matrix[rows, columns] = view
    return matrix


def _write_rows(selection: EmbeddingWorkingSet, vec: Array, matrix: Array) -> None:
    """Do the reverse of `_read_rows`, in place."""
    for rows, columns, view in _iter_row_blocks(selection, vec):
        view[...] = matrix[rows, columns]


def _iter_row_blocks(selection: EmbeddingWorkingSet, vec: Array) -> Iterator[tuple[slice, slice, Array]]:
    """For each embedding parameter, yield its rows and columns in the matrix of `_read_rows`, and its view in `vec`."""
    for table, (start, stop) in zip(selection.tables.tables, pairwise(selection.table_start_offsets), strict=True):
        column = 0
        for segment in map(selection.parameter_ranges_by_name.__getitem__, table.names):
            width = math.prod(segment.shape[1:])
            view = vec[segment.start : segment.stop].reshape(stop - start, width)
            yield slice(start, stop), slice(column, column + width), view
            column += width
