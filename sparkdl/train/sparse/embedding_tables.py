"""Detection of embedding tables that are large enough to update sparsely."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple, Self

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.columns.encoder import TableEncoder
from sparkdl.columns.frequencies import estimate_distinct_values
from sparkdl.columns.vocabulary import FIRST
from sparkdl.data import DataInfo
from sparkdl.errors import InvalidValueError
from sparkdl.nn import Model
from sparkdl.nn.transforms.sparse_lookups import find_embedding_lookups, find_sparse_tables

MAX_LOOKUP_FRACTION = 0.25  # largest fraction of a table's rows that one step may look up
LEAST = 100_000  # smallest parameter count; smaller tables are cheap to update densely
LEAST_SAMPLED = 1_000_000  # likewise for a table with sampled rows, of which every step uses thousands
SHARE = 0.5  # smallest fraction of the trainable parameters that sparse tables must hold


class SparseEmbeddingGroup(NamedTuple):
    """A group of embedding matrices of shape (size, ...) that are looked up with the same input columns."""

    names: tuple[str, ...]
    entries: tuple[int, ...]
    size: int

    def estimate_used_rows(self, info: DataInfo | None, samples: float) -> float:
        """Estimate how many rows `samples` samples look up. Without a column's frequencies, each lookup counts."""
        lookups = len(self.entries)
        distinct = 0.0
        if info is not None and isinstance(info.preprocess, TableEncoder) and info.spec.reading.counts_distinct_ids:
            for part, at in info.preprocess.shape.iter_column_slices():
                width = sum(at.start <= entry < at.stop for entry in self.entries)
                if width and (frequencies := (info.preprocess.frequencies or {}).get(part.name)):
                    distinct += FIRST + estimate_distinct_values(frequencies, samples * width)
                    lookups -= width
        return min(self.size, distinct + samples * lookups)


@dataclass(frozen=True)
class SparseEmbeddings:
    """The sparsely updated embedding tables of a model, with global row indices as if they were concatenated.

    Row 0 of each table is always selected, because layers may use it for padding or missing values.
    """

    tables: tuple[SparseEmbeddingGroup, ...]

    @classmethod
    def find_in_model(cls, model: Model, batch_size: int, *, info: DataInfo | None = None) -> Self | None:
        """Find the embedding tables worth updating sparsely at the given global batch size.

        `info` tells how many distinct rows a batch uses, which is far fewer than its samples if the ids are skewed.
        Return None if the tables hold under half of the trainable parameters. A large table in a layer's
        `sparse_tables` always qualifies, and so does one whose rows the network samples.
        """
        shapes = {s.name: s.shape for s in model.layout.trainable_segments}
        groups = dict[tuple[int, ...], list[str]]()
        lookups = {**find_embedding_lookups(model.net, model.in_shape), **model.net.list_computed_lookups()}
        for name, entries in lookups.items():
            groups.setdefault(tuple(entries), []).append(name)
        uses = Counter(entry for entries in groups for entry in entries)
        always_sparse = set(find_sparse_tables(model.net, model.in_shape))
        if (sampled := model.net.sampled_table) is not None and sampled in shapes:
            if math.prod(shapes[sampled]) < LEAST_SAMPLED:
                return None
            always_sparse.add(sampled)
        candidates = []
        for entries, names in groups.items():
            sizes = {shapes[name][0] if name in shapes else 0 for name in names}  # frozen tables are not reindexed
            if len(sizes) == 1 and max(uses[entry] for entry in entries) == 1:
                table = SparseEmbeddingGroup(tuple(names), entries, sizes.pop())
                num_params = sum(math.prod(shapes[name]) for name in names if name in shapes)
                if num_params >= LEAST and (
                    names[0] in always_sparse
                    or table.estimate_used_rows(info, batch_size) <= MAX_LOOKUP_FRACTION * table.size
                ):
                    candidates.append((table, num_params))
        share = 0 if any(table.names[0] in always_sparse for table, _ in candidates) else SHARE
        if sum(num_params for _, num_params in candidates) < share * model.layout.num_trainable or not candidates:
            return None
        return cls(tuple(table for table, _ in candidates))

    def to_global_indices(self, x: Array) -> Array:
        """Convert the E embedding indices of each sample to row numbers (N, E) in the concatenated tables.

        Raises:
            ValueError: If a value is not a valid index into its table.
        """
        values = x.reshape(len(x), math.prod(x.shape[1:]))[:, self.index_input_positions]
        with np.errstate(invalid="ignore"):  # NaN and infinities are rejected below
            indices = values.astype(np.int64)
        invalid = (indices != values) | (indices < 0) | (indices >= self._table_size_by_input)
        if invalid.any():
            row, at = np.argwhere(invalid)[0]
            raise InvalidValueError(
                f"{self.table_name_by_input[at]} has rows 0..{self._table_size_by_input[at] - 1}; "
                f"got index {values[row, at]:g}. "
                "Embedding indices must be integers in that range. Encode the values or enlarge the embedding table."
            )
        indices += self.row_offset_by_input
        return indices

    def find_used_rows(self, samples: Iterable[Array]) -> Array:
        """Return the sorted numbers of the embedding rows that the samples look up, plus row 0 of each table.

        Rows are numbered as if all embedding tables were concatenated.
        """
        indices = [self.table_row_boundaries[:-1], *(self.to_global_indices(x).reshape(-1) for x in samples)]
        return np.unique(np.concatenate(indices))

    @cached_property
    def table_row_boundaries(self) -> Array:
        """Row at which each embedding table starts if all tables are concatenated, followed by the total row count."""
        return np.cumsum([0, *(table.size for table in self.tables)], dtype=np.int64)

    @cached_property
    def index_input_positions(self) -> Array:
        """The columns of a flattened input sample that hold embedding indices."""
        return np.array([entry for table in self.tables for entry in table.entries], np.intp)

    @cached_property
    def table_number_by_input(self) -> Array:
        """For each of the E input columns that hold embedding indices, the number of its embedding table."""
        return np.repeat(np.arange(len(self.tables)), [len(table.entries) for table in self.tables])

    @cached_property
    def row_offset_by_input(self) -> Array:
        """For each input column of embedding indices, the row at which its table starts if all are concatenated."""
        return self.table_row_boundaries[:-1][self.table_number_by_input]

    @cached_property
    def table_name_by_input(self) -> tuple[str, ...]:
        """For each embedding index column of the input, the parameter name to use in error messages."""
        return tuple(self.tables[i].names[0] for i in self.table_number_by_input)

    @cached_property
    def _table_size_by_input(self) -> Array:
        return np.diff(self.table_row_boundaries)[self.table_number_by_input]
