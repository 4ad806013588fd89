"""Derive an application's task slots from its settings."""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from fractions import Fraction

GetSetting = Callable[[str, str], str | None]

PARALLELISM_KEYS = ("spark.default.parallelism", "spark.sql.leafNodeDefaultParallelism")
DEFAULT_EXECUTORS = 2  # Spark's own default on YARN and Kubernetes


def uses_dynamic_allocation(get_setting: GetSetting) -> bool:
    """Return whether dynamic allocation is in effect. Spark ignores the setting in local mode."""
    local = str(get_setting("spark.master", "")).partition("[")[0] == "local"
    return not local and str(get_setting("spark.dynamicAllocation.enabled", "false")).strip().lower() == "true"


def read_task_cpus(get_setting: GetSetting) -> Fraction:
    """Return spark.task.cpus, which may be fractional. It is exact, so that one core has ten slots of 0.1."""
    return Fraction(str(get_setting("spark.task.cpus", "1") or 1))


def count_requested_slots(get_setting: GetSetting, resource_slots: float = math.inf) -> float:
    """Return the task slots of the fixed executors that an application requests: infinity if unknown, 0 if local.

    `resource_slots` is the number of tasks that an executor's custom resources allow.
    """
    master = str(get_setting("spark.master", ""))
    task_cpus = read_task_cpus(get_setting)
    cores = int(get_setting("spark.executor.cores", "0") or 0)
    if master == "yarn" or master.startswith("k8s://"):
        executors = int(get_setting("spark.executor.instances", "") or DEFAULT_EXECUTORS)
        return executors * min((cores or 1) // task_cpus, resource_slots)
    total = int(get_setting("spark.cores.max", "0") or 0)
    if simulated := re.match(r"local-cluster\[\s*(\d+)\s*,\s*(\d+)", master):
        cores = cores or int(simulated[2])
        total = total or int(simulated[1]) * int(simulated[2])
    elif master.startswith("local"):
        return 0
    if cores:
        return total // cores * min(cores // task_cpus, resource_slots) or math.inf
    # Custom resources belong to executors, whose number depends on the hosts.
    return total // task_cpus if total and resource_slots == math.inf else math.inf
