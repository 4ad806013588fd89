"""Direct tasks to chosen executors, and drop single cached partitions, in a classic session.

These functions use internal APIs, so they may raise Py4JError on a vendor's Spark. Spark treats a location as a
preference: if the executor stays busy for `spark.locality.wait`, the task runs on another one.
"""

from __future__ import annotations

import math
import random
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from sparkdl.spark.jobs import _list_executors, get_jvm, locate_cached_partitions

if TYPE_CHECKING:
    from pyspark import RDD, SparkContext


EVICTION_S = 10.0
POLL_S = 0.02


class Executor(NamedTuple):
    """An executor's host, its task slots and running tasks, and the time of its registration."""

    host: str
    slots: int
    tasks: int = 0
    added_at: float = 0.0


def list_usable_executors(context: SparkContext) -> dict[str, Executor]:
    """Return the executors on which Spark starts tasks, by id. Local mode has none."""
    scala: Any = context._jsc.sc()
    if scala.isLocal():
        return {}
    backend = scala.schedulerBackend()
    most = count_resource_slots(context)  # `maxTasks` counts only the cores
    usable = {}
    for each in _list_executors(context):
        if each.maxTasks() and not each.isExcluded() and backend.isExecutorActive(each.id()):
            host = each.hostPort().rpartition(":")[0]
            added_at = each.addTime().getTime() / 1000
            usable[each.id()] = Executor(host, int(min(each.maxTasks(), most)), each.activeTasks(), added_at)
    return usable


def count_resource_slots(context: SparkContext) -> float:
    """Return how many tasks an executor's custom resources allow, or infinity if its cores are the limit."""
    scala: Any = context._jsc.sc()
    profile = scala.resourceProfileManager().defaultResourceProfile()
    if profile.limitingResource(scala.conf()) in ("", "cpus"):
        return math.inf
    return int(profile.maxTasksPerExecutor(scala.conf()))


def request_executors(context: SparkContext, count: int) -> bool:
    """Ask for `count` executors in all, or for as many as dynamic allocation wants if that is more.

    Dynamic allocation itself requests executors only for queued tasks, and running workers queue none. Return whether
    the cluster manager has received the request.
    """
    scala: Any = context._jsc.sc()
    targets = scala.executorAllocationManager().get().numExecutorsTargetPerResourceProfileId()
    own = targets.apply(scala.resourceProfileManager().defaultResourceProfile().id())
    return bool(scala.requestTotalExecutors(max(count, own), 0, get_jvm(context).PythonUtils.toScalaMap({})))


def assign_executors(holders: Sequence[str | None], executors: Mapping[str, Executor]) -> list[str]:
    """Choose an executor for each partition, in proportion to the slots. A holder keeps as many as its share allows."""
    waves = math.ceil(len(holders) / sum(each.slots for each in executors.values()))
    load = Counter[str]()
    chosen = {}
    for part, name in enumerate(holders):
        if name and name in executors and load[name] < waves * executors[name].slots:
            chosen[part] = name
            load[name] += 1
    names = random.Random().sample(sorted(executors), len(executors))  # concurrent fits should choose differently
    for part in range(len(holders)):
        if part not in chosen:
            free = (name for name in names if load[name] < waves * executors[name].slots)
            chosen[part] = min(free, key=lambda name: (load[name] + executors[name].tasks) / executors[name].slots)
            load[chosen[part]] += 1
    return [chosen[part] for part in range(len(holders))]


def prefer_executors[T](rdd: RDD[T], names: Sequence[str], executors: Mapping[str, Executor]) -> RDD[T]:
    """Return an RDD with one element per partition, such that the task of partition i prefers the executor names[i]."""
    from pyspark import RDD  # absent from the Connect-only client package

    jvm = get_jvm(rdd.context)
    to_seq = jvm.PythonUtils.toSeq
    pair = jvm.scala.Tuple2
    places = {name: pair(b"", to_seq([f"executor_{executors[name].host}_{name}"])) for name in set(names)}
    tag = rdd._jrdd.classTag()
    anchors = rdd.context._jsc.sc().makeRDD(to_seq([places[name] for name in names]), tag)
    return RDD(anchors.toJavaRDD().zip(rdd._jrdd).values(), rdd.context, rdd._jrdd_deserializer)


def apply_profile[T](rdd: RDD[T], profile: Any | None) -> RDD[T]:
    """Return the same partitions for a stage with a resource profile, if there is one.

    A profile on a Python transformation would give each later one of the stage a Python worker of its own.
    """
    return rdd if profile is None else rdd.context.union([rdd]).withResources(profile)


def visit_executors(context: SparkContext, executors: Mapping[str, Executor], fn: Callable[[], None]) -> set[str]:
    """Try to call `fn` on each of these executors. Return the ids of those on which the calls ran."""
    calls = context.parallelize(range(len(executors)), len(executors)).map(lambda _: fn()).cache()
    try:
        prefer_executors(calls, list(executors), executors).collect()
        return set(filter(None, locate_cached_partitions(calls)))  # a task does not know its executor
    finally:
        calls.unpersist()


def evict_partitions(rdd: RDD[Any], parts: Sequence[int]) -> None:
    """Drop cached partitions, so that their next tasks compute them again. Raise TimeoutError if some remain."""
    jvm = get_jvm(rdd.context)
    scheduler = rdd.context._jsc.sc().dagScheduler()
    # Py4J cannot reflect on SparkEnv, which has the accessor.
    field = next(each for each in scheduler.getClass().getDeclaredFields() if "blockManagerMaster" in each.getName())
    field.setAccessible(True)
    for part in parts:
        field.get(scheduler).removeBlock(jvm.org.apache.spark.storage.RDDBlockId(rdd.id(), part))
    deadline = time.monotonic() + EVICTION_S
    while any(map(locate_cached_partitions(rdd).__getitem__, parts)):
        if time.monotonic() > deadline:
            raise TimeoutError(f"Spark did not drop cached partitions within {EVICTION_S:g} s.")
        time.sleep(POLL_S)
