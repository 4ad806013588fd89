"""The backend for classic Spark sessions, built on broadcasts and RDDs."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from typing import Any

from pyspark import RDD
from pyspark.sql import SparkSession

from sparkdl._base.logs import inform
from sparkdl.backends.base import LaunchedRank, Shards, TaskSlots, _WorkerLauncher
from sparkdl.backends.spark.allocation import (
    estimate_task_capacity,
    get_task_memory_limit,
    takes_whole_hosts,
)
from sparkdl.backends.spark.base import BaseSparkBackend, GpuRequest
from sparkdl.backends.spark.broadcast import SharedValue, share_with_tasks
from sparkdl.backends.spark.classic._worker_jobs import open_worker_launcher
from sparkdl.backends.spark.classic.peers import ClassicTrainingJob
from sparkdl.backends.spark.classic.task_input import avoid_task_input_delay
from sparkdl.backends.spark.peers import RankTask, get_shard_fingerprint
from sparkdl.core.tree_aggregate import tree_sum
from sparkdl.data import ShardHandle
from sparkdl.data.spark.handles import ShardLocationRdd
from sparkdl.data.spark.materialize import SparkShards
from sparkdl.spark.errors import SPARK_ENDED, SPARK_ERRORS, summarize_error
from sparkdl.spark.executors import (
    apply_profile,
    assign_executors,
    count_resource_slots,
    list_usable_executors,
    request_executors,
)
from sparkdl.spark.jobs import SparkJobTracker, count_task_slots, locate_cached_partitions
from sparkdl.spark.session import get_startup_conf
from sparkdl.spark.slots import uses_dynamic_allocation
from sparkdl.spark.waits import watch_jobs

log = logging.getLogger(__name__)


class SparkBackend(BaseSparkBackend):
    """Runs training jobs in a classic Spark session, over a persisted RDD with one entry per data shard.

    It implements `SchedulerClient`.
    """

    def __init__(self, spark: SparkSession) -> None:
        super().__init__(spark)
        self._context = spark.sparkContext
        self._scala: Any = self._context._jsc.sc()  # `SparkContext.stop` discards `_jsc`
        self._conf = get_startup_conf(self._context)

    @property
    def hidden_memory_limit(self) -> int | None:
        """The off-heap bytes of one task on YARN, which kills a container that exceeds its size."""
        return get_task_memory_limit(self._context) if str(self._context.master).startswith("yarn") else None

    @property
    def max_result_bytes(self) -> int | None:
        """`spark.driver.maxResultSize` in bytes, or None if unlimited."""
        jvm: Any = self._context._jvm
        text = self._conf.get("spark.driver.maxResultSize", "1g")
        return int(jvm.org.apache.spark.network.util.JavaUtils.byteStringAsBytes(text)) or None

    @property
    def reuses_processes(self) -> bool:
        """Whether a Python process outlives its task."""
        return str(self._conf.get("spark.python.worker.reuse", "true")).strip().lower() == "true"

    def broadcast_value[T](self, value: T) -> SharedValue[T]:
        return share_with_tasks(self._spark, value)

    def create_job_tracker(self) -> SparkJobTracker:
        return SparkJobTracker(self._context)

    def run_aggregation_job[T](
        self, shards: SparkShards, fn: Callable[[ShardHandle], T], plus: Callable[[T, T], T], depth: int
    ) -> T:
        assert isinstance(shards.kept, ShardLocationRdd)
        count = len(shards.handles)
        gpus = self.request_gpus(count)
        handles = apply_profile(shards.kept.rdd, gpus.profile).mapPartitions(avoid_task_input_delay)
        return tree_sum(handles.map(gpus.bind(fn, count)), plus, depth)

    def run_tasks[T](self, fn: Callable[[int], T], count: int, description: str = "") -> list[T]:
        gpus = self.request_gpus(count)
        numbers = apply_profile(self._context.parallelize(range(count), count), gpus.profile)
        self._context.setJobDescription(description)
        with watch_jobs(self._spark, "run a task", long_tasks=True):
            return numbers.map(gpus.bind(fn, count)).collect()

    @property
    def is_running(self) -> bool:
        jvm: Any = self._context._jsc
        try:
            return jvm is not None and not jvm.sc().isStopped()
        except SPARK_ENDED:
            return False

    @property
    def driver_host(self) -> str:
        """`spark.driver.host`, without the brackets of an IPv6 address."""
        return (self._conf.get("spark.driver.host") or "127.0.0.1").strip("[]")

    def slots(self) -> TaskSlots:
        """Return how many Spark tasks can run concurrently under the default resource profile."""
        tasks = count_task_slots(self._context)
        is_measured = uses_dynamic_allocation(self._conf.get) and takes_whole_hosts(self._conf.get)
        executor_slots = self._count_executor_slots() if is_measured else 0
        return estimate_task_capacity(tasks, self._conf.get, self.count_resource_slots(), executor_slots)

    def poll_slot_count(self) -> int | None:
        with suppress(*SPARK_ENDED):  # the fit's own jobs report that
            return self.slots().tasks if self.is_running else None
        return None

    def count_resource_slots(self) -> float:
        with suppress(*SPARK_ERRORS):  # internal APIs, which a vendor's Spark may change
            return count_resource_slots(self._context)
        return math.inf

    def count_running_tasks(self) -> int:
        with suppress(*SPARK_ENDED):
            return int(self._scala.taskScheduler().taskIdToTaskSetManager().size())
        return 0

    def request_slots(self, count: int) -> bool:
        with suppress(*SPARK_ENDED):
            return self.is_running and request_executors(
                self._context, math.ceil(count / (self._count_executor_slots() or 1))
            )
        return False

    def _count_executor_slots(self) -> int:
        """Return the task slots of the largest executor, or 0 if there is none or the platform hides them."""
        with suppress(*SPARK_ERRORS):
            return max((each.slots for each in list_usable_executors(self._context).values()), default=0)
        return 0

    def count_hosts(self) -> int:
        """Return the number of hosts that have executors, or 0 in local mode and if the platform hides them."""
        with suppress(*SPARK_ERRORS):
            return len({each.host for each in list_usable_executors(self._context).values()})
        return 0

    def run_peers(self, shards: Shards, fn: Callable[[LaunchedRank], None]) -> ClassicTrainingJob:
        """Start one training worker per data shard, as the concurrent tasks of one Spark stage.

        If the shards cannot be moved to executors with enough slots, every task rewrites its shard from Spark's shuffle
        files.
        """
        assert isinstance(shards, SparkShards)
        assert isinstance(shards.kept, ShardLocationRdd)
        rdd, local = shards.kept.rdd, self._context._jsc.sc().isLocal()
        gpus = self.request_gpus(len(shards.handles), recounts=True)
        fn = gpus.bind(fn, len(shards.handles))
        writes_shards = not local and (self._missed_shard or not self._move_shards_to_slots(shards, rdd, gpus))
        if writes_shards:
            shards.kept.invalidate_cache()
        barrier = not uses_dynamic_allocation(self._conf.get)
        task = RankTask(fn, self.driver_host, tuple(map(get_shard_fingerprint, shards.handles)), barrier)
        return ClassicTrainingJob(rdd, task, writes_shards, gpus.profile)

    def open_worker_launcher(self) -> AbstractContextManager[_WorkerLauncher]:
        return open_worker_launcher(self._context, uses_dynamic_allocation(self._conf.get), self.request_gpus)

    def _measure_quiet_s(self) -> float:
        with suppress(*SPARK_ERRORS):
            return time.time() - max(
                (each.added_at for each in list_usable_executors(self._context).values()), default=time.time()
            )
        return math.inf

    def _move_shards_to_slots(self, shards: SparkShards, rdd: RDD[ShardHandle], gpus: GpuRequest) -> bool:
        """Rewrite the shards that are lost or lack a task slot on their executor. Return whether all have one now."""
        try:
            executors = list_usable_executors(self._context)
            if most := gpus.executor_slots:
                executors = {name: each._replace(slots=min(each.slots, most)) for name, each in executors.items()}
            holders = locate_cached_partitions(rdd)
            if sum(each.slots for each in executors.values()) < len(holders):  # the launch requests more executors
                return False
            if moved := [i for i, name in enumerate(assign_executors(holders, executors)) if name != holders[i]]:
                shards.kept.evict(moved)
                self.rebuild_shards(shards, missing=False)
                holders = locate_cached_partitions(rdd)
            return assign_executors(holders, executors) == holders
        except SPARK_ERRORS as error:  # these are internal APIs, which a vendor's Spark may change
            inform(log, "cannot locate the data shards, so each worker rewrites its own: %s", summarize_error(error))
            return False
