"""Estimate how many tasks a Spark cluster can run concurrently, and with how much memory, from its settings."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from fractions import Fraction
from typing import TYPE_CHECKING, Any, Literal

from sparkdl.backends.base import TaskSlots
from sparkdl.spark.slots import (
    DEFAULT_EXECUTORS,
    GetSetting,
    count_requested_slots,
    read_task_cpus,
    uses_dynamic_allocation,
)

if TYPE_CHECKING:
    from pyspark import SparkContext

OVERHEAD_MB = 384  # Spark's minimum memory overhead per container
INITIAL_EXECUTORS = ("dynamicAllocation.initialExecutors", "dynamicAllocation.minExecutors", "executor.instances")


def read_resource_slots(settings: Mapping[str, str]) -> float:
    """Return how many tasks an executor's custom resources, such as GPUs, allow. Infinity if tasks need none."""
    slots = math.inf
    for key, value in settings.items():
        if re.fullmatch(r"spark\.task\.resource\..+\.amount", key) and (need := Fraction(value)):
            devices = int(settings.get(key.replace(".task.", ".executor.", 1), 1))
            slots = min(slots, devices * (1 // need) if need < 1 else devices // need)  # no task spans two fractions
    return slots


def takes_whole_hosts(get_setting: GetSetting) -> bool:
    """Return whether an executor takes all cores of its host, which is the default of a standalone cluster."""
    return _is_standalone(get_setting) and not int(get_setting("spark.executor.cores", "0") or 0)


def estimate_task_capacity(
    current_slots: int, get_setting: GetSetting, resource_slots: float = math.inf, executor_slots: int = 0
) -> TaskSlots:
    """Return a cluster's current and maximum number of concurrent tasks, and the default worker count.

    `current_slots` is the number of tasks that can run now, and `get_setting(key, default)` reads a Spark setting.
    `executor_slots` are those of the largest current executor, or 0 if unknown.
    Under dynamic allocation, the default worker count fills the current executors, the configured initial executors or
    two executors, whichever is most. `maxExecutors` is only a cap, because it is often set far above what a scheduler
    queue grants.
    """
    master = str(get_setting("spark.master", ""))
    within: Literal["host", "cluster"] = "host" if master.startswith("local") else "cluster"
    if not uses_dynamic_allocation(get_setting):
        return TaskSlots(current_slots, within=within)

    def read_int_setting(key: str) -> int:
        return int(get_setting(f"spark.{key}", "0") or 0)

    task_cpus = read_task_cpus(get_setting)
    per_executor = executor_slots or int(max(1, min(read_int_setting("executor.cores") // task_cpus, resource_slots)))
    limits = []
    if _is_standalone(get_setting) and (cores := read_int_setting("cores.max")):
        limits.append(int(min(cores // task_cpus, count_requested_slots(get_setting, resource_slots))))
    if executor_slots or not takes_whole_hosts(get_setting):
        limits.append(read_int_setting("dynamicAllocation.maxExecutors") * per_executor)
    limit = min((max(count, current_slots) for count in limits if count), default=None)
    executors = max(DEFAULT_EXECUTORS, *map(read_int_setting, INITIAL_EXECUTORS))
    executors = min(executors, read_int_setting("dynamicAllocation.maxExecutors") or executors)
    default = max(current_slots, executors * per_executor)
    return TaskSlots(current_slots, True, within, default=min(default, limit or default), limit=limit)


def _is_standalone(get_setting: GetSetting) -> bool:
    return str(get_setting("spark.master", "")).startswith(("spark://", "local-cluster"))


def get_task_memory_limit(context: SparkContext) -> int | None:
    """Return the off-heap memory that YARN or Kubernetes allows per task, or None on other masters."""
    conf, jvm = context.getConf(), context._jvm
    if not str(context.master).startswith(("yarn", "k8s")):
        return None
    megabytes: Any = jvm.org.apache.spark.network.util.JavaUtils.byteStringAsMb  # type: ignore[union-attr]
    factor = "0.1" if str(context.master).startswith("yarn") else "0.4"
    heap = megabytes(conf.get("spark.executor.memory", "1g"))
    default_overhead = max(OVERHEAD_MB, float(conf.get("spark.executor.memoryOverheadFactor", factor) or factor) * heap)
    overhead = megabytes(conf.get("spark.executor.memoryOverhead", f"{int(default_overhead)}m"))
    tasks = max(1, int(conf.get("spark.executor.cores", "1") or 1) // read_task_cpus(conf.get))
    return int(overhead + megabytes(conf.get("spark.executor.pyspark.memory", "0"))) * (1 << 20) // tasks
