"""The shuffle that brings the rows of each group, such as a user or a series, into one task."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import partial

from pyspark.sql import DataFrame
from pyspark.sql import types as T

from sparkdl._base.spark_settings import read_setting
from sparkdl.columns.conventions.word_rows import find_sentence_column, group_words
from sparkdl.columns.text.detection import SAMPLE_ROWS
from sparkdl.data.spark.parallelism import read_default_parallelism
from sparkdl.read.spark.columns import quote_column
from sparkdl.read.spark.input_plan import FIXED_PARTITIONS, ROW_GROUP_BYTES, TASK_FILE_BYTES, InputPlan

SPLIT_WORK = ROW_GROUP_BYTES // TASK_FILE_BYTES  # in one of the splits in which Spark reads large files


def gather_groups(df: DataFrame, keys: Sequence[str]) -> DataFrame:
    """Partition `df` by the columns `keys`, without running a job. Without keys, there is one partition.

    Spark merges the partitions of a small input, but never makes more than `spark.sql.shuffle.partitions`. An input
    that could keep more tasks busy gets one for each task slot, or more if it is large.
    """
    if not keys:
        return df.repartition(1)
    limit = _read_shuffle_partitions(df)
    tasks = _count_useful_tasks(df, limit) if limit else 0
    return df.repartition(tasks, *keys) if tasks > limit else df.repartition(*keys)


def join_sentences(df: DataFrame, columns: Sequence[str], listed: Sequence[str]) -> DataFrame:
    """Merge each sentence's rows into lists if the first `listed` column has one word per row. Else return `df`.

    One task joins all rows, because a sentence may continue in the next partition.
    """
    rows = df.select(*(quote_column(name).alias(name) for name in columns))
    sentence = find_sentence_column(rows.limit(SAMPLE_ROWS).toArrow(), listed[0])
    if sentence is None:
        return df
    fields = [T.StructField(f.name, T.ArrayType(f.dataType) if f.name in listed else f.dataType) for f in rows.schema]
    return rows.coalesce(1).mapInArrow(partial(group_words, sentence=sentence, listed=listed), T.StructType(fields))


def _read_shuffle_partitions(df: DataFrame) -> int:
    """Return Spark's limit, or 0 if the platform manages it."""
    limit = read_setting(df.sparkSession, "spark.sql.shuffle.partitions", "200", hidden="auto")
    return int(limit) if limit.isdecimal() else 0


def _count_useful_tasks(df: DataFrame, limit: int) -> int:
    plan = InputPlan(df, df.columns, pruned=False)
    work = plan.source_work
    if work < math.inf:
        return int(max(min(work, read_default_parallelism(df.sparkSession)), work / SPLIT_WORK)) if work > limit else 0
    # Only the partitions tell the size of an RDD, such as a snapshot.
    earlier = (int(fixed[1]) for fixed in map(FIXED_PARTITIONS.match, plan.operators) if fixed)
    partitions = plan.partitions or max(earlier, default=0)
    return max(partitions, read_default_parallelism(df.sparkSession)) if partitions >= limit else 0
