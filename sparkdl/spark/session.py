"""Inspect and prepare a Spark session: its kind, its task slots and its workers' Python interpreter."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from pyspark import TaskContext
from pyspark.sql import SparkSession
from pyspark.sql import functions as F

from sparkdl._base.spark_settings import change_setting, read_setting
from sparkdl.spark.jobs import SparkJobTracker, is_connect_session
from sparkdl.spark.waits import WaitMonitor, watch_jobs

if TYPE_CHECKING:
    from pyspark import SparkConf, SparkContext


RUNTIME_PYTHON_KEY = "spark.sql.execution.pyspark.python"  # can be set at run time, but applies only to DataFrame UDFs
STARTUP_PYTHON_KEY = "spark.pyspark.python"
MANY = 1 << 14  # more rows than any cluster has cores


def get_default_parallelism(spark: SparkSession) -> int:
    """Return Spark's default parallelism, normally one task per core."""
    if is_connect_session(spark):  # a range defaults to that many partitions
        with watch_jobs(spark, "count the task slots"):
            return spark.range(MANY).select(F.spark_partition_id()).distinct().count()
    return int(spark.sparkContext.defaultParallelism)


def get_startup_conf(context: SparkContext) -> SparkConf:
    """Return the application's settings for reading. `SparkContext.getConf` would copy each through the JVM gateway."""
    return context._conf


def get_partition_index() -> int:
    """Return the partition of the Spark task that runs in this process."""
    context = TaskContext.get()
    assert context is not None
    return context.partitionId()


@contextmanager
def fail_if_no_executors(context: SparkContext) -> Iterator[None]:
    """Warn while this thread's jobs are queued, and raise TrainingError after an hour without any executor."""
    with SparkJobTracker(context) as jobs, WaitMonitor(jobs, "prepare the data"):
        yield


def use_driver_python(spark: SparkSession) -> None:
    """Make the workers of a local Spark use this interpreter, unless the user has configured another.

    Spark defaults to `python3` on the PATH, which lacks the packages of a virtual environment that is not activated.
    """
    if "PYSPARK_PYTHON" in os.environ or not sys.executable:
        return
    if is_connect_session(spark):  # only a server that this process has started is sure to be on this machine
        if "SPARK_LOCAL_REMOTE" in os.environ and not get_worker_python(spark):
            change_setting(spark, RUNTIME_PYTHON_KEY, sys.executable)
        return
    context: Any = spark.sparkContext
    if str(context.master).startswith("local") and not get_startup_conf(context).get(STARTUP_PYTHON_KEY):
        context.pythonExec = sys.executable  # read whenever a function is made ready for workers


def get_worker_python(spark: SparkSession) -> str:
    """Return the interpreter configured for the session's Python workers, or "" if it is unknown."""
    if named := read_setting(spark, RUNTIME_PYTHON_KEY):
        return named
    return read_setting(spark, STARTUP_PYTHON_KEY) if is_connect_session(spark) else str(spark.sparkContext.pythonExec)
