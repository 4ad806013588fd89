"""Measure the bytes that reach Spark's driver while a table is written as shards."""

from __future__ import annotations

from typing import Any

from pyspark.sql import SparkSession

from sparkdl import DataSpec
from sparkdl.data import Number
from sparkdl.data.spark.materialize import write_shards

COLUMNS = tuple(f"x{i}" for i in range(20))
MIN_ROWS = 400_000
MIN_SHARD_ROWS = 2_000  # unmerged, the samples of 256 shards then take 115 MB


def measure_driver_bytes(shards: int) -> int:
    """Return the size of all task results, including accumulator updates, of writing `shards` shards.

    The table has 20 numbers, a category and a time, and one input partition per shard. The function starts and stops
    its own Spark session, so none may be active.
    """
    builder = (
        SparkSession.builder.master("local[2]")
        .config("spark.driver.maxResultSize", "64m")
        .config("spark.ui.enabled", "false")
        .config("spark.ui.showConsoleProgress", "false")
        .config("spark.log.level", "ERROR")
    )
    with builder.getOrCreate() as spark:
        df = spark.range(max(MIN_ROWS, shards * MIN_SHARD_ROWS), numPartitions=shards).selectExpr(
            *(f"rand({i}) AS {name}" for i, name in enumerate(COLUMNS)),
            "concat('shop ', id % 5000) AS shop",
            "timestamp_seconds(1700000000 + id) AS time",
            "id % 2 AS label",
        )
        write_shards(df, DataSpec((*COLUMNS, "shop", "time"), "label", numbers=Number()), shards).delete()
        context: Any = spark.sparkContext._jsc.sc()
        context.listenerBus().waitUntilEmpty()
        tracker = spark.sparkContext.statusTracker()
        jobs = filter(None, map(tracker.getJobInfo, tracker.getJobIdsForGroup()))
        stages = {stage for job in jobs for stage in job.stageIds}
        return sum(context.statusStore().lastStageAttempt(stage).resultSize() for stage in stages)
