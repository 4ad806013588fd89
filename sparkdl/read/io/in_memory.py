"""Conversion of pandas DataFrames and other tables in memory to Arrow."""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa

from sparkdl.columns.conventions.chats import is_message
from sparkdl.columns.conventions.tagged_words import read_spans
from sparkdl.errors import ConfigError, DataError
from sparkdl.read.io.arrow import VECTOR_FIELDS
from sparkdl.read.io.python_times import unify_time_columns
from sparkdl.read.names import get_members, get_nested, match_batch, resolve_names, select_sources

VECTOR = pa.struct(
    zip(VECTOR_FIELDS, (pa.int8(), pa.int32(), pa.list_(pa.int32()), pa.list_(pa.float64())), strict=True)
)


def _convert_cells(frame: Any) -> pa.Table:
    """Convert a pandas DataFrame, whose cells may also be intervals, paths, tensors and Spark ML vectors."""
    vectors = {}
    for i, (_, column) in enumerate(list(frame.items())):
        dtype = getattr(getattr(column.dtype, "categories", None), "dtype", column.dtype)
        if not isinstance(dtype, np.dtype) and dtype.name.startswith("interval"):
            frame = frame.copy(deep=False)
            bins = column.astype("category").cat.as_unordered()
            # Missing values turn integer edges into floats.
            frame.isetitem(i, bins.cat.rename_categories(lambda each: re.sub(r"\.0\b", "", str(each))))
        if column.dtype != np.dtype(object):
            continue
        first = next((value for value in column if not isinstance(value, float | None)), None)
        if (getattr(first, "ndim", 0) > 1 and not is_vector(first)) or _mixes_array_types(first, column):
            frame = frame.copy(deep=False)
            frame.isetitem(i, column.map(lambda value: value.tolist() if hasattr(value, "tolist") else value))
        elif isinstance(first, list | tuple | dict) and _has_mixed_items(column):
            frame = frame.copy(deep=False)
            frame.isetitem(i, column.map(partial(json.dumps, default=lambda array: array.tolist()), na_action="ignore"))
        elif isinstance(first, os.PathLike):
            frame = frame.copy(deep=False)
            frame.isetitem(i, column.map(lambda value: os.fspath(value) if isinstance(value, os.PathLike) else value))
        elif is_vector(first):
            vectors[i] = convert_vectors(column)
            frame = frame.copy(deep=False)
            frame.isetitem(i, None)
    table = pa.Table.from_pandas(frame, preserve_index=False)
    for i, values in vectors.items():
        table = table.set_column(i, table.field(i).name, values)
    return table


def _mixes_array_types(first: object, cells: Any) -> bool:
    """Return whether a column's cells mix object arrays and numeric arrays.

    That happens because PySpark gives an empty list of structs the type float64.
    """
    return isinstance(first, np.ndarray) and len({c.dtype.hasobject for c in cells if isinstance(c, np.ndarray)}) > 1


def _has_mixed_items(cells: Any) -> bool:
    """Return whether a pandas column holds entity spans or chats that fit no Arrow type, and so need JSON encoding."""
    first = next((cell for cell in cells if isinstance(cell, list | tuple | dict) and cell), ())
    if not first or (read_spans(first) is None and not (isinstance(first, list) and is_message(first[0]))):
        return False
    try:
        pa.array(cells, from_pandas=True)
    except pa.ArrowException, TypeError:
        return True
    return False


def is_vector(value: object) -> bool:
    """Return whether a value is a vector of `pyspark.ml` or `pyspark.mllib`, or the dict that a UDF gets for one."""
    if isinstance(value, dict):
        return list(value) == VECTOR_FIELDS
    return type(getattr(value, "__UDT__", None)).__name__ == "VectorUDT"


def convert_vectors(vectors: Iterable[Any]) -> pa.Array:
    """Convert values that `is_vector` accepts, and missing values, to an Arrow array."""
    return pa.array(map(_serialize_vector, vectors), VECTOR, from_pandas=True)


def _serialize_vector(value: Any) -> Any:
    if not is_vector(value):
        return value
    if not isinstance(value, dict):
        return value.__UDT__.serialize(value)
    if not hasattr(value["values"], "__len__"):  # a null vector has null fields
        return None
    is_dense = bool(value["type"])
    return (1, None, None, value["values"]) if is_dense else (0, int(value["size"]), value["indices"], value["values"])


def add_struct_fields(frame: Any, names: Sequence[str]) -> Any:
    """Add to a pandas DataFrame a column for each of `names` that is a field of the dicts or Rows in its cells.

    The other fields are not read, so they may have any types.
    """
    fields = {}
    for name in (name for name in names if "." in name and name not in frame.columns):
        sources = select_sources([column for column in frame.columns if isinstance(column, str)], [name])
        if len(sources) == 1 and (values := _read_field(frame[sources[0]], name)) is not None:
            # As objects, because pandas would turn integers with nulls into floats.
            fields[name] = sys.modules["pandas"].Series(values, frame.index, object)
    return frame.assign(**fields) if fields else frame


def _read_field(column: Any, name: str) -> list[Any] | None:
    """Return a field's value in each cell of a pandas Series. Return None if the cells have no such field."""
    structs = column.dropna()
    if not len(structs):
        return [None] * len(column)
    if column.dtype != object or any(get_members(cell) is None for cell in structs):
        return None
    path: tuple[str, ...] = ()
    for cell in structs:
        path = resolve_names([name], {column.name: cell}).get(name, path)
        if len(".".join(path)) == len(name.replace("`", "")):  # a shorter path has ended at a null
            break
    return [get_nested(cell, path[1:]) for cell in column] if path else None


def to_arrow_table(data: Any, required_columns: Sequence[str] = ()) -> pa.Table:
    """Convert in-memory data to an Arrow table, with `required_columns` under those names.

    From a pandas DataFrame, only these columns are converted.

    Raises:
        DataError: If a pandas column mixes types.
        ConfigError: If `data` is not a supported kind of table.
    """
    if isinstance(data, pa.Table | pa.RecordBatch):
        return match_batch(data if isinstance(data, pa.Table) else pa.Table.from_batches([data]), required_columns)
    if (pandas := sys.modules.get("pandas")) is not None and isinstance(data, pandas.DataFrame):
        data = add_struct_fields(data, required_columns)
        names = [name for name in data.columns if isinstance(name, str)]
        # If a column is missing, all are kept, so that the error can list them.
        if required_columns and all(select_sources(names, [name]) for name in set(required_columns) - set(names)):
            sources = [*dict.fromkeys(select_sources(names, required_columns))]
            data = data if sources == data.columns.tolist() else data[sources]
        try:
            table = _convert_cells(unify_time_columns(data))
        except (ValueError, TypeError, OverflowError, NotImplementedError) as e:
            raise DataError(
                f"Each DataFrame column must have a unique name and a single type: {'; '.join(map(str, e.args))}. "
                "Convert the column, for example with astype(str), or drop it."
            ) from e
        return match_batch(table, required_columns)
    raise ConfigError(
        "The data must be a Spark DataFrame, an RDD, a pandas DataFrame, a frame that exports an Arrow stream "
        f"(PyArrow, Polars, DuckDB), a tuple of arrays (x, y), or a path; got {type(data).__name__}."
    )
