"""Spark UDFs over Arrow arrays, with a pandas fallback for Spark versions that have no Arrow UDFs."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Iterator  # noqa: UP035  # older Spark versions only recognize typing.Iterator

import pyarrow as pa
from pyspark.sql import functions as F
from pyspark.sql import types as T

from sparkdl.data.io.arrow import is_ml_vector_type
from sparkdl.data.io.in_memory import VECTOR

BatchFunction = Callable[[Iterator[tuple[pa.Array, ...]]], Iterator[pa.Array]]


def has_arrow_udf() -> bool:
    """Return whether Spark can pass Arrow arrays to a UDF without converting them to pandas (Spark 4.1 and newer)."""
    return hasattr(F, "arrow_udf")


def create_udf(function: BatchFunction, return_type: T.DataType) -> Any:
    """Create an iterator UDF, which may split the result for one input batch into several output batches."""
    if not has_arrow_udf():
        return _create_pandas_udf(function, return_type)

    def predict(batches: Iterator[Any]) -> Iterator[pa.Array]:
        return function(map(_wrap_single_argument_in_tuple, batches))

    # Spark infers the kind of UDF from the annotations.
    predict.__annotations__ = {"batches": Iterator[pa.Array], "return": Iterator[pa.Array]}
    functions: Any = F
    return functions.arrow_udf(predict, return_type)


def _create_pandas_udf(function: BatchFunction, return_type: T.DataType) -> Any:
    import pandas as pd

    def predict(batches: Iterator[Any]) -> Iterator[Any]:
        arguments = (tuple(map(_convert_pandas_to_arrow, _wrap_single_argument_in_tuple(batch))) for batch in batches)
        for result in function(arguments):
            columns = pa.RecordBatch.from_struct_array(result) if pa.types.is_struct(result.type) else result
            yield columns.to_pandas(integer_object_nulls=True, maps_as_pydicts="strict")

    predict.__annotations__ = {"batches": Iterator[pd.Series], "return": Iterator[pd.Series]}  # also covers structs
    functions: Any = F
    return functions.pandas_udf(predict, return_type)


def _wrap_single_argument_in_tuple(arguments: Any) -> tuple[Any, ...]:
    return arguments if isinstance(arguments, tuple) else (arguments,)


def _convert_pandas_to_arrow(column: Any) -> pa.Array:
    """Convert a pandas Series, or the DataFrame that represents a struct column, to Arrow."""
    if column.ndim == 1:
        return pa.Array.from_pandas(column)
    fields = [_convert_pandas_to_arrow(column[name]) for name in column]
    struct = pa.StructArray.from_arrays(fields, names=[*column])
    if not is_ml_vector_type(struct.type):
        return struct
    # pandas represents a null vector by null fields, and loses the type of a field that is always null.
    fields = [values.cast(field.type) for values, field in zip(fields, VECTOR, strict=True)]
    return pa.StructArray.from_arrays(fields, names=[*column], mask=fields[0].is_null())
