"""Embedding lookups in many tables at once, for the categorical columns of a row."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import dispatch_to
from sparkdl.ops.embedding import embed, embed_grad


class ColumnTables:
    """Embedding tables (size, dim), or their gradients, each with the column that holds its index in an input row.

    `outputs` holds the column at which each table's embedding starts in an output row.
    """

    def __init__(self, tables: Sequence[Array], inputs: Sequence[int], outputs: Sequence[int]) -> None:
        self.tables = tables
        self.inputs = inputs
        self.outputs = outputs

    def __reduce__(self) -> tuple[object, ...]:
        return ColumnTables, (self.tables, self.inputs, self.outputs)  # a copy has other addresses

    @cached_property
    def directory(self) -> Array | None:
        """Rows (input, output, size, dim, offset in elements from the first table), or None for unsuitable tables."""
        first = self.tables[0]
        if any(
            table.dtype != first.dtype or not (table.flags.c_contiguous and table.flags.aligned)
            for table in self.tables
        ):
            return None
        offsets = [(table.ctypes.data - first.ctypes.data) // first.itemsize for table in self.tables]
        entries = zip(self.inputs, self.outputs, self.tables, offsets, strict=True)
        return np.array([(at, to, *table.shape, offset) for at, to, table, offset in entries], np.int64)


@dispatch_to("sparkdl.ops.fast.embedding")
def embed_columns(columns: ColumnTables, x: Array, y: Array) -> None:
    """Look up the indices in the input rows x (N, width), and write the embeddings into the output rows y."""
    for table, at, to in zip(columns.tables, columns.inputs, columns.outputs, strict=True):
        y[:, to : to + table.shape[1]] = embed(table, x[:, at].astype(np.intp))


@dispatch_to("sparkdl.ops.fast.embedding")
def embed_columns_grad(columns: ColumnTables, x: Array, dy: Array) -> None:
    """Add the gradient dy of the output rows of `embed_columns` to the tables' gradients `columns`, in place."""
    for dtable, at, to in zip(columns.tables, columns.inputs, columns.outputs, strict=True):
        embed_grad(dtable, x[:, at].astype(np.intp), dy[:, to : to + dtable.shape[1]])
