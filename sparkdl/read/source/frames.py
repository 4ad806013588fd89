"""Conversion of RDDs and other libraries' frames to an Arrow table or a Spark DataFrame.

Each public function converts its frames first and only once, because a stream cannot be read twice.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any, Protocol, TypeGuard
from weakref import WeakSet

import pyarrow as pa

from sparkdl.errors import ConfigError, DataError
from sparkdl.read.io.arrow import is_list
from sparkdl.read.source.array_pairs import convert_array_pair, is_array_pair

if TYPE_CHECKING:
    from pyspark.sql import DataFrame

    from sparkdl.data.spec import DataSpec

_consumed_readers: WeakSet[pa.RecordBatchReader] = WeakSet()

INDEX_LEVEL = "__sparkdl_index"
# These export streams too, but Spark's rows must stay on the executors, and pandas has indexes and Python objects.
NATIVE_TYPES = (("pyspark.sql", "DataFrame"), ("pandas", "DataFrame"), ("pandas", "Series"))
VIEW_TYPES = {pa.string_view().id: pa.large_string(), pa.binary_view().id: pa.large_binary()}


class ArrowStream(Protocol):
    """A frame with Arrow's C stream interface, such as a Polars DataFrame or a DuckDB relation."""

    def __arrow_c_stream__(self, requested_schema: Any = None) -> Any: ...


def is_instance(data: object, module: str, name: str) -> bool:
    """Return whether `data` is an instance of a library's class, without importing the library."""
    return isinstance(data, getattr(sys.modules.get(module), name, ()))


def is_spark_frame(data: object) -> TypeGuard[DataFrame]:
    """Return whether `data` is a Spark DataFrame, without importing PySpark."""
    return is_instance(data, "pyspark.sql", "DataFrame")


def is_rdd(data: object) -> bool:
    """Return whether `data` is a Spark RDD. This also works with the Spark Connect client, which has no RDD class."""
    return is_instance(data, "pyspark", "RDD")


def convert_frame(data: Any, spec: DataSpec | None = None) -> Any:
    """Read an Arrow stream into a table, and convert an RDD or pandas-on-Spark to a Spark DataFrame.

    Anything else is returned unchanged. `spec` names the columns of a pair of arrays, and of an RDD of vectors, pairs
    or LabeledPoints.

    Raises:
        DataError: If the stream fails or has a type that Arrow lacks, or if the RDD's elements do not form a table.
    """
    if spec is not None and is_array_pair(data):
        return convert_array_pair(data, spec)
    if is_rdd(data):
        from sparkdl.read.source._rdds import convert_rdd

        return convert_rdd(data, spec)
    if is_instance(data, "pyspark.pandas", "Series"):
        data = data.to_frame()
    if is_instance(data, "pyspark.pandas", "DataFrame"):
        return _convert_pandas_on_spark(data)
    if is_instance(data, "pyspark.sql.connect.dataframe", "DataFrame"):
        _require_schema(data)
    if is_instance(data, "polars", "LazyFrame"):
        data = data.collect()
    if not hasattr(type(data), "__arrow_c_stream__") or any(is_instance(data, *each) for each in NATIVE_TYPES):
        return data
    table = data if isinstance(data, pa.Table) else _read_stream(data)
    if table is None:
        return data
    for i, field in enumerate(table.schema):
        if (plain := _replace_views(field.type)) != field.type:
            table = table.set_column(i, field.with_type(plain), table.column(i).cast(plain))
    return table


def convert_like(result: Any, data: Any) -> Any:
    """Convert an Arrow table `result` to pandas if `data` was a pandas DataFrame."""
    return result.to_pandas() if is_instance(data, "pandas", "DataFrame") else result


def _require_schema(df: DataFrame) -> None:
    """Fetch and cache a Spark Connect DataFrame's schema. Raise ConfigError if Declarative Pipelines forbid that."""
    from pyspark.errors import PySparkException

    try:
        _ = df.schema
    except PySparkException as error:  # any other error returns when the caller reads the schema
        if "ATTEMPT_ANALYSIS_IN_PIPELINE_QUERY_FUNCTION" in str(error):
            raise ConfigError(
                "sparkdl must read the DataFrame's schema, which a query function of Declarative Pipelines forbids. To "
                'score rows there, use df.withColumn("prediction", model.predict_udf()(F.struct("*"))).'
            ) from error


def _read_stream(data: ArrowStream) -> pa.Table | None:
    """Read an Arrow stream into a table. Return None if the stream holds a single array instead of a table."""
    try:
        rows = pa.chunked_array(data)
    except (pa.ArrowException, OSError) as e:
        raise DataError(
            f"The {type(data).__name__} cannot be read as Arrow data: {e}. Check its source, and cast or drop any "
            "column of a type that Arrow lacks."
        ) from e
    if not pa.types.is_struct(rows.type):
        return None
    if isinstance(data, pa.RecordBatchReader):
        if rows.num_chunks:
            _consumed_readers.add(data)
        elif data in _consumed_readers:
            raise DataError("The RecordBatchReader has no rows left. To use its rows twice, pass reader.read_all().")
    return pa.Table.from_batches(map(pa.RecordBatch.from_struct_array, rows.chunks), pa.schema(rows.type))


def _replace_views(kind: pa.DataType) -> pa.DataType:
    """Replace the Arrow view types that Polars exports with plain types, which PyArrow can filter and index."""
    if pa.types.is_dictionary(kind):
        return pa.dictionary(kind.index_type, _replace_views(kind.value_type), kind.ordered)
    if pa.types.is_struct(kind):
        return pa.struct([field.with_type(_replace_views(field.type)) for field in kind])
    if is_list(kind) and (element := _replace_views(kind.value_type)) != kind.value_type:
        return pa.large_list(element)
    return VIEW_TYPES.get(kind.id, kind)


def _convert_pandas_on_spark(frame: Any) -> DataFrame:
    """Convert a pandas-on-Spark frame to a Spark DataFrame, keeping named index levels and decoding categoricals."""
    from pyspark.sql import functions as F

    from sparkdl.read.spark.columns import quote_column

    is_kept = [isinstance(name, str) and name not in frame.columns for name in frame.index.names]
    levels = [name if is_kept[i] else f"{INDEX_LEVEL}{i}" for i, name in enumerate(frame.index.names)]
    rows: DataFrame = frame.spark.frame(levels)
    dtypes = [*(frame.index.dtypes if len(levels) > 1 else [frame.index.dtype]), *frame.dtypes]
    for name, dtype in zip(rows.columns, dtypes, strict=True):
        if hasattr(dtype, "categories"):
            values = F.array(*map(F.lit, dtype.categories.tolist() or [None]))
            rows = rows.withColumn(name, F.get(values, quote_column(name)))
    return rows.drop(*(name for name in levels if name.startswith(INDEX_LEVEL)))
