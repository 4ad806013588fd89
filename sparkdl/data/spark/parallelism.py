"""Choose how many Spark tasks process a DataFrame, and divide its rows among them.

A task starts a Python worker, which costs about a second of CPU time, so it must get at least that much work. A small
input is gathered into few tasks, and a large or expensive one is split even if it is one file.
"""

from __future__ import annotations

import math
import os
import re
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from sparkdl._base.counting import COUNTER
from sparkdl._base.spark_settings import read_setting
from sparkdl.columns.kinds.pretrained import select_pretrained
from sparkdl.data.spec import DataSpec
from sparkdl.data.stats.invalid_rows import POSITION
from sparkdl.read.spark.columns import TableReader, prepare_arrow_transfer, quote_name
from sparkdl.read.spark.input_plan import ROW_GROUP_BYTES, TASK_ROW_BYTES, InputPlan, explain
from sparkdl.read.spark.parquet_scan import ParquetRowRanges, PyArrowParquetScan, count_rows_per_partition
from sparkdl.spark.errors import SPARK_ERRORS
from sparkdl.spark.jobs import count_task_slots, is_connect_session
from sparkdl.spark.session import get_default_parallelism
from sparkdl.spark.slots import PARALLELISM_KEYS, count_requested_slots, read_task_cpus, uses_dynamic_allocation

STARTING_SLOTS = 2  # assumed while a cluster has no executor
PROBE_SLOTS = 3  # with fewer slots, a probe costs as much as the workers that it could save
SHUFFLE_GAIN = 2  # a shuffle of cheap rows must change the number of tasks by more than this factor
DECODE_SPEEDUP = 8  # of decoding Parquet over storing cheap rows. More tasks per row group would mostly skip rows.
LONG_JOB_TASKS = 1000  # the work of this many tasks is worth a hint
COUNTED_TASK_ROWS = 250  # least rows of a task that is split off to report progress
MAX_WAVES = 20
TASK_OPERATIONS = 2e10  # of a network, per task


def count_reading_tasks(df: DataFrame, spec: DataSpec, slots: int, *, rows: int = 0) -> int:
    """Return the number of tasks worth using to read `df`, from 1 to `slots`.

    A Spark job probes the input only if Spark cannot estimate its size, as for an RDD or a join. `rows`, the row count
    if known, corrects the estimate for highly compressed files.
    """
    if slots <= 1 or has_expensive_rows(spec):
        return max(1, slots)
    plan = InputPlan(df, spec.required_columns, spec.shape)
    if slots >= PROBE_SLOTS:
        plan.probe()
    return round_to_tasks(max(plan.work, rows * plan.row_bytes / TASK_ROW_BYTES), slots)


def count_evaluation_tasks(df: DataFrame, spec: DataSpec, row_operations: int) -> int:
    """Return how many tasks pay for reading `df` and running a network with `row_operations` on each row."""
    slots = count_reading_slots(df.sparkSession)
    plan = InputPlan(df, spec.required_columns, spec.shape)
    tasks = count_reading_tasks(df, spec, slots)
    return max(tasks, round_to_tasks(plan.work * weigh_network(plan, row_operations), slots))


def is_long_scoring_job(df: DataFrame, columns: Sequence[str], row_operations: int) -> bool:
    """Return whether Spark's size estimate of `df` suggests minutes of CPU time in a network. No job runs."""
    plan = InputPlan(df, columns)
    return not df.isStreaming and LONG_JOB_TASKS <= plan.work * weigh_network(plan, row_operations) < math.inf


def has_expensive_rows(spec: DataSpec) -> bool:
    """Return whether each row is decoded as an image or passes through a pretrained encoder."""
    return spec.image != "none" or bool(select_pretrained(spec.columns))


def distribute_scan(df: DataFrame, spec: DataSpec, scan: PyArrowParquetScan) -> PyArrowParquetScan | ParquetRowRanges:
    """Divide the direct Parquet scan of `df` among the tasks that pay."""
    slots = count_reading_slots(df.sparkSession)
    plan = InputPlan(df, spec.required_columns, spec.shape)
    paths = {path for extents in scan.partitions for path, *_ in extents}
    if not has_expensive_rows(spec) and min(plan.work, len(paths)) >= slots:  # spares reading all footers
        return scan
    rows = count_rows_per_partition(scan)
    filled = max(1, sum(map(bool, rows)))
    if has_expensive_rows(spec):
        return ParquetRowRanges.divide(scan, rows, max(slots * _count_waves(slots), filled))
    work = max(plan.work, sum(rows) * plan.row_bytes / TASK_ROW_BYTES)
    if min(work, filled) >= slots:
        return scan
    return ParquetRowRanges.divide(scan, rows, round_to_tasks(work, min(slots, DECODE_SPEEDUP * filled)))


def distribute_rows(df: DataFrame, spec: DataSpec) -> tuple[DataFrame, TableReader]:
    """Repartition `df` to suit its size, and return it with a reader of its Arrow batches. Rows may be reordered."""
    names = spec.required_columns
    plan = InputPlan(df, names, spec.shape)
    slots = count_reading_slots(df.sparkSession)
    tasks = round_to_tasks(plan.work, slots)
    columns = [quote_name(name) for name in names]
    numbered = df.select(*columns, F.monotonically_increasing_id().alias(POSITION))
    partitions = plan.partitions
    if has_expensive_rows(spec):
        tasks = max(slots * _count_waves(slots), partitions or 0)
        is_spread = slots * ROW_GROUP_BYTES < plan.source_bytes < math.inf and (partitions or slots) >= slots
        shuffles = tasks > 1 and not is_spread
    elif plan.work < slots and (partitions or math.inf) > tasks:
        if not plan.may_compute_much:  # else coalescing would make that computation serial
            return prepare_arrow_transfer(numbered.coalesce(tasks), (*names, POSITION))
        shuffles = (partitions or math.inf) > SHUFFLE_GAIN * tasks
    else:
        shuffles = tasks > SHUFFLE_GAIN * (partitions or math.inf)
    if not shuffles:
        return prepare_arrow_transfer(df, names)
    # By content, so that a repeated task sends each row to the same partition even if its input is in another order.
    moved = numbered.repartition(tasks, *columns).sortWithinPartitions(POSITION)
    return prepare_arrow_transfer(moved, (*names, POSITION))


def _count_waves(slots: int) -> int:
    """Return the tasks per slot. Progress reporting needs several, since a task reports its rows only when it ends."""
    counter = COUNTER.get()
    return 1 if counter is None else round_to_tasks(counter.total / (slots * COUNTED_TASK_ROWS), MAX_WAVES)


def weigh_network(plan: InputPlan, row_operations: float) -> float:
    """Return how many times longer scoring a row takes than reading it."""
    return 1 + TASK_ROW_BYTES / plan.row_bytes * row_operations / TASK_OPERATIONS


def round_to_tasks(work: float, slots: int) -> int:
    """Round `work` down to a number of tasks from 1 to `slots`."""
    return max(1, math.floor(min(work, slots)))


def count_slots(spark: SparkSession) -> int:
    """Return how many tasks can run at once, without running a job. `spark.default.parallelism` does not count."""
    get_setting = partial(read_setting, spark)
    if not is_connect_session(spark):
        with suppress(*SPARK_ERRORS):  # a vendor's Spark may lack the scheduler's API
            return count_task_slots(spark.sparkContext) or STARTING_SLOTS
    parallelism = read_default_parallelism(spark)
    if not any(map(get_setting, PARALLELISM_KEYS)):
        return parallelism
    if threads := re.fullmatch(r"local(?:\[(\d+|\*).*)?", get_setting("spark.master")):
        cores = min(parallelism, os.cpu_count() or 1) if threads[1] == "*" else int(threads[1] or 1)
        return max(1, cores // read_task_cpus(get_setting))
    requested = count_requested_slots(get_setting)
    return int(requested) if 0 < requested < math.inf else parallelism


def count_reading_slots(spark: SparkSession) -> int:
    """Return the number of task slots to plan a reading job for.

    Under dynamic allocation this is the default parallelism, which may exceed the current slots.
    """
    is_dynamic = uses_dynamic_allocation(partial(read_setting, spark))
    return read_default_parallelism(spark) if is_dynamic else count_slots(spark)


def read_default_parallelism(spark: SparkSession) -> int:
    """Return Spark's default parallelism without running a job."""
    if not is_connect_session(spark):
        return get_default_parallelism(spark)
    try:
        splits = re.search(r"splits=(\d+)", explain(spark.range(1)))
    except SPARK_ERRORS:
        return 1
    return int(splits[1]) if splits else 1
