"""Spark expressions for partition values and row hashes."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from pyspark.sql import Column, DataFrame, Window
from pyspark.sql import functions as F
from pyspark.sql import types as T

from sparkdl.config.retraining import PartitionType
from sparkdl.lake.partitions.values import normalize_partition_value
from sparkdl.read.spark.columns import quote_column

SPARK_TYPES = {"date": "date", "timestamp": "timestamp", "int": "bigint", "string": "string"}


def cast_partition_column(values: Column, current_type: T.DataType, partition_type: PartitionType) -> Column:
    """Cast a table's partition column to the configured type, such as date. Invalid values become null.

    `current_type` is the column's current Spark type, and `partition_type` is the target type.
    """
    if partition_type == "timestamp" and isinstance(current_type, T.TimestampNTZType):
        return values  # the session's time zone may skip an hour that the data has
    if partition_type != "date" or isinstance(current_type, T.DateType):
        return values.try_cast(SPARK_TYPES[partition_type])
    text = values.cast("string")
    compact = F.when(text.rlike(r"^\d{8}$"), F.regexp_replace(text, r"^(\d{4})(\d\d)(\d\d)$", "$1-$2-$3"))
    return F.coalesce(compact, text).try_cast("date")


def to_partition_literal(value: str, kind: PartitionType) -> Column:
    """Convert a partition value to a Spark literal. Strings bypass the SQL parser, which would expand `${name}`."""
    return F.lit(value) if kind == "string" else F.expr(_format_sql_literal(value, kind))


def build_partition_filter(name: str, values: Collection[str], kind: PartitionType) -> Column:
    """Build a Spark condition that selects the rows whose partition column has one of the given values."""
    if not values:
        return F.lit(False)
    if kind == "string":
        return F.trim(quote_column(name)).isin(*values)
    # One SQL expression instead of `isin`, which calls the JVM once per value.
    column = f"`{name.replace('`', '``')}`"
    listed = ", ".join(_format_sql_literal(value, kind) for value in values)
    if kind == "timestamp":  # compare wall-clock times, which is what the manifest holds
        column = f"CAST({column} AS TIMESTAMP_NTZ)"
        listed = listed.replace("TIMESTAMP", "TIMESTAMP_NTZ")
    return F.expr(f"{column} IN ({listed})")


def _format_sql_literal(value: str, partition_type: PartitionType) -> str:
    text = normalize_partition_value(value, partition_type)
    return f"{text}L" if partition_type == "int" else f"{partition_type.upper()}'{text}'"


def content_hash(df: DataFrame, names: Iterable[str]) -> Column:
    """Hash the named columns to 64 bits. Widening a numeric type, or adding a column of nulls, keeps the hash."""
    types = {field.name: field.dataType for field in df.schema}
    parts = []
    for name in names:
        column = quote_column(name)
        data_type = types.get(name)
        if data_type is None:
            continue
        parts.append(F.when(column.isNotNull(), F.lit(name)))  # xxhash64 skips nulls
        if isinstance(data_type, T.LongType | T.DecimalType):  # large identifiers do not fit a double
            parts.append(F.when(~column.between(-(2**53), 2**53), column.cast("string")))
        if isinstance(data_type, T.NumericType):
            column = column.cast("double")
        parts.append(column if _is_hashable(data_type) else column.cast("string"))
    return F.xxhash64(F.lit(0), *parts)


def _is_hashable(data_type: T.DataType) -> bool:
    return "map<" not in data_type.simpleString() and not isinstance(data_type, T.VariantType)


def separate_copies(hashes: Column) -> Column:
    """Give the further copies of a row unrelated hashes, so that a sample by hash is uniform. This needs a shuffle."""
    number = F.row_number().over(Window.partitionBy(hashes).orderBy(hashes))
    return F.when(number == 1, hashes).otherwise(F.xxhash64(hashes, number))


def row_hash(df: DataFrame, rounded: bool = False) -> Column:
    """Hash all columns to 64 bits, except maps and variants, which Spark cannot hash.

    With `rounded`, doubles are hashed as floats, because the last bits of Spark's sums vary from run to run.
    """
    parts = []
    for field in df.schema:
        if _is_hashable(field.dataType):
            name = quote_column(field.name)
            parts.append(name.cast("float") if rounded and isinstance(field.dataType, T.DoubleType) else name)
    return _hash_with_null_flags(parts)


def hash_to_unit_interval(df: DataFrame, names: Iterable[str], salt: str = "") -> Column:
    """Hash the named columns to a uniform number in [0, 1) that does not depend on their numeric types."""
    kinds = {field.name: field.dataType for field in df.schema}
    parts = [quote_column(n).cast("double") if isinstance(kinds[n], T.NumericType) else quote_column(n) for n in names]
    return F.pmod(_hash_with_null_flags([*parts, F.lit(salt)]), F.lit(1 << 30)) / F.lit(float(1 << 30))


def _hash_with_null_flags(columns: Sequence[Column]) -> Column:
    """Hash columns together with their null flags, because xxhash64 alone skips nulls."""
    return F.xxhash64(*(column for part in columns for column in (part, part.isNull())))
