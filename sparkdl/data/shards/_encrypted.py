"""Reading of encrypted shard files. They hold an Arrow stream, and cannot be memory-mapped."""

from __future__ import annotations

from typing import Any

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array
from sparkdl.data.shards._windows import ColumnExtent
from sparkdl.storage.encryption import DecryptingReader


class EncryptedColumn:
    """One column of a record batch that stays on disk. `take` decrypts only the requested rows.

    Args:
        file: The open shard file.
        values: The decrypted column, which is not kept.
        view: Its NumPy view, or `values` itself if the rows vary in length.
        shift: Converts the addresses of the column's buffers to offsets in the file.
    """

    def __init__(self, file: DecryptingReader, values: pa.Array, view: Any, shift: int) -> None:
        self._file = file
        self._extent = ColumnExtent(values, shift)
        self._is_text = pa.types.is_string(values.type)
        self._has_varying_rows = isinstance(view, pa.Array)
        if self._has_varying_rows:
            view = np.empty(0, object)
        self.shape: tuple[int, ...] = (len(values), *view.shape[1:])
        self.dtype = view.dtype

    def take(self, rows: Array, axis: int = 0) -> Array:
        """Return the given rows, like `numpy.ndarray.take` along the first axis."""
        starts = self._extent.locate(rows)
        sizes = self._extent.locate(rows + 1) - starts
        parts = self._file.read_ranges(starts.tolist(), sizes.tolist())
        if not self._has_varying_rows:
            return np.ndarray((len(rows), *self.shape[1:]), self.dtype, b"".join(parts))
        return np.array([part.decode() for part in parts] if self._is_text else parts, object)
