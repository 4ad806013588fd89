"""Conversion of pandas DataFrames and other tables in memory to Arrow."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any

import numpy as np
import pyarrow as pa

from sparkdl.data.io.python_times import unify_time_columns
from sparkdl.errors import ConfigError, DataError


def _nest_arrays(frame: Any) -> Any:
    """Convert the multidimensional arrays in the cells of a pandas DataFrame to nested lists, which Arrow accepts."""
    for i in [i for i, dtype in enumerate(frame.dtypes) if dtype == np.dtype(object)]:
        column = frame.iloc[:, i]
        if getattr(next((value for value in column if value is not None), None), "ndim", 0) > 1:
            frame = frame.copy(deep=False)
            frame.isetitem(i, column.map(lambda value: value.tolist() if hasattr(value, "tolist") else value))
    return frame


def to_arrow_table(data: Any, required_columns: Sequence[str] = ()) -> pa.Table:
    """Convert in-memory data to an Arrow table. From a pandas DataFrame, only `required_columns` are converted.

    Raises:
        DataError: If a pandas column mixes types.
        ConfigError: If `data` is not a supported kind of table.
    """
    if isinstance(data, pa.Table):
        return data
    if (pandas := sys.modules.get("pandas")) is not None and isinstance(data, pandas.DataFrame):
        # If a column is missing, all are kept, so that the error can list them.
        if required_columns and {*required_columns} <= {*data.columns}:
            data = data[[*dict.fromkeys(required_columns)]]
        try:
            return pa.Table.from_pandas(_nest_arrays(unify_time_columns(data)), preserve_index=False)
        except (ValueError, TypeError, OverflowError, NotImplementedError) as e:
            raise DataError(
                f"Each DataFrame column must have a unique name and a single type: {'; '.join(map(str, e.args))}. "
                "Convert the column, for example with astype(str), or drop it."
            ) from e
    if isinstance(data, pa.RecordBatch):
        return pa.Table.from_batches([data])
    raise ConfigError(
        "The data must be a Spark DataFrame, an RDD, a pandas DataFrame, a frame that exports an Arrow stream "
        f"(PyArrow, Polars, DuckDB), or a path; got {type(data).__name__}."
    )
