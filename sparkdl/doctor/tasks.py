"""Run the probe jobs of the cluster checks with a timeout, and query Spark's resource settings."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any

from py4j.protocol import Py4JError
from pyspark import SparkContext, cloudpickle

from sparkdl._base import resources
from sparkdl.backends.base import TaskSlots
from sparkdl.backends.spark.classic.backend import SparkBackend
from sparkdl.backends.spark.errors import translate_spark_error
from sparkdl.comm import TransportOptions
from sparkdl.comm.transport.tls import prepare_for_launch
from sparkdl.doctor import host
from sparkdl.doctor.checks import HostInfo
from sparkdl.doctor.network import NetworkProbeResult, probe_network, run_network_test_server
from sparkdl.errors import TrainingError
from sparkdl.spark.errors import SPARK_ERRORS
from sparkdl.spark.jobs import SparkJobTracker
from sparkdl.spark.slots import read_task_cpus, uses_dynamic_allocation

JOB_S = 60.0  # timeout of a probe job
SCALE_UP_S = 120.0  # extra time for executors to start under dynamic allocation
START_TIMEOUT_S = 30.0  # for executors to register


def run_in_spark_tasks[T](
    context: SparkContext,
    fn: Callable[[Iterable[int]], Iterator[T]],
    count: int,
    *,
    barrier: bool = False,
    profile: Any = None,
) -> list[T]:
    """Run `fn` in `count` Spark tasks and collect what it yields.

    Raises:
        TrainingError: If a task fails or the job times out.
    """
    jobs, timed_out = SparkJobTracker(context), threading.Event()
    numbers: Any = context.parallelize(range(count), count)
    job = (numbers.barrier() if barrier else numbers).mapPartitions(fn)
    job = job if profile is None else job.withResources(profile)

    def cancel_on_timeout() -> None:
        timed_out.set()
        with suppress(Py4JError, OSError):  # the JVM has ended, and the job with it
            jobs.cancel()

    timeout_s = JOB_S + (SCALE_UP_S if uses_dynamic_allocation(context.getConf().get) else 0)
    timer = threading.Timer(timeout_s, cancel_on_timeout)
    timer.start()
    try:
        with jobs:
            context.setInterruptOnCancel(True)
            return list(job.collect())
    except SPARK_ERRORS as e:
        if not timed_out.is_set():
            raise translate_spark_error(e) from e
        where = ", ".join(map(str, jobs.list_running_tasks()[:3])) or "no task started"
        jobs.replace_hung_executors()
        raise TrainingError(
            f"{count} probe tasks did not finish within {timeout_s:.0f} s: {where}. "
            "Check in the Spark UI that the executors are running and have free cores."
        ) from e
    finally:
        timer.cancel()


def inspect_executors(context: SparkContext, count: int) -> list[HostInfo]:
    """Inspect the host and Python environment in each of `count` Spark tasks."""
    for module in (host, resources):
        cloudpickle.register_pickle_by_value(module)
    try:
        return [HostInfo(**facts) for facts in run_in_spark_tasks(context, host.inspect_host, count)]
    finally:
        for module in (host, resources):
            cloudpickle.unregister_pickle_by_value(module)


def run_network_probe(context: SparkContext, count: int, options: TransportOptions) -> list[NetworkProbeResult]:
    """Measure connectivity and compute speed in `count` concurrent Spark tasks. They use TLS if a fit would."""
    options = prepare_for_launch(options)
    dynamic = uses_dynamic_allocation(context.getConf().get)
    with run_network_test_server(options, count, SCALE_UP_S if dynamic else START_TIMEOUT_S) as setup:
        return run_in_spark_tasks(context, partial(probe_network, setup), count, barrier=not dynamic)


def wait_for_slots(backend: SparkBackend, wanted: int) -> TaskSlots:
    """Wait for executors as a fit does, but give up soon if there is none. Return the task slots."""
    return backend.wait_for_slots(wanted, START_TIMEOUT_S)


def count_running_tasks(context: SparkContext) -> int:
    """Count the running tasks of this application."""
    tracker: Any = context._jsc.sc().statusTracker()
    return sum(executor.numRunningTasks() for executor in tracker.getExecutorInfos())


def task_cpus(context: SparkContext) -> float:
    """Return the number of cores per task (spark.task.cpus), as an int if it is whole."""
    cpus = read_task_cpus(context.getConf().get)
    return int(cpus) if cpus.denominator == 1 else float(cpus)
