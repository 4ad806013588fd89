"""Run the cluster checks in order: Spark settings, executor environments, then the network."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pyspark
from pyspark import SparkContext
from pyspark.sql import SparkSession

from sparkdl.backends.rendezvous import select_interface_toward_driver
from sparkdl.backends.spark.allocation import get_task_memory_limit
from sparkdl.backends.spark.classic.backend import SparkBackend
from sparkdl.comm import TransportOptions
from sparkdl.doctor import tasks as spark_tasks
from sparkdl.doctor.checks import HostInfo, check_hosts, check_network
from sparkdl.doctor.findings import CheckResult, Diagnosis
from sparkdl.doctor.gpus import check_gpu_scheduling, check_gpus
from sparkdl.doctor.host import inspect_host
from sparkdl.doctor.installation import check_pyspark_installation
from sparkdl.errors import ConfigError, SparkdlError
from sparkdl.spark.jobs import is_connect_session

MAX_TASKS = 512  # the driver serves each task of the network probe on a thread
PREREQUISITES = ("Python", "packages", "sparkdl")  # checks that must pass before the network probe can run


def check_cluster_readiness(
    spark: SparkSession, workers: int = 0, network: TransportOptions | None = None
) -> Diagnosis:
    """Check that a cluster is ready for training by running two short Spark jobs, and a third if it has GPUs.

    Args:
        spark: A classic Spark session on the cluster.
        workers: Number of workers to check for, or 0 for the default of a fit.
        network: Connection options, as in `strategy.network`.

    Returns:
        One result per check. Problems with the cluster are reported here instead of being raised.

    Raises:
        ConfigError: If `spark` is a Spark Connect session.
    """
    if is_connect_session(spark):
        raise ConfigError("Cluster checks do not work over Spark Connect. Run `sparkdl submit doctor` on the cluster.")
    context, backend = spark.sparkContext, SparkBackend(spark)
    findings = [*check_pyspark_installation(), *_check_java_and_spark_versions(context)]
    if hanging := check_gpu_scheduling(backend):
        return Diagnosis((*findings, hanging))
    slots = spark_tasks.wait_for_slots(backend, workers)
    findings.append(CheckResult("dynamic allocation", "ok", "on" if slots.dynamic else "off"))
    if slots.dynamic:  # executors start on demand
        available = min(workers or slots.default or 1, slots.limit or MAX_TASKS)
        summary = f"{slots.tasks or 0} now, up to {slots.limit or 'any number'} on demand"
    else:
        available = max(0, (slots.tasks or 0) - spark_tasks.count_running_tasks(context))
        summary = f"{available} free of {slots.tasks or 0}"
    findings.append(_check_free_task_slots(summary, available, workers))
    if tasks := min(MAX_TASKS, available, workers or MAX_TASKS):
        host_results = _run_host_checks(context, tasks)
        findings += host_results
        if all(finding.status != "error" or finding.check not in PREREQUISITES for finding in host_results):
            options = select_interface_toward_driver(network or TransportOptions(), backend.driver_host)
            findings += _run_network_checks(context, tasks, options)
            findings += check_gpus(context, backend, available)
    return Diagnosis(tuple(findings))


def _check_java_and_spark_versions(context: SparkContext) -> Iterator[CheckResult]:
    jvm: Any = context._jvm
    yield CheckResult("Java", "ok", str(jvm.java.lang.System.getProperty("java.version")))
    value = f"{context.version} at {context.master}"
    if context.version == pyspark.__version__:
        yield CheckResult("Spark", "ok", value)
    else:
        remedy = f"install pyspark {context.version}, or unset SPARK_HOME"
        yield CheckResult("Spark", "warning", f"{value}; the driver's pyspark is {pyspark.__version__}", remedy)


def _check_free_task_slots(summary: str, free_slots: int, workers: int) -> CheckResult:
    value = summary + (f", for {workers} workers" if workers else "")
    if free_slots >= max(1, workers):
        return CheckResult("task slots", "ok", value)
    remedy = "add executors or cores, stop other jobs in this application, or lower training.workers"
    return CheckResult("task slots", "error", value, remedy)


def _run_host_checks(context: SparkContext, tasks: int) -> list[CheckResult]:
    """Check the executors' environments. Return a single error if Python does not start there."""
    try:
        facts = spark_tasks.inspect_executors(context, tasks)
    except SparkdlError as e:
        value = f"{context.pythonExec} does not run on the executors: {_to_single_line(e)}"
        remedy = "set PYSPARK_PYTHON to an interpreter that exists on every node and matches the driver's version"
        return [CheckResult("Python", "error", value, remedy)]
    driver = HostInfo(**next(inspect_host(())))
    return check_hosts(facts, driver, spark_tasks.task_cpus(context), get_task_memory_limit(context))


def _run_network_checks(context: SparkContext, tasks: int, options: TransportOptions) -> list[CheckResult]:
    try:
        return check_network(spark_tasks.run_network_probe(context, tasks, options))
    except (SparkdlError, OSError) as e:
        return [CheckResult("connections", "error", _to_single_line(e), "check the executor logs")]


def _to_single_line(error: Exception) -> str:
    return " ".join(str(error).split())
