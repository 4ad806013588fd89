"""Inspect and prepare a Spark session: its kind, its task slots and its workers' Python interpreter."""

from __future__ import annotations

import os
import sys
import threading
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any

from pyspark.sql import SparkSession
from pyspark.sql import functions as F

from sparkdl.errors import TrainingError

if TYPE_CHECKING:
    from pyspark import SparkConf, SparkContext

__all__ = [
    "add_job_tag",
    "count_task_slots",
    "fail_if_no_executors",
    "get_default_parallelism",
    "get_startup_conf",
    "get_worker_python",
    "is_connect_session",
    "use_driver_python",
]

RUNTIME_PYTHON_KEY = "spark.sql.execution.pyspark.python"  # can be set at run time, but applies only to DataFrame UDFs
STARTUP_PYTHON_KEY = "spark.pyspark.python"
MANY = 1 << 14  # more rows than any cluster has cores
NO_EXECUTORS_S = 3600  # generous, because a batch queue may be full for a long time


def is_connect_session(spark: SparkSession) -> bool:
    """Return whether this is a Spark Connect session, which has no local JVM, SparkContext or RDDs."""
    return type(spark).__module__.startswith("pyspark.sql.connect")  # importing that package needs grpcio


def get_default_parallelism(spark: SparkSession) -> int:
    """Return Spark's default parallelism, normally one task per core."""
    if is_connect_session(spark):  # a range defaults to that many partitions
        return spark.range(MANY).select(F.spark_partition_id()).distinct().count()
    return int(spark.sparkContext.defaultParallelism)


def get_startup_conf(context: SparkContext) -> SparkConf:
    """Return the application's settings for reading. `SparkContext.getConf` would copy each through the JVM gateway."""
    return context._conf


def count_task_slots(context: SparkContext) -> int:
    """Return how many tasks the current executors can run concurrently, under the default resource profile."""
    scala: Any = context._jsc.sc()  # Spark has no public API for this number
    return int(scala.maxNumConcurrentTasks(scala.resourceProfileManager().defaultResourceProfile()))


def add_job_tag(context: SparkContext, tag: str) -> None:
    """Tag the jobs that this thread starts from now on.

    CrossValidator's threads share one set of local properties, so copy them first to avoid tagging other fits.
    """
    scala: Any = context._jsc.sc()
    scala.setLocalProperties(scala.getLocalProperties().clone())
    context.addJobTag(tag)


@contextmanager
def fail_if_no_executors(context: SparkContext) -> Iterator[None]:
    """Cancel this thread's jobs and raise TrainingError if the application has no executor for `NO_EXECUTORS_S`."""
    tag, finished, starved = f"sparkdl-{uuid.uuid4().hex}", threading.Event(), threading.Event()

    def cancel_jobs_if_no_executors() -> None:
        waited_s = 0
        with suppress(Exception):  # the JVM has exited, which the job itself reports
            while not finished.wait(1):
                waited_s = 0 if count_task_slots(context) else waited_s + 1
                if waited_s >= NO_EXECUTORS_S:
                    starved.set()
                    context.cancelJobsWithTag(tag)

    add_job_tag(context, tag)
    threading.Thread(target=cancel_jobs_if_no_executors, name="sparkdl-executors", daemon=True).start()
    try:
        yield
    except Exception as error:
        if not starved.is_set():
            raise
        raise TrainingError(
            f"The cluster granted no executor for {NO_EXECUTORS_S} s. Check the capacity of the queue, and that "
            "spark.executor.memory and spark.executor.cores fit on a node."
        ) from error
    finally:
        finished.set()
        with suppress(Exception):
            context.removeJobTag(tag)


def use_driver_python(spark: SparkSession) -> None:
    """Make the workers of a local Spark use this interpreter, unless the user has configured another.

    Spark defaults to `python3` on the PATH, which lacks the packages of a virtual environment that is not activated.
    """
    if "PYSPARK_PYTHON" in os.environ or not sys.executable:
        return
    if is_connect_session(spark):  # only a server that this process has started is sure to be on this machine
        if "SPARK_LOCAL_REMOTE" in os.environ and not get_worker_python(spark):
            spark.conf.set(RUNTIME_PYTHON_KEY, sys.executable)
        return
    context: Any = spark.sparkContext
    if str(context.master).startswith("local") and not get_startup_conf(context).get(STARTUP_PYTHON_KEY):
        context.pythonExec = sys.executable  # read whenever a function is made ready for workers


def get_worker_python(spark: SparkSession) -> str:
    """Return the interpreter configured for the session's Python workers, or "" if it is unknown."""
    named = spark.conf.get(RUNTIME_PYTHON_KEY, "") or (
        spark.conf.get(STARTUP_PYTHON_KEY, "") if is_connect_session(spark) else ""
    )
    return str(named or ("" if is_connect_session(spark) else spark.sparkContext.pythonExec))
