"""Selection of DataFrame columns by name, and their efficient transfer to Python workers.

Spark's Arrow writer sums the sizes of all columns after every row. For 40 numeric columns this takes longer than
reading them from Parquet. Bundling numbers of one type into an array column halves that time.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import lru_cache, partial
from typing import Any

import numpy as np
import pyarrow as pa
from pyspark.errors import PySparkException
from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.types import BooleanType, DataType, NumericType, StructField, StructType

from sparkdl._base.spark_settings import read_setting
from sparkdl._base.typing import Array
from sparkdl._base.versions import to_arrow_schema
from sparkdl.errors import DataError
from sparkdl.read.names import resolve_names

EPOCH = "TIMESTAMP_NTZ'1970-01-01 00:00:00'"
Groups = tuple[tuple[int, ...], ...]  # for each bundle, the indices of its original columns
TableReader = Callable[[Iterator[pa.RecordBatch]], Iterator[pa.RecordBatch]]  # task input -> data batches


def is_case_sensitive(spark: SparkSession) -> bool:
    """Return the session's `spark.sql.caseSensitive` setting."""
    return read_setting(spark, "spark.sql.caseSensitive").lower() == "true"


def find_columns(df: DataFrame, names: Collection[str]) -> dict[str, str | Column]:
    """Return the name of the column that supplies each of `names`, or an expression. Absent names are left out.

    The fields of structs need an expression, as do the types that `_to_plain_type` converts.
    """
    is_exact = set(df.columns).issuperset(names)
    fields = {field.name: field for field in df.schema}
    found: dict[str, str | Column] = {}
    for name, path in resolve_names(names, df.schema, is_exact or is_case_sensitive(df.sparkSession)).items():
        field: Any = fields[path[0]]
        for member in path[1:]:
            field = field.dataType[member]
        sql = _to_plain_type(".".join(map(quote_name, path)), field.dataType)
        found[name] = path[0] if sql == quote_name(path[0]) else F.expr(sql).alias(name, metadata=field.metadata)
    return found


def _to_plain_type(sql: str, kind: DataType) -> str:
    """Wrap an expression in SQL that removes a collation, or converts an interval that PyArrow cannot read."""
    name = kind.simpleString()
    if re.fullmatch(r"(array<)*string collate \w+>*", name):  # categories and keys are compared byte by byte
        return f"CAST({sql} AS {re.sub(' collate [^>]+', '', name)})"
    if name.startswith(("interval year", "interval month")):  # Parquet stores the months too
        return f"CAST(CAST({sql} AS INTERVAL MONTH) AS INT)"
    return f"{EPOCH} + {sql} - {EPOCH}" if name == "interval" else sql


def match_columns(df: DataFrame, names: Collection[str]) -> DataFrame:
    """Return `df` with a plain top-level column for each of `names` that it holds in another form.

    A column that differs in letter case is renamed, a struct's field is extracted, and an interval or a collated string
    is cast to a type that Arrow can read.
    """
    found = find_columns(df, names)
    if computed := {name: column for name, column in found.items() if not isinstance(column, str)}:
        df = df.withColumns(computed)
    renamed = {column: name for name, column in found.items() if isinstance(column, str) and column != name}
    return df.toDF(*(renamed.get(column, column) for column in df.columns)) if renamed else df


def select_columns_as_arrays(df: DataFrame, names: Sequence[str]) -> tuple[DataFrame, Groups]:
    """Select columns for transfer to Python, combining numeric columns of the same type into array columns.

    The results are named c0, c1, ...
    """
    columns, groups = combine_columns_into_arrays(df, names)
    return select_numbered(df, columns), groups


def to_arrow_field(field: StructField, zone: str) -> pa.Field:
    """Return the Arrow field that tasks receive for a column, in a session with the time zone `zone`."""
    try:
        converted = to_arrow_schema(StructType([field])).field(0)
    except PySparkException:
        raise DataError(
            f"column {field.name!r} has type {field.dataType.simpleString()}, which Spark cannot convert to Arrow. "
            "Cast it to a number or a string."
        ) from None
    if pa.types.is_timestamp(converted.type) and converted.type.tz is not None:
        return converted.with_type(pa.timestamp("us", zone))
    return converted


def prepare_arrow_transfer(df: DataFrame, names: Sequence[str]) -> tuple[DataFrame, TableReader]:
    """Prepare columns for fast transfer to Python by combining numeric columns into arrays.

    Return the new DataFrame and a function that restores the original columns from its Arrow batches.
    """
    columns, groups = select_columns_as_arrays(df, names)
    restore = partial(split_arrays_into_columns, names=tuple(names), groups=groups)
    return columns, partial(map, restore)


def combine_columns_into_arrays(df: DataFrame, names: Sequence[str]) -> tuple[list[Column | str], Groups]:
    """Combine numeric columns of the same type into array columns, which Spark sends to Python faster.

    Return the arrays and the quoted names of the other columns, and for each the positions in `names` that it holds.
    """
    by_type: dict[DataType | int, list[int]] = {}
    for index, name in enumerate(names):
        kind = df.schema[name].dataType
        is_numeric = isinstance(kind, NumericType | BooleanType)
        by_type.setdefault(kind if is_numeric else index, []).append(index)
    groups = tuple(map(tuple, by_type.values()))
    quoted = [[quote_name(names[index]) for index in group] for group in groups]
    return [group[0] if len(group) == 1 else F.array(*group) for group in quoted], groups


def split_arrays_into_columns(batch: pa.RecordBatch, names: Sequence[str], groups: Groups) -> pa.RecordBatch:
    """Restore the original columns of a batch whose numeric columns were combined into arrays for transfer."""
    columns: dict[int, pa.Array] = {}
    n = batch.num_rows
    for group, values in zip(groups, batch.columns, strict=True):
        if len(group) == 1:
            columns[group[0]] = values
            continue
        transposed = values.flatten().take(_transpose_indices(n, len(group)))
        columns |= {index: transposed.slice(j * n, n) for j, index in enumerate(group)}
    return pa.RecordBatch.from_arrays([columns[i] for i in range(len(names))], list(names))


@lru_cache(maxsize=8)  # most batches have the same number of rows
def _transpose_indices(rows: int, columns: int) -> pa.Array:
    """Return the flat indices that transpose a row-major matrix (rows, columns)."""
    indices: Array = np.arange(rows * columns, dtype=np.int32).reshape(rows, columns)
    return pa.array(indices.T.ravel())


def quote_column(name: str) -> Column:
    """Refer to a column by its literal name, which may contain dots or backticks."""
    return F.col(quote_name(name))


def quote_name(name: str) -> str:
    """Quote a column's literal name for `select`. A name needs far fewer calls to the JVM than a `Column`."""
    return "`" + name.replace("`", "``") + "`"


def select_numbered(df: DataFrame, columns: Sequence[Column | str]) -> DataFrame:
    """Select columns or quoted names as c0, c1, ..., because mapInArrow rejects some column names."""
    return df.select(*columns).toDF(*(f"c{i}" for i in range(len(columns))))
