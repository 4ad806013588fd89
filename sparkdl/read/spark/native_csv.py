"""Fallback to Spark's own CSV and JSON parsers, for reader options that only they implement."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql import types as T

from sparkdl.errors import ConfigError
from sparkdl.read.io.normalize import NUMBER
from sparkdl.read.io.options import merge_options
from sparkdl.read.io.text_table import CsvJsonReader
from sparkdl.read.spark.columns import quote_column
from sparkdl.spark.waits import watch_jobs

INTEGER = r"^[+-]?\d{1,18}$"  # always fits in int64
LONG_IDENTIFIER = r"^[+-]?\d{19,}$"  # would collide as floats
PROBE_ROWS = 1000  # rules out most text columns cheaply
STRICT_CSV = {"header": True, "inferSchema": True, "escape": '"', "multiLine": True, "enforceSchema": False}


def read_with_spark_parser(
    spark: SparkSession, paths: list[str], reader: CsvJsonReader, file_listing_options: Mapping[str, Any]
) -> DataFrame:
    """Read text files with Spark's parser, configured for standard quoting and to fail on malformed rows."""
    if reader.options.decimal or reader.options.skip_rows:
        raise ConfigError(
            "The reader options decimal and skipRows cannot be combined with options that need Spark's own parser; got "
            f"{', '.join(reader.options.unsupported)}. Remove those options, or remove decimal and skipRows."
        )
    options = merge_options({"mode": "FAILFAST", **(STRICT_CSV if reader.format == "csv" else {})}, reader.all_options)
    source = spark.read.format(reader.format).options(**options, **file_listing_options)
    rows = source.load(paths)
    text = {f.name for f in rows.schema if f.name in reader.text_columns and isinstance(f.dataType, T.AtomicType)}
    if reader._copies is not None and reader.format == "csv":
        as_text = source.schema(T.StructType([T.StructField(name, T.StringType()) for name in rows.columns]))
        text |= _find_altered_columns(as_text.load(paths), rows.schema, reader)
    if text:
        fields = [T.StructField(f.name, T.StringType()) if f.name in text else f for f in rows.schema]
        rows = source.schema(T.StructType(fields)).load(paths)
    if reader.format != "csv" or not reader.options.infer_schema:
        return rows
    if reader._copies is not None:  # the text of the remaining times has no zone
        skipped = {*map(str.lower, reader.inference.roles), *reader._copies.typed_columns}
        times = [name for name, kind in rows.dtypes if kind == "timestamp" and name.lower() not in skipped]
        rows = rows.withColumns({name: quote_column(name).cast("timestamp_ntz") for name in times})
    numeric = [name for name, role in reader.inference.roles.items() if role in ("any", "number")]
    return cast_numeric_strings(rows, numeric, reader.inference.missing)


def _find_altered_columns(texts: DataFrame, schema: T.StructType, reader: CsvJsonReader) -> set[str]:
    """Return the columns that are only copied to predictions, and whose text differs from that of their values."""
    assert reader._copies is not None
    skipped = {*map(str.lower, reader.inference.roles), *reader._copies.typed_columns}
    fields = [f for f in schema if f.name.lower() not in skipped and f.dataType != T.StringType()]
    if not fields:
        return set()
    counts = []
    for field in fields:
        text = quote_column(field.name)
        counts.append(F.count(F.when(~text.try_cast(field.dataType).cast("string").eqNullSafe(text), 1)))
    with watch_jobs(texts.sparkSession, "infer the column types"):
        (altered,) = texts.agg(*counts).collect()
    stored_as_text = reader._copies.text_columns
    return {f.name for f, count in zip(fields, altered, strict=True) if count or f.name.lower() in stored_as_text}


def cast_numeric_strings(df: DataFrame, names: Collection[str], missing: Sequence[str]) -> DataFrame:
    """Cast the named string columns to numbers if they hold only numbers and `missing` markers.

    Spark's schema inference turns a numeric column into strings as soon as it contains one "NA".
    """
    candidates = [f.name for f in df.schema if f.name in names and f.dataType == T.StringType()]
    for rows in (df.limit(PROBE_ROWS), df):
        if not candidates:
            return df
        with watch_jobs(df.sparkSession, "infer the column types"):
            (totals,) = rows.agg(*(c for name in candidates for c in _count_numeric_strings(name, missing))).collect()
        counts = {name: tuple(totals[3 * i : 3 * i + 3]) for i, name in enumerate(candidates)}
        candidates = [name for name, (numbers, words, _) in counts.items() if not words and (numbers or rows is not df)]
    for name in candidates:
        value = F.trim(quote_column(name))
        df = df.withColumn(name, F.when(~value.isin([*missing]), value.cast("double" if counts[name][2] else "bigint")))
    return df


def _count_numeric_strings(name: str, missing_markers: Sequence[str]) -> list[Column]:
    """Build aggregates that count the numbers, non-numbers and non-integers among a column's non-missing values."""
    value = F.trim(quote_column(name))
    present, number = ~value.isin([*missing_markers]), value.rlike(NUMBER) & ~value.rlike(LONG_IDENTIFIER)
    return [F.count(F.when(present & condition, 1)) for condition in (number, ~number, ~value.rlike(INTEGER))]
