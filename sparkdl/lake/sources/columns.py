"""Expressions over a table's columns that sources share: partition values by their type, and hashes of rows."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F
from pyspark.sql.types import DataType, DateType, DoubleType, MapType, NumericType, VariantType

from sparkdl.config.retraining import PartitionType
from sparkdl.data.spark.columns import named_column

__all__ = ["among", "literal", "row_hash", "typed_column", "unit_hash"]

SPARK_TYPES = {"date": "date", "timestamp": "timestamp", "int": "bigint", "string": "string"}


def typed_column(values: Column, given: DataType, kind: PartitionType) -> Column:
    """Partition values as their declared type; null for what is none, as `lake.values.typed` refuses it."""
    if kind != "date" or isinstance(given, DateType):
        return values.try_cast(SPARK_TYPES[kind])
    text = values.cast("string")
    compact = F.when(text.rlike(r"^\d{8}$"), F.regexp_replace(text, r"^(\d{4})(\d\d)(\d\d)$", "$1-$2-$3"))
    return F.coalesce(compact, text).try_cast("date")


def literal(value: str, kind: PartitionType) -> str:
    """A canonical partition value as SQL has it."""
    if kind == "int":
        return f"{value}L"
    text = value.replace("\\", "\\\\").replace("'", "\\'")
    return f"{'' if kind == 'string' else kind.upper()}'{text}'"


def among(name: str, values: Collection[str], kind: PartitionType) -> Column:
    """Whether the typed partition column has one of these values; one expression, however many they are."""
    if not values:
        return F.lit(False)
    listed = ", ".join(literal(value, kind) for value in values)
    return F.expr(f"`{name.replace('`', '``')}` IN ({listed})")


def row_hash(df: DataFrame, rounded: bool = False) -> Column:
    """64 bits of a row's content, in which nulls have their places; maps, which have no order, are left out.

    rounded: takes doubles as floats. Sums and means differ in their last bits from run to run, as Spark adds in order
    of arrival.
    """
    parts = []
    for field in df.schema:
        if not isinstance(field.dataType, MapType | VariantType):
            name = named_column(field.name)
            parts.append(name.cast("float") if rounded and isinstance(field.dataType, DoubleType) else name)
    return _hash(parts)


def unit_hash(df: DataFrame, names: Iterable[str], salt: str = "") -> Column:
    """A number in [0, 1) that a row has by the content of these columns, whichever numeric types they are kept in."""
    kinds = {field.name: field.dataType for field in df.schema}
    parts = [named_column(n).cast("double") if isinstance(kinds[n], NumericType) else named_column(n) for n in names]
    return F.pmod(_hash([*parts, F.lit(salt)]), F.lit(1 << 30)) / F.lit(float(1 << 30))


def _hash(parts: Sequence[Column]) -> Column:
    """xxhash64 passes over nulls, so whether there is one is hashed as well."""
    return F.xxhash64(*(column for part in parts for column in (part, part.isNull())))
