"""Numba kernels for embedding lookups, and for their gradient: a scatter-add that needs no sorting."""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import Index1, Index2, Real2, kernel, supports_dtypes
from sparkdl.compiled.kernels import Double2
from sparkdl.compiled.simd import count_lanes, get_pointer, load_vector, store_vector
from sparkdl.ops.lookups import ColumnTables

CACHED_ROWS = 32  # rows that stay in the L1 cache while the tables are visited one by one


def embed_grad(dtable: Array, at: Array, drows: Array) -> Any:
    """Add the gradients `drows` of looked-up embeddings to the rows `at` of the table's gradient, in place."""
    if not supports_dtypes(dtable, drows) or not dtable.flags.c_contiguous:
        return NotImplemented
    _accumulate_embedding_grad(dtable, np.ascontiguousarray(at), np.ascontiguousarray(drows))
    return None


def scatter_columns(dy: Array, at: Array, width: int) -> Any:
    """Compute the gradient (N, width) of `x.take(at, axis=1)`, one row at a time."""
    if not supports_dtypes(dy):
        return NotImplemented
    dx = np.empty((len(dy), width), dy.dtype)
    _scatter_columns(np.ascontiguousarray(dy), np.ascontiguousarray(at, np.int64), dx)
    return dx


def embed_columns(columns: ColumnTables, x: Array, y: Array) -> Any:
    """Look up the indices in the input rows x, and write the embeddings into the output rows y."""
    return _visit_tables(columns, x, y, backward=False) if y.flags.c_contiguous else NotImplemented


def embed_columns_grad(columns: ColumnTables, x: Array, dy: Array) -> Any:
    """Add the gradient dy of the output rows of `embed_columns` to the tables' gradients, in place."""
    return _visit_tables(columns, x, np.ascontiguousarray(dy), backward=True)


def _visit_tables(columns: ColumnTables, x: Array, y: Array, backward: bool) -> Any:
    """Run the lookups or their gradient. NumPy handles an index that is out of range, and raises its error."""
    first = columns.tables[0]
    if x.dtype == object or not supports_dtypes(first, y) or columns.directory is None:
        return NotImplemented
    done = _copy_or_scatter_rows(first, columns.directory, np.ascontiguousarray(x, np.float64), y, int(backward))
    return None if done else NotImplemented


@kernel
def _copy_or_scatter_rows(first_table: Real2, directory: Index2, x: Double2, y: Real2, backward: int) -> bool:
    """Copy table rows into y, or add y to the table rows. Return False, before any write, for an invalid index."""
    for j in range(len(directory)):
        column, size = directory[j, 0], directory[j, 2]
        for n in range(len(x)):
            if not 0 <= x[n, column] < size:
                return False
    for first in range(0, len(x), CACHED_ROWS):
        for j in range(len(directory)):
            column, start, dim, offset = directory[j, 0], directory[j, 1], directory[j, 3], directory[j, 4]
            for k in range(0, dim, count_lanes(y)):
                for n in range(first, min(first + CACHED_ROWS, len(x))):
                    row = get_pointer(first_table) + (offset + int(x[n, column]) * dim + k)
                    out = get_pointer(y) + (n * y.shape[1] + start + k)
                    vector = load_vector(row, dim - k)
                    if backward:
                        store_vector(row, vector + load_vector(out, dim - k), dim - k)
                    else:
                        store_vector(out, vector, dim - k)
    return True


@kernel
def _accumulate_embedding_grad(dtable: Real2, indices: Index1, drows: Real2) -> None:
    for m in range(len(indices)):
        target, row = dtable[indices[m]], drows[m]
        for k in range(len(row)):
            target[k] += row[k]


@kernel
def _scatter_columns(dy: Real2, at: Index1, dx: Real2) -> None:
    for n in range(len(dy)):
        source = get_pointer(dy) + n * len(at)
        target = get_pointer(dx) + n * dx.shape[1]
        for k in range(dx.shape[1]):
            target[k] = 0
        for m in range(len(at)):
            target[at[m]] += source[m]
