"""What must be known of a Spark session before anything runs on it: its kind, and the Python of its workers."""

from __future__ import annotations

import os
import sys
from typing import Any

from pyspark.sql import SparkSession
from pyspark.sql import functions as F

__all__ = ["is_connect", "parallelism", "use_own_python", "worker_python"]

LATER = "spark.sql.execution.pyspark.python"  # may be set at any time, and reaches DataFrames' functions only
EARLY = "spark.pyspark.python"
MANY = 1 << 14  # rows: more than a cluster has cores


def is_connect(spark: SparkSession) -> bool:
    """Whether the session is one of Spark Connect, which has no JVM in this process, no SparkContext and no RDDs."""
    return type(spark).__module__.startswith("pyspark.sql.connect")  # importing that package needs grpcio


def parallelism(spark: SparkSession) -> int:
    """How many tasks Spark has run at a time by default: one for each core."""
    if is_connect(spark):  # a range has as many partitions where nobody says how many
        return spark.range(MANY).select(F.spark_partition_id()).distinct().count()
    return int(spark.sparkContext.defaultParallelism)


def use_own_python(spark: SparkSession) -> None:
    """Has the Python workers of a Spark on this machine run this interpreter, unless the user has named another.

    Spark takes whatever `python3` the shell finds. Where the environment that a script runs in was not activated, that
    one lacks its packages.
    """
    if "PYSPARK_PYTHON" in os.environ or not sys.executable:
        return
    if is_connect(spark):  # only a server that this process has started is sure to be on this machine
        if "SPARK_LOCAL_REMOTE" in os.environ and not worker_python(spark):
            spark.conf.set(LATER, sys.executable)
        return
    context: Any = spark.sparkContext
    if str(context.master).startswith("local") and not context.getConf().get(EARLY):
        context.pythonExec = sys.executable  # read whenever a function is made ready for workers


def worker_python(spark: SparkSession) -> str:
    """The interpreter that the session's Python workers run, as Spark is told of it; "" where that is unknown."""
    named = spark.conf.get(LATER, "") or (spark.conf.get(EARLY, "") if is_connect(spark) else "")
    return str(named or ("" if is_connect(spark) else spark.sparkContext.pythonExec))
