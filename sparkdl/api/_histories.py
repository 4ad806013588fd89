"""Conversion of the input and output frames of recommendation and forecasting."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable
from typing import Any

import pyarrow as pa

from sparkdl.api.sources import is_spark_frame, to_arrow_table
from sparkdl.data.io.files import open_file_dataset
from sparkdl.data.io.normalize import decode_arrow_encodings
from sparkdl.data.schema import require_columns_exactly_once
from sparkdl.errors import DataError
from sparkdl.tasks._groups import Frame, select_columns
from sparkdl.tasks._history import HistoryTask


def open_histories(task: HistoryTask[Any], data: Any, *, is_complete: bool = True) -> Frame:
    """Return the task's columns as a Spark DataFrame or an Arrow table. Unless `is_complete`, some may be absent."""
    names = task.source.columns
    if is_spark_frame(data):
        if data.isStreaming:
            raise DataError("Histories must be a batch DataFrame; got a stream. Use foreachBatch.")
        require_columns_exactly_once(names if is_complete else (), data.columns)
        return select_columns(data, names)
    if isinstance(data, str | os.PathLike):
        files = open_file_dataset(data, spec=task.describe_table(), columns=names)
        files.require_columns(names if is_complete else (), data)
        data = pa.Table.from_batches(files.batches(), files.schema)
    table = to_arrow_table(data, names)
    require_columns_exactly_once(names if is_complete else (), table.column_names)
    table = select_columns(table, names)
    return pa.table([_decode(column.combine_chunks()) for column in table.columns], table.column_names)


def _decode(column: pa.Array) -> pa.Array:
    """Convert a column to a plain type. A pandas period, which is stored as a number, becomes its start time."""
    if getattr(column.type, "extension_name", None) == "pandas.period":
        return pa.array(column.to_pandas().dt.start_time)
    return decode_arrow_encodings(column)


def open_ids(ids: Any, column: str) -> Frame | None:
    """Return a frame's column, or a collection of ids, as a Spark DataFrame or an Arrow table with only that column."""
    if ids is None:
        return None
    if is_spark_frame(ids):
        require_columns_exactly_once([column], ids.columns)
        return select_columns(ids, [column])
    if hasattr(ids, "columns"):
        table = to_arrow_table(ids, [column])
        require_columns_exactly_once([column], table.column_names)
        return pa.table({column: decode_arrow_encodings(table[column].combine_chunks())})
    listed = [ids] if isinstance(ids, str) or not isinstance(ids, Iterable) else list(ids)
    is_unsigned = any(isinstance(value, int) and value >= 2**63 for value in listed)
    try:
        values = pa.array(listed, pa.uint64() if is_unsigned else None)
    except (pa.ArrowException, OverflowError) as e:
        raise DataError(f"The ids for column {column!r} must be all strings or all 64-bit integers: {e}") from e
    return pa.table({column: values.cast(pa.string()) if pa.types.is_null(values.type) else values})


def convert_like(result: Frame, data: Any) -> Any:
    """Convert a result to pandas if `data` was a pandas DataFrame."""
    is_pandas = isinstance(data, getattr(sys.modules.get("pandas"), "DataFrame", ()))
    return result.to_pandas() if is_pandas else result
