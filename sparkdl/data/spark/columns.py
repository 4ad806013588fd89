"""Columns on their way from Spark into Python: numbers of one type travel as one array a row.

Spark writes Arrow data value by value and, after every row, adds up the sizes of all columns: for a table of 40 numbers
that takes longer than reading them from Parquet. Arrays made by its generated code halve it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache, partial

import numpy as np
import pyarrow as pa
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F
from pyspark.sql.types import BooleanType, DataType, NumericType

from sparkdl._typing import Array

__all__ = [
    "Groups",
    "TableReader",
    "bundled",
    "grouped",
    "named_column",
    "read_by_spark",
    "repartition_by_id",
    "restored",
]

Groups = tuple[tuple[int, ...], ...]  # of each column that travels, the places of those it holds
TableReader = Callable[[Iterator[pa.RecordBatch]], Iterator[pa.RecordBatch]]  # what a task gets -> batches of the table


def bundled(df: DataFrame, names: Sequence[str]) -> tuple[DataFrame, Groups]:
    """The named columns as c0, c1, ..., of which those that hold several are arrays, and what each holds.

    (Spark's mapInArrow does not take every name that a column may have.)
    """
    columns, groups = grouped(df, names)
    return df.select(*(c.alias(f"c{i}") for i, c in enumerate(columns))), groups


def read_by_spark(df: DataFrame, names: Sequence[str]) -> tuple[DataFrame, TableReader]:
    """The named columns of df on their way to tasks, and what gives these the table."""
    columns, groups = bundled(df, names)
    return columns, partial(_restored_batches, tuple(names), groups)


def grouped(df: DataFrame, names: Sequence[str]) -> tuple[list[Column], Groups]:
    """The named columns, numbers of one type together as an array, and which of the names each of them holds."""
    together: dict[DataType | int, list[int]] = {}
    for place, name in enumerate(names):
        kind = df.schema[name].dataType
        plain = isinstance(kind, NumericType | BooleanType)
        together.setdefault(kind if plain else place, []).append(place)
    groups = tuple(map(tuple, together.values()))
    columns = [[named_column(names[place]) for place in group] for group in groups]
    return [group[0] if len(group) == 1 else F.array(*group) for group in columns], groups


def restored(batch: pa.RecordBatch, names: Sequence[str], groups: Groups) -> pa.RecordBatch:
    """A batch of `bundled` columns as the table had them."""
    columns: dict[int, pa.Array] = {}
    n = batch.num_rows
    for group, values in zip(groups, batch.columns, strict=True):
        if len(group) == 1:
            columns[group[0]] = values
            continue
        turned = values.flatten().take(_transposed(n, len(group)))
        columns |= {place: turned.slice(j * n, n) for j, place in enumerate(group)}
    return pa.RecordBatch.from_arrays([columns[i] for i in range(len(names))], list(names))


def _restored_batches(
    names: Sequence[str], groups: Groups, batches: Iterator[pa.RecordBatch]
) -> Iterator[pa.RecordBatch]:
    return (restored(batch, names, groups) for batch in batches)


@lru_cache(maxsize=8)  # most batches have the same number of rows
def _transposed(rows: int, columns: int) -> pa.Array:
    """Where the elements of a matrix (rows, columns) lie, column by column."""
    places: Array = np.arange(rows * columns, dtype=np.int32).reshape(rows, columns)
    return pa.array(places.T.ravel())


def repartition_by_id(df: DataFrame, parts: int, name: str) -> DataFrame:
    """df in as many partitions, each row in that whose number stands in the integer column of this name."""
    if hasattr(df, "repartitionById"):
        return df.repartitionById(parts, name)
    # Spark 4.0 chooses partitions by hash alone: it is given numbers whose hashes lead where they should.
    numbers = F.array(*(F.lit(number) for number in _numbers_by_hash(parts)))
    return df.repartition(parts, F.get(numbers, named_column(name)))


@lru_cache(maxsize=8)
def _numbers_by_hash(parts: int) -> tuple[int, ...]:
    """For each partition a number that Spark's hash partitioning sends there."""
    found: Array = np.full(parts, -1)
    start, step = 0, 16 * parts
    while (found < 0).any():
        numbers = np.arange(start, start + step, dtype=np.uint32)
        found[_hash(numbers).astype(np.int64) % parts] = numbers
        start += step
    return tuple(found.tolist())


def _hash(numbers: Array) -> Array:
    """Murmur3 (x86, 32 bits) of integers with the seed 42, as Spark has it (n,) -> int32 (n,)."""
    k = numbers * np.uint32(0xCC9E2D51)
    k = (k << np.uint32(15) | k >> np.uint32(17)) * np.uint32(0x1B873593)
    h = k ^ np.uint32(42)
    h = (h << np.uint32(13) | h >> np.uint32(19)) * np.uint32(5) + np.uint32(0xE6546B64)
    h ^= np.uint32(4)  # bytes hashed
    for shift, factor in ((16, 0x85EBCA6B), (13, 0xC2B2AE35), (16, 1)):
        h = (h ^ h >> np.uint32(shift)) * np.uint32(factor)
    return h.view(np.int32)


def named_column(name: str) -> Column:
    """A column by its name, which may hold dots."""
    return F.col("`" + name.replace("`", "``") + "`")
