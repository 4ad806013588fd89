"""Columns of CSV files in which a few words stand for gaps among numbers."""

from __future__ import annotations

import logging
from collections.abc import Collection, Sequence

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F
from pyspark.sql import types as T

from sparkdl.backends.spark.errors import readable_errors
from sparkdl.data.spark.columns import named_column
from sparkdl.data.tabular.records import NUMBER

__all__ = ["with_numbers"]

log = logging.getLogger(__name__)

WHOLE = r"^[+-]?\d{1,18}$"  # int64 holds all of them
LONGER = r"^[+-]?\d{19,}$"  # identifiers, of which a float would make several the same
FIRST = 1000  # rows that show at little cost which columns are text after all


def with_numbers(df: DataFrame, names: Collection[str], missing: Sequence[str]) -> DataFrame:
    """The rows with those of the named columns as numbers that are text only because of what stands for gaps.

    Spark's guess of a column's type knows one text for a gap, the empty one: a single `NA` makes a column text. Without
    Spark such columns are numbers. missing: the texts that stand for a gap.
    """
    found = [f.name for f in df.schema if f.name in names and f.dataType == T.StringType()]
    for rows in (df.limit(FIRST), df):  # the second look is at the columns that passed the first
        if not found:
            return df
        with readable_errors():
            (seen,) = rows.agg(*(c for name in found for c in _looks(name, missing))).collect()
        told = {name: tuple(seen[3 * i : 3 * i + 3]) for i, name in enumerate(found)}
        found = [name for name, (numbers, others, _) in told.items() if not others and (numbers or rows is not df)]
    kinds = {name: "double" if told[name][2] else "bigint" for name in found}
    for name, kind in kinds.items():
        log.info("column %r holds numbers, and texts that stand for a gap", name)
        value = F.trim(named_column(name))
        df = df.withColumn(name, F.when(~value.isin([*missing]), value.cast(kind)))
    return df


def _looks(name: str, missing: Sequence[str]) -> list[Column]:
    """How many values are numbers, how many neither that nor a gap, and how many have a fraction."""
    value = F.trim(named_column(name))
    there, number = ~value.isin([*missing]), value.rlike(NUMBER) & ~value.rlike(LONGER)
    kinds = there & number, there & ~number, there & ~value.rlike(WHOLE)
    return [F.count(F.when(kind, 1)) for kind in kinds]
