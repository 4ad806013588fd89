"""Partitioning of a DataFrame for scoring, decided from its query plan without running a job.

Spark sizes partitions by bytes, which suits a cheap model. An expensive model gets tasks of about `TASK_S` seconds,
which balance the load, are cheap to retry, and can use executors that arrive later.

Rows keep their order if the query defines one. Partitioning by row position is safe only if a retried task numbers its
rows identically, or if Spark detects the mismatch. Otherwise rows are hash-partitioned by feature, or left in place.
"""

from __future__ import annotations

import logging
import math
import operator
import re
from collections.abc import Sequence
from contextlib import suppress
from functools import reduce

from pyspark.sql import Column, DataFrame, SparkSession, Window
from pyspark.sql import functions as F

from sparkdl._typing import Shape
from sparkdl.data.row_cost import COPY, RowCost
from sparkdl.data.spark._input_plan import LISTED_BYTES, NESTED_BYTES, ROW_GROUP_BYTES, InputPlan
from sparkdl.data.spark.columns import quote_column, repartition_by_id
from sparkdl.data.spark.parallelism import SHUFFLE_GAIN, read_default_parallelism, round_to_tasks, weigh_network
from sparkdl.data.stats.invalid_rows import POSITION
from sparkdl.spark.errors import SPARK_ERRORS

log = logging.getLogger(__name__)

LONG_SCORING_TASKS = 16  # with less work than this many tasks, a cheap model keeps the partitions of its input
TASK_S = 30.0
LONG_TASK_S = 600.0  # worth a warning
TEXT_WAVES = 4  # least tasks per slot for texts, whose cost varies
MAX_WAVES = 32  # because a filter can make a size estimate far too high
MIN_TASK_LIMIT = 256  # the limit on few slots, to which dynamic allocation may add
TASK_ROWS = 64  # fewer rows make a language model's batches inefficient
IMAGE_BYTES = 32 << 10  # assumed size of an image file
MAX_SUMMED_WORK = 8  # of sources whose lengths one task adds up, such as 32 MB of files
RETRY_CHECK = "spark.sql.shuffle.orderIndependentChecksum.enableFullRetryOnMismatch"
TASK = "_sparkdl_task"


def split_for_scoring(df: DataFrame, columns: Sequence[str], cost: RowCost, shape: Shape | None = None) -> DataFrame:
    """Repartition a DataFrame if that speeds up scoring. Warn if an expensive model's tasks stay too large.

    Args:
        df: The rows to score.
        columns: The columns that the model reads.
        cost: The estimated cost of scoring one row.
        shape: Shape of one sample, if known.

    Returns:
        `df` or its repartitioned rows. If the model samples its answers and duplicate rows may land in different
        tasks, the appended column `COPY` numbers the duplicates.
    """
    plan = InputPlan(df, columns, shape, pruned=False)
    if df.isStreaming:
        if cost.is_expensive and "Repartition" not in plan.text:
            log.warning("A stream is scored in one task per partition. To use more slots, call repartition on it first")
        return df
    slots = read_default_parallelism(df.sparkSession)
    return _split_expensive_rows(plan, cost, slots) if cost.is_expensive else _split_cheap_rows(plan, cost, slots)


def weigh_rows(cost: RowCost) -> Column:
    """Return a column of each row's scoring cost in characters: its capped text lengths plus `cost.fixed_chars`."""
    lengths = {name: F.length(quote_column(name).cast("string")) for name in cost.text_chars}
    # `least` ignores nulls, which must count as empty.
    read = (F.least(F.coalesce(lengths[name], F.lit(0)), F.lit(float(n))) for name, n in cost.text_chars.items())
    return reduce(operator.add, read, F.lit(float(cost.fixed_chars)))


def _split_cheap_rows(plan: InputPlan, cost: RowCost, slots: int) -> DataFrame:
    """Repartition a cheap model's input into at most one task per slot, but only if the input is safe to reread."""
    # An RDD may be the micro-batch of a stream, and a user who coalesces has chosen the number of output files.
    is_candidate = plan.source_bytes < LISTED_BYTES and not re.search("LogicalRDD|Repartition ", plan.text)
    if not (is_candidate and plan.is_repeatable):
        return plan.df
    tasks = slots
    gain = 1
    if not cost.decodes_image:
        weight = weigh_network(plan, cost.operations)
        tasks = round_to_tasks(plan.work * weight, slots) if plan.work < math.inf else 1
        if weight <= SHUFFLE_GAIN:  # reading takes most of the time, and the split reads twice
            gain = SHUFFLE_GAIN if plan.work >= LONG_SCORING_TASKS else tasks
    if tasks <= gain or tasks <= gain * (plan.partitions or math.inf):
        return plan.df
    return _split_into_ranges(_number_rows(plan, cost), plan, tasks)


def _split_expensive_rows(plan: InputPlan, cost: RowCost, slots: int) -> DataFrame:
    """Repartition an expensive model's input, unless the user has set its partitions or a retry could lose rows."""
    df = plan.df
    if (chosen := plan.chosen_partitions) is not None:
        if chosen < slots:
            log.warning("The model runs in %d of %d task slots. Call repartition with a larger number", chosen, slots)
        return df
    partitions = plan.partitions or 0
    seconds = _estimate_scoring_s(plan, cost)
    if partitions >= slots and (seconds is None or plan.may_be_pruned):
        if seconds is not None and seconds / partitions > LONG_TASK_S:
            log.warning(
                "Each of the model's %d tasks may take %.0f minutes. Filter the rows before scoring them, or call "
                "repartition for shorter tasks",
                *(partitions, seconds / partitions / 60),
            )
        return df
    tasks = _count_tasks(seconds or 0.0, cost, slots)
    is_small = (plan.source_work <= MAX_SUMMED_WORK and not plan.may_expand) or partitions == 1
    splits_by_length = is_small and bool(cost.text_chars)
    if tasks == 1 or (partitions >= max(slots, tasks / SHUFFLE_GAIN) and not splits_by_length):
        return df
    checks_retries = _checks_retries(df.sparkSession)
    if not plan.is_ordered and (plan.may_vary or not checks_retries):
        return df.repartition(tasks, *map(quote_column, plan.columns))
    if checks_retries or (plan.is_repeatable and partitions):
        numbered = _number_rows(plan, cost)
        if splits_by_length:
            return _split_by_length(numbered, cost, slots, tasks)
        if plan.is_ordered:
            return _split_into_ranges(numbered, plan, tasks)
        return numbered.drop(POSITION).repartition(tasks)
    if partitions < slots:
        log.warning(
            "The model may run in few of the %d task slots, because this Spark version cannot split the rows safely in "
            "their order. Call repartition(%d) first, and sort after scoring",
            *(slots, tasks),
        )
    return df


def _checks_retries(spark: SparkSession) -> bool:
    """Return whether Spark's shuffle checksums detect a retried task whose output differs from its first attempt."""
    with suppress(*SPARK_ERRORS):  # an older version lacks the setting
        return str(spark.conf.get(RETRY_CHECK)).lower() == "true"
    return False


def _estimate_scoring_s(plan: InputPlan, cost: RowCost) -> float | None:
    """Estimate the CPU seconds to score all rows of the plan's sources, or return None if their size is unknown."""
    work = min(plan.work, plan.source_work)
    if work == math.inf:
        return None
    if plan.files and plan.partitions:  # a filter may have left few of the files
        work *= min(1.0, plan.partitions * ROW_GROUP_BYTES / max(1.0, plan.source_bytes))
    holds_files = cost.decodes_image and plan.row_bytes >= NESTED_BYTES
    return work * weigh_network(plan, cost.operations * (NESTED_BYTES / IMAGE_BYTES if holds_files else 1))


def _count_tasks(seconds: float, cost: RowCost, slots: int) -> int:
    """Return the task count, a multiple of `slots`, that divides `seconds` of work into tasks of about `TASK_S`."""
    least = TEXT_WAVES if cost.text_chars and slots > 1 else 1
    most = max(MAX_WAVES, MIN_TASK_LIMIT // slots)
    return slots * max(least, round_to_tasks(seconds / TASK_S / slots, most))


def _number_rows(plan: InputPlan, cost: RowCost) -> DataFrame:
    """Append the sort key `POSITION`. If the model samples its answers, also number duplicate rows in `COPY`."""
    # The order of a shuffle's rows changes when a task is repeated, but that of their hashes does not.
    order = F.monotonically_increasing_id() if plan.is_ordered else F.xxhash64(F.struct("*").cast("string"))
    numbered = plan.df.select("*", order.alias(POSITION))
    if not cost.is_sampled:
        return numbered
    features = F.struct(*map(quote_column, plan.columns)).cast("string")
    return numbered.withColumn(COPY, F.row_number().over(Window.partitionBy(features).orderBy(POSITION)) - 1)


def _split_by_length(numbered: DataFrame, cost: RowCost, slots: int, tasks: int) -> DataFrame:
    """Split the rows, in order, into at most `tasks` partitions of equal text length. One task sums the lengths."""
    work = weigh_rows(cost)
    # Spark logs a warning about a window without a partition.
    window = Window.partitionBy(F.col(POSITION).isNull() | (work < 0)).orderBy(POSITION)
    whole = window.rowsBetween(Window.unboundedPreceding, Window.unboundedFollowing)
    done = F.sum(work).over(window.rowsBetween(Window.unboundedPreceding, Window.currentRow)) - work / 2
    waves = F.greatest(F.floor(F.count("*").over(whole) / (slots * TASK_ROWS)), F.lit(1))
    task = F.floor(F.least(waves * slots, F.lit(tasks)) * done / F.sum(work).over(whole))
    assigned = numbered.select("*", task.cast("int").alias(TASK))
    return repartition_by_id(assigned, tasks, TASK).sortWithinPartitions(POSITION).drop(POSITION, TASK)


def _split_into_ranges(numbered: DataFrame, plan: InputPlan, tasks: int) -> DataFrame:
    """Range-partition the rows by `POSITION`. Spark reads the rows an extra time to sample the range bounds."""
    if not plan.is_repeatable or "LogicalRDD" in plan.text:
        # Both reads then come from a shuffle's files. The projection keeps Spark from dropping that shuffle.
        numbered = numbered.repartition(POSITION).withColumn(POSITION, F.col(POSITION) + 1)
    return numbered.repartitionByRange(tasks, POSITION).sortWithinPartitions(POSITION).drop(POSITION)
