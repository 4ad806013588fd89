"""Lossless storage of numeric columns with mixed dtypes as NumPy structured arrays."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache

import numpy as np

from sparkdl._base.typing import Array


class RecordLayout:
    """Describes how D numeric columns of mixed dtypes are stored as one NumPy structured record per row.

    Columns of the same dtype share one subarray field of the record.
    """

    def __init__(self, types: Sequence[str]) -> None:
        by_dtype = {name: [i for i, t in enumerate(types) if t == name] for name in dict.fromkeys(types)}
        self.dtype = np.dtype([(name, name, (len(indices),)) for name, indices in by_dtype.items()])
        self._common = np.result_type(*by_dtype)
        # Columns are grouped by dtype. Column j of the matrix is stored at _positions[j].
        self._positions = np.argsort(np.concatenate([np.array(indices) for indices in by_dtype.values()]))

    def split_into_columns(self, rows: Array) -> list[Array]:
        """Split a structured array (N,) into one view (N,) per numeric column, in the original column order."""
        packed = [rows[name][:, j] for name in self.dtype.names or () for j in range(self.dtype[name].shape[0])]
        return [packed[position] for position in self._positions]

    def records_to_matrix(self, rows: Array) -> Array:
        """Convert a structured array, or its raw bytes, to a matrix (rows, columns) of the columns' common dtype."""
        rows = rows.view(self.dtype)
        packed = np.concatenate([rows[name] for name in self.dtype.names or ()], axis=1, dtype=self._common)
        return packed.take(self._positions, axis=1)


@lru_cache(maxsize=64)
def parse_record_layout(dtype: str) -> RecordLayout | None:
    """Build the structured row format for column dtypes such as "int32,float32". Return None for a single dtype."""
    return RecordLayout(dtype.split(",")) if "," in dtype else None


def format_column_dtypes(types: Sequence[str]) -> str:
    """Return the dtype that all columns share, or else a list such as "int32,float32,int32"."""
    return types[0] if len(set(types)) == 1 else ",".join(types)
