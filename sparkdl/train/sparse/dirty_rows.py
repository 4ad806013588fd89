"""Tracking of modified embedding rows, for incremental checkpoints and state transfers.

Few rows change between two snapshots of the training state, so a receiver that has the previous snapshot needs only
those rows.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.errors import InvalidValueError
from sparkdl.nn import Layout
from sparkdl.train.sparse.embedding_tables import SparseEmbeddings

ROWS = "rows"  # key of the row indices in an incremental state
MAX_DIRTY_FRACTION = 0.5  # above this fraction of modified rows, a full state is sent
CUT = "[rows]"  # key suffix of arrays that contain only the modified rows


@dataclass(frozen=True, eq=False)
class EmbeddingRowSelection:
    """Selected rows of the embedding tables, together with all non-embedding parameters.

    Unlike `EmbeddingWorkingSet`, this class needs no model, so the checkpoint reader can use it.

    Attributes:
        shapes: Shape of each parameter, in the order of the flat vector.
        firsts: Global index of the first row of each sparse embedding table.
        rows: Sorted global indices of the selected rows.
        lengths: The lengths that identify an array as a per-parameter vector.
    """

    shapes: Mapping[str, Sequence[int]]
    firsts: Mapping[str, int]
    rows: Array
    lengths: tuple[int, ...] = ()

    def extract_selected_rows(self, arrays: Mapping[str, Array]) -> dict[str, Array]:
        """Return a training state's arrays with the unselected embedding rows removed.

        Only arrays with one value per model parameter, such as weights and optimizer state, are reduced.
        """
        result = {}
        for name, a in arrays.items():
            if a.shape[-1:] and a.shape[-1] in self.lengths and not name.endswith(CUT):
                vectors = [self._gather_rows(a[at]) for at in np.ndindex(a.shape[:-1])]
                result[name + CUT] = np.stack(vectors).reshape(*a.shape[:-1], -1)
            else:
                result[name] = a
        return result

    def merge_into_full_state(
        self, partial_state: Mapping[str, Array], full_state: Mapping[str, Array]
    ) -> dict[str, Array]:
        """Apply a partial training state to an earlier full state in place, and return the arrays.

        The partial state holds the selected embedding rows and all non-embedding values.

        Raises:
            KeyError: If the earlier state lacks an array.
            ValueError: If shapes or dtypes do not match.
        """
        result = {name: a for name, a in partial_state.items() if name != ROWS and not name.endswith(CUT)}
        for name, a in partial_state.items():
            if name.endswith(CUT):
                full = result[name.removesuffix(CUT)] = full_state[name.removesuffix(CUT)]
                if (a.dtype, a.shape[:-1]) != (full.dtype, full.shape[:-1]):
                    raise InvalidValueError(
                        f"Array {name} of an incremental checkpoint or state transfer must match the full state "
                        f"that it updates ({full.dtype} {full.shape}); got {a.dtype} {a.shape}."
                    )
                for at in np.ndindex(a.shape[:-1]):
                    self._scatter_rows(a[at], full[at])
        return result

    def _gather_rows(self, full_vector: Array) -> Array:
        return np.concatenate([values[at].reshape(-1) for values, at in self._iter_parameter_views(full_vector)])

    def _scatter_rows(self, selected_values: Array, full_vector: Array) -> None:
        places = list(self._iter_parameter_views(full_vector))
        ends = np.cumsum([len(at) * values.shape[1] for values, at in places])
        if len(selected_values) != ends[-1]:
            raise InvalidValueError(
                f"An incremental checkpoint or state transfer is corrupt: an array with {len(self.rows):,} embedding "
                f"rows must have {ends[-1]:,} values; got {len(selected_values):,}."
            )
        for (values, at), part in zip(places, np.split(selected_values, ends[:-1]), strict=True):
            values[at] = part.reshape(len(at), values.shape[1])

    def _iter_parameter_views(self, full_vector: Array) -> Iterator[tuple[Array, Array]]:
        """Yield (matrix view, selected row indices) for each parameter in a flat full-model vector.

        A parameter other than a sparse embedding table is viewed as a single row, which is always selected.

        Non-trainable parameters are skipped if the vector lacks them, as optimizer state does.
        """
        start = 0
        for name, shape in self.shapes.items():
            stop = start + math.prod(shape)
            if stop > len(full_vector):
                return
            count = 1
            at = np.zeros(1, np.intp)
            if name in self.firsts:
                count = shape[0]
                first = self.firsts[name]
                at = self.rows[slice(*np.searchsorted(self.rows, (first, first + count)))] - first
            yield full_vector[start:stop].reshape(count, (stop - start) // count), at
            start = stop


class DirtyRowTracker:
    """Dirty flags for the embedding rows modified since the last snapshot of the training state.

    Every row counts as modified until `clear` is first called.
    """

    def __init__(self, layout: Layout, tables: SparseEmbeddings) -> None:
        starts = zip(tables.tables, tables.table_row_boundaries, strict=False)
        firsts = {name: int(n) for table, n in starts for name in table.names}
        lengths = layout.size, layout.num_trainable
        self._empty = EmbeddingRowSelection(layout.shapes(), firsts, np.empty(0, np.int64), lengths)
        self._marks = np.zeros(tables.table_row_boundaries[-1], np.bool_)
        self._known = False

    def add(self, rows: Array | None) -> None:
        """Mark embedding rows as modified. Indices run across the concatenated tables, and None marks every row."""
        if rows is None:
            self._known = False
        else:
            self._marks[rows] = True

    def clear(self) -> None:
        """Mark all embedding rows as unmodified. Call this after saving or sending the training state."""
        self._marks.fill(False)
        self._known = True

    def get_changed_rows(self) -> EmbeddingRowSelection | None:
        """Return the embedding rows modified since `clear`, or None if over half of all rows may have changed."""
        known = self._known and np.count_nonzero(self._marks) <= MAX_DIRTY_FRACTION * len(self._marks)
        return self.build_row_selection(np.flatnonzero(self._marks)) if known else None

    def build_row_selection(self, rows: Array) -> EmbeddingRowSelection:
        """Build an `EmbeddingRowSelection` from row indices that run across all embedding tables."""
        return replace(self._empty, rows=rows)
