"""Sampling rows by partition, alike for Spark DataFrames and Arrow tables."""

from __future__ import annotations

import zlib
from collections.abc import Mapping, Sequence
from functools import reduce

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from sparkdl.config.retraining import LakeConfig
from sparkdl.lake.sources.expressions import cast_partition_column, row_hash, separate_copies
from sparkdl.read.spark.columns import quote_column
from sparkdl.tasks.groups import Frame, collect

PARTITION = "__partition"  # column with each row's partition value, as the manifest spells it
SOURCE = "__source"
TIMESTAMP_LENGTH = len("2013-02-01 05:00:00.000001")
_HASH = "__sparkdl_hash"
_COPY = "__sparkdl_copy"
RESOLUTION = 1 << 30


def add_partition_values(df: DataFrame, lake: LakeConfig) -> DataFrame:
    """Add the column `PARTITION`."""
    values = cast_partition_column(quote_column(lake.partition), df.schema[lake.partition].dataType, lake.type)
    text = F.trim(values.cast("string"))
    if lake.type == "timestamp":  # Spark drops the trailing zeros of a fraction
        text = F.when(text.contains("."), F.rpad(text, TIMESTAMP_LENGTH, "0")).otherwise(text)
    return df.withColumn(PARTITION, text)


def sample_partitions(rows: Frame, fractions: Mapping[str, float], salt: str = "") -> Frame:
    """Keep each row with the probability that `fractions` gives for its partition, and drop the other partitions."""
    if not isinstance(rows, DataFrame):
        index = pc.index_in(rows[PARTITION], pa.array(list(fractions), pa.string())).fill_null(-1).to_numpy()
        draws = np.random.default_rng(zlib.crc32(salt.encode())).random(len(rows))
        return rows.filter(draws < np.array([*fractions.values(), 0.0])[index])
    rows = rows.where(F.col(PARTITION).isin(*fractions))
    partial = {value: fraction for value, fraction in fractions.items() if fraction < 1}
    if not partial:
        return rows
    by_value = F.create_map(*(F.lit(item) for pair in partial.items() for item in pair))
    is_sampled = F.col(PARTITION).isin(*partial)
    hashed = rows.where(is_sampled).withColumn(_HASH, row_hash(rows, rounded=True))
    hashed = hashed.withColumn(_HASH, separate_copies(F.col(_HASH)))
    share = F.pmod(F.xxhash64(_HASH, F.lit(salt)), F.lit(RESOLUTION)) / RESOLUTION
    sampled = hashed.where(share < F.try_element_at(by_value, F.col(PARTITION))).drop(_HASH)
    return sampled if len(partial) == len(fractions) else rows.where(~is_sampled).union(sampled)


def repeat_partitions(rows: Frame, copies: Mapping[str, float], salt: str) -> Frame:
    """Repeat each row as often as `copies` gives for its partition. A value below 1 is a sampling probability."""
    rows = sample_partitions(rows, copies, salt)
    counts = {value: max(int(count), 1) for value, count in copies.items()}
    if max(counts.values()) == 1:
        return rows
    if not isinstance(rows, DataFrame):
        index = pc.index_in(rows[PARTITION], pa.array(list(counts), pa.string())).to_numpy()
        return rows.take(np.repeat(np.arange(len(rows)), np.array([*counts.values()])[index]))
    by_value = F.create_map(*(F.lit(item) for pair in counts.items() for item in pair))
    return rows.withColumn(_COPY, F.explode(F.sequence(F.lit(1), by_value[F.col(PARTITION)]))).drop(_COPY)


def split_by_partition(rows: pa.Table) -> dict[str, pa.Table]:
    """Return the rows of each partition that has any."""
    return {value: rows.filter(pc.equal(rows[PARTITION], value)) for value in pc.unique(rows[PARTITION]).to_pylist()}


def collect_together(frames: Sequence[Frame]) -> list[pa.Table]:
    """Bring frames with the same columns to the driver, in one Spark job.

    The rows are sorted by their hashes, because Spark's order depends on the paths of the files.
    """
    if not isinstance(frames[0], DataFrame):
        return list(frames)
    numbered = (df.withColumns({SOURCE: F.lit(i), _HASH: row_hash(df, rounded=True)}) for i, df in enumerate(frames))
    table = collect(reduce(lambda one, other: one.unionByName(other), numbered))
    table = table.sort_by(_HASH).drop_columns(_HASH).combine_chunks()
    return [table.filter(pc.equal(table[SOURCE], i)).drop_columns(SOURCE) for i in range(len(frames))]
