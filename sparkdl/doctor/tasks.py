"""Runs the tasks of an examination, for a limited time, and says what Spark grants them."""

from __future__ import annotations

import secrets
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

from py4j.protocol import Py4JError
from pyspark import SparkContext, cloudpickle

from sparkdl import free_memory
from sparkdl.backends.base import Slots
from sparkdl.backends.spark.classic.backend import SparkBackend
from sparkdl.backends.spark.classic.jobs import Jobs
from sparkdl.backends.spark.errors import own_error
from sparkdl.comm import TransportOptions
from sparkdl.data.spark.errors import SPARK_ERRORS
from sparkdl.doctor import host
from sparkdl.doctor.checks import Facts
from sparkdl.doctor.network import NetworkSetup, NetworkTrial, telling_the_time, try_together
from sparkdl.errors import TrainingError

__all__ = ["busy_slots", "container_bytes", "facts_of", "run", "settled_slots", "task_cpus", "trials_of"]

T = TypeVar("T")

JOB_S = 60.0  # for a job to end
OVERHEAD_MB = 384  # that a container has beside the JVM's heap, at least
START_S, LOOK_S = 30.0, 0.25  # for executors to come
STILL_S = 3.0  # without a new one: then all are there, if nobody says how many there should be


def run(
    context: SparkContext, fn: Callable[[Iterable[int]], Iterator[T]], count: int, *, barrier: bool = False
) -> list[T]:
    """Returns what fn yields in each of `count` tasks.

    Errors: TrainingError with the cause where one fails, or where not all have ended after JOB_S.
    """
    jobs, late = Jobs(context), threading.Event()
    numbers: Any = context.parallelize(range(count), count)
    job = (numbers.barrier() if barrier else numbers).mapPartitions(fn)

    def cancel() -> None:
        late.set()
        with suppress(Py4JError, OSError):  # the JVM has ended, and the job with it
            jobs.cancel()

    timer = threading.Timer(JOB_S, cancel)
    timer.start()
    try:
        with jobs:
            context.setInterruptOnCancel(True)
            return list(job.collect())
    except SPARK_ERRORS as e:
        if not late.is_set():
            raise own_error(e) from e
        where = ", ".join(map(str, jobs.running()[:3])) or "none had been started"
        jobs.clear()
        raise TrainingError(f"{count} tasks did not end within {JOB_S:.0f} s: {where}") from e
    finally:
        timer.cancel()


def facts_of(context: SparkContext, count: int) -> list[Facts]:
    """Returns what each of `count` tasks finds out about its host. Errors: as `run`."""
    for module in (host, free_memory):
        cloudpickle.register_pickle_by_value(module)
    try:
        return [Facts(**facts) for facts in run(context, host.look_around, count)]
    finally:
        for module in (host, free_memory):
            cloudpickle.unregister_pickle_by_value(module)


def trials_of(context: SparkContext, count: int, options: TransportOptions) -> list[NetworkTrial]:
    """Returns what each of `count` tasks meets with when they connect. Errors: as `run`; OSError of the driver."""
    with telling_the_time(options) as address:
        setup = NetworkSetup(address, secrets.token_bytes(32), options)
        return run(context, partial(try_together, setup), count, barrier=True)


def settled_slots(backend: SparkBackend, wanted: int) -> Slots:
    """Returns the cluster's task slots once there are as many as wanted, or no more are coming."""
    start = changed = time.monotonic()
    slots = backend.slots()
    while slots.within == "cluster" and not slots.dynamic and (slots.tasks or 0) < (wanted or float("inf")):
        now = time.monotonic()
        if now - start > START_S or (slots.tasks and not wanted and now - changed > STILL_S):
            break
        time.sleep(LOOK_S)
        before, slots = slots, backend.slots()
        changed = changed if slots == before else time.monotonic()
    return slots


def busy_slots(context: SparkContext) -> int:
    """Returns how many tasks of this application are running."""
    tracker: Any = context._jsc.sc().statusTracker()
    return sum(executor.numRunningTasks() for executor in tracker.getExecutorInfos())


def task_cpus(context: SparkContext) -> int:
    """Returns the cores of a task."""
    return int(context.getConf().get("spark.task.cpus", "1") or 1)


def container_bytes(context: SparkContext) -> int | None:
    """Returns what YARN or Kubernetes lets the Python of one task take, beside the JVM; None where nobody counts."""
    conf, jvm = context.getConf(), context._jvm
    if not str(context.master).startswith(("yarn", "k8s")):
        return None
    megabytes: Any = jvm.org.apache.spark.network.util.JavaUtils.byteStringAsMb  # type: ignore[union-attr]
    factor = "0.1" if str(context.master).startswith("yarn") else "0.4"
    heap = megabytes(conf.get("spark.executor.memory", "1g"))
    least = max(OVERHEAD_MB, float(conf.get("spark.executor.memoryOverheadFactor", factor) or factor) * heap)
    overhead = megabytes(conf.get("spark.executor.memoryOverhead", f"{int(least)}m"))
    tasks = max(1, int(conf.get("spark.executor.cores", "1") or 1) // task_cpus(context))
    return int(overhead + megabytes(conf.get("spark.executor.pyspark.memory", "0"))) * (1 << 20) // tasks
