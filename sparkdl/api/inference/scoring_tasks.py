"""Partitioning of a DataFrame for scoring, decided from its query plan without running a job.

Spark sizes partitions by bytes, which suits a cheap model. An expensive model gets tasks of about `TASK_S` seconds,
which balance the load, are cheap to retry, and can use executors that arrive later.

Only the queries that `_known_plans.py` recognizes are split: a scan by position, which keeps its order, and a bag by
content. Every other query keeps its partitions.
"""

from __future__ import annotations

import logging
import math
import operator
import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import reduce

import pyarrow as pa
from pyspark.sql import Column, DataFrame, Window
from pyspark.sql import functions as F
from pyspark.sql import types as T

from sparkdl._base.logs import inform
from sparkdl._base.typing import Shape
from sparkdl.api.inference.row_cost import COPY, SECOND_CHARS, RowCost
from sparkdl.columns.kinds.audio import measure_recordings
from sparkdl.data.spark.parallelism import SHUFFLE_GAIN, count_slots, round_to_tasks, weigh_network
from sparkdl.data.stats.invalid_rows import POSITION
from sparkdl.read.spark.arrow_function import create_udf
from sparkdl.read.spark.columns import quote_column
from sparkdl.read.spark.input_plan import LISTED_BYTES, NESTED_BYTES, ROW_GROUP_BYTES, TASK_ROW_BYTES, InputPlan
from sparkdl.read.spark.known_plans import classify_query

log = logging.getLogger(__name__)

LONG_SCORING_TASKS = 16  # with less work than this many tasks, a cheap model keeps the partitions of its input
TASK_S = 30.0
LONG_TASK_S = 600.0  # worth a warning
TEXT_WAVES = 4  # least tasks per slot for texts, whose cost varies
MAX_WAVES = 32  # because a filter can make a size estimate far too high
MIN_TASK_LIMIT = 256  # the limit on few slots, to which dynamic allocation may add
TASK_ROWS = 64  # fewer rows make a language model's batches inefficient
IMAGE_BYTES = 32 << 10  # assumed size of an image file
AUDIO_BYTES = 256 << 10  # and of a short recording
MAX_SUMMED_WORK = 8  # of sources whose lengths one task adds up, such as 32 MB of files
CHOSEN = re.compile(r"Coalesce |.*, (REPARTITION_BY|REBALANCE)", re.S)  # an exchange that the query asks for
CHOSEN_COUNT = re.compile(r"Coalesce (\d+)|.*?(\d+)\), REPARTITION_BY_NUM", re.S)
TASK = "_sparkdl_task"
WORK = "_sparkdl_work"


def split_for_scoring(df: DataFrame, columns: Sequence[str], cost: RowCost, shape: Shape | None = None) -> DataFrame:
    """Repartition a DataFrame if that is safe and speeds up scoring. Warn if an expensive model's tasks stay too few.

    Args:
        df: The rows to score.
        columns: The columns that the model reads.
        cost: The estimated cost of scoring one row.
        shape: Shape of one sample, if known.

    Returns:
        `df` or its repartitioned rows. If the model samples its answers and duplicate rows may land in different
        tasks, the appended column `COPY` numbers the duplicates.
    """
    return split_planned_rows(plan_input(df, columns, shape), cost)


def plan_input(df: DataFrame, columns: Sequence[str], shape: Shape | None) -> InputPlan:
    """Return the `InputPlan` of a DataFrame to score, without pruning its columns."""
    return InputPlan(df, columns, shape, pruned=False)


def estimate_rows(plan: InputPlan) -> float:
    """Estimate the number of rows to score from the size of their sources. Return infinity if that is unreliable."""
    return math.inf if plan.df.isStreaming or plan.may_expand else plan.work * TASK_ROW_BYTES / plan.row_bytes


def split_planned_rows(plan: InputPlan, cost: RowCost) -> DataFrame:
    """Repartition rows for scoring like `split_for_scoring`, given the `InputPlan` from `plan_input`."""
    df = plan.df
    if df.isStreaming:
        if cost.is_expensive and "Repartition" not in plan.text:
            inform(log, "A stream is scored in one task per partition. To use more slots, call repartition on it first")
        return df
    slots = count_slots(df.sparkSession)
    return _split_expensive_rows(plan, cost, slots) if cost.is_expensive else _split_cheap_rows(plan, cost, slots)


def weigh_rows(cost: RowCost) -> Column:
    """Return a column of each row's scoring cost in characters: its capped text lengths plus `cost.fixed_chars`."""
    measure = create_udf(_measure_recordings, T.DoubleType(), name="duration") if cost.is_audio else _measure_text
    lengths = {name: measure(quote_column(name)) for name in cost.text_chars}
    # `least` ignores nulls, which must count as empty.
    read = (F.least(F.coalesce(lengths[name], F.lit(0)), F.lit(float(n))) for name, n in cost.text_chars.items())
    return reduce(operator.add, read, F.lit(float(cost.fixed_chars)))


def _measure_text(column: Column) -> Column:
    return F.length(column.cast("string"))


def _measure_recordings(batches: Iterator[tuple[pa.Array, ...]]) -> Iterator[pa.Array]:
    return (pa.array(SECOND_CHARS * measure_recordings(values)) for (values,) in batches)


def _split_cheap_rows(plan: InputPlan, cost: RowCost, slots: int) -> DataFrame:
    """Repartition a cheap model's input into at most one task per slot, but only if the input is a scan."""
    if plan.source_bytes >= LISTED_BYTES:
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
    if classify_query(plan) not in ("scan", "projected scan"):
        return plan.df
    return _split_by_position(_number_rows(plan, cost, is_ordered=True), tasks, is_ordered=True)


def _split_expensive_rows(plan: InputPlan, cost: RowCost, slots: int) -> DataFrame:
    """Repartition an expensive model's input if the query is known. Otherwise warn of too few or too long tasks."""
    partitions = plan.partitions or 0
    seconds = _estimate_scoring_s(plan, cost)
    tasks = _count_tasks(seconds or 0.0, cost, slots)
    kind = classify_query(plan)
    if kind is None or (partitions >= slots and (seconds is None or plan.may_be_pruned)):
        _warn_of_unsplit_rows(plan, seconds or 0.0, slots, tasks)
        return plan.df
    if kind == "projected scan":  # its values may differ between attempts
        cost = replace(cost, text_chars={}, is_sampled=False)
    is_small = (plan.source_work <= MAX_SUMMED_WORK and not plan.may_expand) or partitions == 1
    splits_by_length = is_small and bool(cost.text_chars)
    if tasks == 1 or (partitions >= max(slots, tasks / SHUFFLE_GAIN) and not splits_by_length):
        return plan.df
    numbered = _number_rows(plan, cost, is_ordered=kind != "bag")
    if splits_by_length:
        return _split_by_length(numbered, cost, slots, tasks)
    return _split_by_position(numbered, tasks, is_ordered=kind != "bag")


def _warn_of_unsplit_rows(plan: InputPlan, seconds: float, slots: int, tasks: int) -> None:
    """Warn if the input's own partitions are too few or too large, and name the call that gives `tasks` partitions."""
    last = plan.last_exchange
    count = CHOSEN_COUNT.match(last)
    partitions = plan.partitions or (int(count[1] or count[2]) if count else 0)
    is_sized = "__sparkdl_" in last  # by a resumable job, which has counted the rows
    if partitions >= slots and seconds / partitions > LONG_TASK_S and not is_sized:
        inform(
            log,
            "Each of the model's %d tasks may take %.0f minutes. Filter the rows before scoring them, or call "
            "repartition(%d) for shorter tasks",
            *(partitions, seconds / partitions / 60, tasks),
        )
    if max(partitions, 1) >= slots or plan.row_limit <= TASK_ROWS:
        return
    if CHOSEN.match(last):
        advice = f"Ask for more partitions, with repartition({tasks}) or repartition({tasks}, *keys)"
    elif last.startswith("Exchange rangepartitioning"):
        advice = f"Replace orderBy(*keys) with repartitionByRange({tasks}, *keys).sortWithinPartitions(*keys)"
    else:
        # A checkpoint fixes the rows of a nondeterministic query, so that a repeated task cannot lose any.
        advice = f"If the order of the rows does not matter, score df.localCheckpoint().repartition({tasks})"
    inform(log, "The model keeps the partitions of this query, and may use few of the %d task slots. %s", slots, advice)


def _estimate_scoring_s(plan: InputPlan, cost: RowCost) -> float | None:
    """Estimate the CPU seconds to score all rows of the plan's sources, or return None if their size is unknown."""
    work = min(plan.work, plan.source_work)
    if work == math.inf:
        return None
    if plan.files and plan.partitions:  # a filter may have left few of the files
        work *= min(1.0, plan.partitions * ROW_GROUP_BYTES / max(1.0, plan.source_bytes))
    holds_files = cost.decodes_image and plan.row_bytes >= NESTED_BYTES
    file_bytes = AUDIO_BYTES if cost.is_audio else IMAGE_BYTES
    return work * weigh_network(plan, cost.operations * (NESTED_BYTES / file_bytes if holds_files else 1))


def _count_tasks(seconds: float, cost: RowCost, slots: int) -> int:
    """Return the task count, a multiple of `slots`, that divides `seconds` of work into tasks of about `TASK_S`."""
    least = TEXT_WAVES if cost.text_chars and slots > 1 else 1
    most = max(MAX_WAVES, MIN_TASK_LIMIT // slots)
    return slots * max(least, round_to_tasks(seconds / TASK_S / slots, most))


def _number_rows(plan: InputPlan, cost: RowCost, *, is_ordered: bool) -> DataFrame:
    """Append the sort key `POSITION`. If the model samples its answers, also number duplicate rows in `COPY`."""
    # The order of a shuffle's rows changes when a task is repeated, but that of their hashes does not.
    order = F.monotonically_increasing_id() if is_ordered else F.xxhash64(F.struct("*").cast("string"))
    numbered = plan.df.select("*", order.alias(POSITION))
    if not cost.is_sampled:
        return numbered
    features = F.struct(*map(quote_column, plan.columns)).cast("string")
    return numbered.withColumn(COPY, F.row_number().over(Window.partitionBy(features).orderBy(POSITION)) - 1)


def _split_by_length(numbered: DataFrame, cost: RowCost, slots: int, tasks: int) -> DataFrame:
    """Split the rows, in order, into at most `tasks` partitions of equal text length. One task sums the lengths."""
    numbered = numbered.select("*", weigh_rows(cost).alias(WORK))
    work = F.col(WORK)
    # Spark logs a warning about a window without a partition.
    window = Window.partitionBy(F.col(POSITION).isNull() | (work < 0)).orderBy(POSITION)
    whole = window.rowsBetween(Window.unboundedPreceding, Window.unboundedFollowing)
    done = F.sum(work).over(window.rowsBetween(Window.unboundedPreceding, Window.currentRow)) - work / 2
    rows = (F.sum(work / cost.short_chars) if cost.is_audio else F.count("*")).over(whole)
    waves = F.greatest(F.floor(rows / (slots * TASK_ROWS)), F.lit(1))
    task = F.floor(F.least(waves * slots, F.lit(tasks)) * done / F.sum(work).over(whole))
    assigned = numbered.select("*", task.cast("int").alias(TASK))
    return assigned.repartitionById(tasks, TASK).sortWithinPartitions(POSITION).drop(POSITION, TASK, WORK)


def _split_by_position(numbered: DataFrame, tasks: int, *, is_ordered: bool) -> DataFrame:
    """Partition the rows by `POSITION`. To keep their order, Spark reads them an extra time for the range bounds."""
    repartition = numbered.repartitionByRange if is_ordered else numbered.repartition
    return repartition(tasks, POSITION).sortWithinPartitions(POSITION).drop(POSITION)
