"""Finding and renumbering the embedding rows used by variable-length inputs, as in `EmbeddingBag`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import numpy as np

from sparkdl._base.inputs import SparseVectorBatch
from sparkdl._base.typing import Array
from sparkdl.train.sparse.embedding_tables import SparseEmbeddings

MAX_SCAN_RATIO = 256  # up to this many table rows per lookup, a table-sized array is faster than sorting or searching


def find_used_embedding_rows(tables: SparseEmbeddings, samples: Iterable[Array]) -> Array:
    """Return the sorted indices of the embedding rows that the samples look up, plus each table's padding row 0.

    Indices run across all embedding tables, as if the tables were concatenated.
    """
    found = (each for x in samples for each in _iter_lookup_indices(tables, x))
    lookups = (bags.indices + tables.table_row_boundaries[number] for number, bags in found)
    indices = np.concatenate([tables.table_row_boundaries[:-1], *lookups])
    if tables.table_row_boundaries[-1] > MAX_SCAN_RATIO * len(indices):
        return np.unique(indices)
    used = np.zeros(tables.table_row_boundaries[-1], bool)
    used[indices] = True
    return np.flatnonzero(used)


def remap_embedding_indices(tables: SparseEmbeddings, rows: Array, x: Array) -> Array:
    """Return a copy of x (N, width) with its embedding indices renumbered for tables reduced to the sorted `rows`."""
    result = x.copy()
    starts = np.searchsorted(rows, tables.table_row_boundaries)
    for number, bags in _iter_lookup_indices(tables, x):
        table = tables.tables[number]
        kept = rows[starts[number] : starts[number + 1]] - tables.table_row_boundaries[number]
        if table.size > MAX_SCAN_RATIO * len(bags.indices):
            indices = np.searchsorted(kept, bags.indices)
        else:
            positions = np.empty(table.size, np.intp)
            positions[kept] = np.arange(len(kept))
            indices = positions[bags.indices]
        is_bag = SparseVectorBatch.is_sparse_column(x[:, table.entries[0]])
        cells = bags._replace(indices=indices).serialize_vectors() if is_bag else indices
        result[:, table.entries] = cells.reshape(len(x), len(table.entries))
    return result


def _iter_lookup_indices(tables: SparseEmbeddings, x: Array) -> Iterator[tuple[int, SparseVectorBatch]]:
    """For each embedding table, yield its position and the validated row indices that x (N, width) looks up."""
    for number, table in enumerate(tables.tables):
        bags = SparseVectorBatch.deserialize_vectors(x[:, table.entries].reshape(-1))
        bags.check_indices(table.size)
        yield number, bags
