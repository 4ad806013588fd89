"""The course of an examination: settings first, then what every host has, then what all tasks do together."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pyspark
from pyspark import SparkContext
from pyspark.sql import SparkSession

from sparkdl.backends.rendezvous import toward_driver
from sparkdl.backends.spark.classic.backend import SparkBackend
from sparkdl.comm import TransportOptions
from sparkdl.data.spark.session import is_connect
from sparkdl.doctor.checks import Facts, of_hosts, of_trials
from sparkdl.doctor.findings import CheckResult, Diagnosis
from sparkdl.doctor.host import look_around
from sparkdl.doctor.tasks import (
    busy_slots,
    container_bytes,
    facts_of,
    settled_slots,
    task_cpus,
    trials_of,
)
from sparkdl.errors import ConfigError, SparkdlError

__all__ = ["examine"]

MOST = 512  # tasks: they tell enough, and each connects with all others
NEEDED = ("Python", "packages", "sparkdl")  # for tasks to connect with one another


def examine(spark: SparkSession, workers: int = 0, network: TransportOptions | None = None) -> Diagnosis:
    """Says whether the session's cluster is fit to train on so many workers (0: as many as it has task slots).

    network: how workers are to connect, as `strategy.network` says. Two small jobs find out, in some seconds. What they
    cannot find out is a finding, too. Errors: ConfigError for a session of Spark Connect.
    """
    if is_connect(spark):
        raise ConfigError("a cluster is examined from inside: run jobs/doctor.py there by spark-submit.")
    context, backend = spark.sparkContext, SparkBackend(spark)
    findings = [*_versions(context)]
    slots = settled_slots(backend, workers)
    findings.append(_allocation(slots.dynamic))
    free = max(0, (slots.tasks or 0) - busy_slots(context))
    findings.append(_slots(slots.tasks or 0, free, workers))
    tasks = min(MOST, free, workers or MOST)
    if slots.dynamic:  # executors start with the first job
        tasks = tasks or workers or 1
    if tasks:
        found = _hosts(context, tasks)
        findings += found
        if all(finding.status != "error" or finding.check not in NEEDED for finding in found):
            options = toward_driver(network or TransportOptions(), backend.driver_host)
            findings += _together(context, tasks, slots.dynamic, options)
    return Diagnosis(tuple(findings))


def _versions(context: SparkContext) -> Iterator[CheckResult]:
    jvm: Any = context._jvm
    yield CheckResult("Java", "ok", str(jvm.java.lang.System.getProperty("java.version")))
    value = f"{context.version} at {context.master}"
    if context.version == pyspark.__version__:
        yield CheckResult("Spark", "ok", value)
    else:
        remedy = f"install pyspark {context.version}, or unset SPARK_HOME"
        yield CheckResult("Spark", "warning", f"{value}; the driver's pyspark is {pyspark.__version__}", remedy)


def _allocation(dynamic: bool) -> CheckResult:
    check = "dynamic allocation"
    if not dynamic:
        return CheckResult(check, "ok", "off")
    remedy = "set spark.dynamicAllocation.enabled=false and the number of executors"
    return CheckResult(
        check, "warning", "on: workers train through the driver only (tree aggregation), which is slower", remedy
    )


def _slots(count: int, free: int, workers: int) -> CheckResult:
    value = f"{free} free of {count}" + (f", for {workers} workers" if workers else "")
    if free >= max(1, workers):
        return CheckResult("task slots", "ok", value)
    remedy = "add executors or cores, end other jobs of this application, or lower training.workers"
    return CheckResult("task slots", "error", value, remedy)


def _hosts(context: SparkContext, tasks: int) -> list[CheckResult]:
    """What tasks find out by themselves; or one finding, where Python does not run there."""
    try:
        found = facts_of(context, tasks)
    except SparkdlError as e:
        value = f"{context.pythonExec} does not run on the executors: {_line(e)}"
        remedy = "name an interpreter in PYSPARK_PYTHON that every node has, of the driver's version"
        return [CheckResult("Python", "error", value, remedy)]
    driver = Facts(**next(look_around(())))
    return of_hosts(found, driver, task_cpus(context), container_bytes(context))


def _together(context: SparkContext, tasks: int, dynamic: bool, options: TransportOptions) -> list[CheckResult]:
    """What the tasks of a barrier stage find out."""
    if dynamic:
        remedy = "turn dynamic allocation off, and run this again"
        return [CheckResult("connections", "warning", "not tried, since tasks cannot wait for one another", remedy)]
    try:
        return of_trials(trials_of(context, tasks, options))
    except (SparkdlError, OSError) as e:
        return [CheckResult("connections", "error", _line(e), "look at the executors' logs")]


def _line(error: Exception) -> str:
    return " ".join(str(error).split())
