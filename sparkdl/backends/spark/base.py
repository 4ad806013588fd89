"""Logic shared by the backends for classic Spark sessions and Spark Connect."""

from __future__ import annotations

import logging
import math
import operator
import threading
import time
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cached_property, partial
from itertools import islice
from typing import Any, NamedTuple, cast

import numpy as np
from pyspark.sql import SparkSession

from sparkdl._base.devices import Device, divide_device_slot, get_device_slot, has_gpu_driver
from sparkdl._base.logs import inform
from sparkdl._base.security import read_security
from sparkdl._base.spark_settings import read_setting
from sparkdl._base.stopping import get_stop_request
from sparkdl.backends.base import ARRIVAL_S, AdaptiveTimeout, BroadcastRef, Shards, TaskSlots
from sparkdl.backends.gpus import Gpus, try_device
from sparkdl.backends.spark.allocation import takes_whole_hosts
from sparkdl.backends.spark.broadcast import SharedValue
from sparkdl.backends.spark.errors import is_missing_shard, translate_spark_error, translate_spark_errors
from sparkdl.backends.spark.gpus import GpuSettings
from sparkdl.backends.spark.partial_sums import (
    Gap,
    Plus,
    add_or_defer,
    compute_or_skip,
    compute_selected,
    fill_gaps,
    find_gaps,
    plan_empty_tree,
)
from sparkdl.backends.spark.retained import RetainedArrays, share_remainder
from sparkdl.backends.spark.watchdog import JobTracker, JobWatchdog
from sparkdl.compiled.dispatch import inherit_kernels
from sparkdl.core.tree_aggregate import compute_fan_in
from sparkdl.data import Placement, ShardHandle
from sparkdl.data.spark.materialize import SparkShards
from sparkdl.errors import ConfigError, TrainingError
from sparkdl.read.spark.hadoop_fs import get_session_filesystem
from sparkdl.spark import waits
from sparkdl.spark.errors import SPARK_ENDED, SPARK_ERRORS
from sparkdl.spark.jobs import EXECUTOR_ADVICE
from sparkdl.spark.session import get_partition_index, use_driver_python
from sparkdl.spark.slots import count_requested_slots
from sparkdl.spark.waits import WaitMonitor
from sparkdl.storage.files import Files

log = logging.getLogger(__name__)


REBUILDS = 2  # times that lost shards are rewritten within one job
RETRIES = 3  # retries of a job with a hung worker
SETTLE_S = 10.0
POLL_S = 0.5

_settled: dict[str, tuple[int, float]] = {}  # by application, its slots and the seconds waited in vain for more


class GpuRequest(NamedTuple):
    """How the tasks of a job get their devices.

    Attributes:
        share: The fraction of a GPU that Spark assigns to each task, or None if it assigns none.
        profile: The job's resource profile, or None for the default.
        executor_slots: How many tasks an executor runs at once under that profile, or 0 without one.
    """

    share: float | None = None
    profile: Any = None
    executor_slots: int = 0

    def bind[A, R](self, fn: Callable[[A], R], tasks: int) -> Callable[[A], R]:
        """Return the function that each of the job's `tasks` runs."""
        return divide_device_slot(fn, tasks, _get_task_rank, self.share)


def _get_task_rank(_: object) -> int:
    return get_partition_index()


class BaseSparkBackend(ABC):
    """Base class of backends that run Spark jobs over training data shards, retrying after data loss or a hang."""

    def __init__(self, spark: SparkSession) -> None:
        self._spark = spark
        self._missed_shard = False  # once a task has failed to find its shard, data locality is not relied on
        self._retained = defaultdict[int, list[RetainedArrays]](list)  # by thread, since trials share a backend
        self._gpus: dict[Device, Gpus | str] = {}
        self._gpu_count = 0
        self._profiles: dict[int, Any] = {}  # by the number of tasks on a GPU
        use_driver_python(spark)
        read_security(spark)  # from now on, `get_security` also knows a Spark Connect session

    @abstractmethod
    def broadcast_value[T](self, value: T) -> SharedValue[T]:
        """Broadcast a value to Spark tasks. Return a reference that is valid until its `destroy` method is called."""

    @abstractmethod
    def create_job_tracker(self) -> JobTracker:
        """Return a tracker that can monitor and cancel the Spark jobs that this thread starts."""

    @abstractmethod
    def run_aggregation_job[T](
        self, shards: SparkShards, fn: Callable[[ShardHandle], T], plus: Callable[[T, T], T], depth: int
    ) -> T:
        """Run one Spark job that maps `fn` over the data shards and tree-reduces with `plus`, without retries."""

    @abstractmethod
    def slots(self) -> TaskSlots:
        """Return a `TaskSlots` record that says how many Spark tasks can currently run concurrently."""

    @abstractmethod
    def poll_slot_count(self) -> int | None:
        """Return the cluster's number of Spark task slots, or None if that cannot be queried during training."""

    @abstractmethod
    def run_tasks[T](self, fn: Callable[[int], T], count: int, description: str = "") -> list[T]:
        """Return fn(0), ..., fn(count - 1), each computed by one task. Spark's exceptions propagate."""

    @property
    @abstractmethod
    def is_running(self) -> bool:
        """Whether the Spark application is still running."""

    @abstractmethod
    def count_resource_slots(self) -> float:
        """Return how many tasks an executor's custom resources, such as GPUs, allow. Infinity if tasks need none."""

    @cached_property
    def gpu_settings(self) -> GpuSettings:
        """The application's settings for GPUs."""
        return GpuSettings.read(self._spark)

    @property
    def may_have_gpus(self) -> bool:
        """Whether Spark assigns GPUs, or runs its tasks on this host and the host has one."""
        return self.gpu_settings.assigns_gpus or (self.gpu_settings.is_local and has_gpu_driver())

    def find_gpus(self, setting: Device) -> Gpus:
        """Count the GPUs, and try one of them in a task. Raise ConfigError with the cause if it cannot be used."""
        settings = self.gpu_settings
        if setting not in self._gpus:
            with translate_spark_errors():
                (self._gpus[setting],) = self.run_tasks(partial(try_device, setting), 1, "sparkdl: trying a GPU")
        if isinstance(found := self._gpus[setting], str):
            raise ConfigError(found)
        if not settings.assigns_gpus:
            return found
        return found._replace(total=self._gpu_count or self.count_gpus(), are_slots=settings.task_gpus >= 1)

    def count_gpus(self) -> int:
        """Count the GPUs that tasks can use at once, if Spark assigns any."""
        slots = self.slots()
        self._gpu_count = self.gpu_settings.count_gpus(slots.default or slots.tasks or 0, self._count_executor_slots())
        return self._gpu_count

    def _count_executor_slots(self) -> int:
        """Return the task slots of the largest executor, or 0 if that is unknown."""
        return 0

    def request_gpus(self, tasks: int, *, recounts: bool = False) -> GpuRequest:
        """Spread a job's `tasks` over the GPUs, if this thread runs a fit on a device.

        With `recounts`, the GPUs are counted again, because tasks that must all run at once cannot wait for a lost one.
        """
        if (slot := get_device_slot()) is None or not (settings := self.gpu_settings).assigns_gpus:
            return GpuRequest()
        gpus = self.count_gpus() if recounts or not self._gpu_count else self._gpu_count
        if (sharers := settings.count_tasks_per_gpu(tasks * slot.workers, gpus)) is None:
            return GpuRequest(min(1.0, float(settings.task_gpus)))
        if sharers not in self._profiles:
            self._profiles[sharers] = settings.build_profile(sharers)
        return GpuRequest(1 / sharers, self._profiles[sharers], sharers * settings.executor_gpus)

    def wait_for_slots(
        self, workers: int = 0, limit_s: float | None = None, *, timeout_s: float = ARRIVAL_S
    ) -> TaskSlots:
        """Wait for the executors that the application has requested, or until `workers` tasks can run at once.

        The wait ends after `timeout_s` without a further executor, which includes the application's earlier waits with
        as many slots. If the size of the request is unknown, it ends when the newest executor is SETTLE_S old. Without
        any executor, it ends after `limit_s`. Under dynamic allocation, only a job can request executors and wait.

        Raises:
            TrainingError: If `limit_s` is None, and no executor arrives within an hour.
        """
        get_setting = partial(read_setting, self._spark)
        slots = self._recount_slots()
        known, waited_s = _settled.get(self._application, (0, 0.0))
        if slots.dynamic:
            if not slots.tasks and limit_s is None and takes_whole_hosts(get_setting):
                self.run_tasks(int, 1, "sparkdl: measuring an executor")
                slots = self.slots()
            return slots._replace(default=min(slots.default, max(known, slots.tasks or 0))) if waited_s else slots
        requested = count_requested_slots(get_setting, self.count_resource_slots())
        wanted = min(workers or math.inf, max(requested, known))  # a program may have requested more than its settings
        start = time.monotonic()
        changed = start - waited_s if slots.tasks == known else start
        notice_s = 0.0
        while (tasks := slots.tasks or 0) < wanted:
            now = time.monotonic()
            if tasks and wanted == math.inf and self._measure_quiet_s() > SETTLE_S:
                break
            if tasks and now - changed >= timeout_s:
                if notice_s:
                    inform(
                        log,
                        "continuing with %d of %g task slots: no executor has arrived for %g s "
                        "(strategy.network.start_timeout_s)",
                        tasks,
                        wanted,
                        timeout_s,
                    )
                self.record_wait(tasks, now - changed)
                break
            if not tasks and now - start > (limit_s or waits.NO_EXECUTORS_S):
                if limit_s:
                    break
                raise TrainingError(f"The cluster granted no executor for {waits.NO_EXECUTORS_S} s. {EXECUTOR_ADVICE}")
            if now - start >= notice_s:
                quiet = bool(tasks) and wanted == math.inf
                advice = f" {EXECUTOR_ADVICE}" if notice_s else ""
                inform(
                    log,
                    "waiting for executors: the application has %d task slots so far.%s",
                    tasks,
                    advice,
                    quiet=quiet,
                )
                notice_s += waits.REPEAT_S
            get_stop_request().raise_if_aborted()
            time.sleep(POLL_S)
            slots = self._recount_slots()
            changed = time.monotonic() if (slots.tasks or 0) > tasks else changed
        if tasks > _settled.get(self._application, (0, 0.0))[0]:
            self.record_wait(tasks, 0.0)
        return slots

    def record_wait(self, slots: int, seconds: float) -> None:
        """Record a wait of `seconds` at `slots` task slots, so that no session of the application repeats the wait."""
        _settled[self._application] = (slots, seconds)

    @cached_property
    def _application(self) -> str:
        return read_setting(self._spark, "spark.app.id") or read_setting(self._spark, "spark.remote")

    def _recount_slots(self) -> TaskSlots:
        """Return the task slots, without reusing an earlier measurement."""
        return self.slots()

    def _measure_quiet_s(self) -> float:
        """Return the seconds since an executor last registered, or infinity if that is unknown."""
        return math.inf

    def files(self, path: str) -> Files:
        """Return the file system with which the driver accesses `path`."""
        return get_session_filesystem(path, self._spark)

    @contextmanager
    def retain(self, value: Any) -> Iterator[None]:
        """Open a context in which this thread's `share` calls send each large array of `value` at most once.

        The arrays must not change while the context is open.
        """
        scopes = self._retained[threading.get_ident()]
        with ExitStack() as stack:
            scopes.append(RetainedArrays(value, lambda arrays: stack.enter_context(self._broadcast(arrays))))
            stack.callback(scopes.pop)
            yield

    @contextmanager
    def share[T](self, value: T) -> Iterator[BroadcastRef[T]]:
        """Broadcast `value` to the Spark tasks while the context is open."""
        scopes = self._retained[threading.get_ident()]
        with ExitStack() as stack:
            if scopes and not isinstance(value, np.ndarray):
                yield share_remainder(value, scopes, lambda rest: stack.enter_context(self._broadcast(rest)))
            else:
                yield stack.enter_context(self._broadcast(value))

    @contextmanager
    def _broadcast[T](self, value: T) -> Iterator[BroadcastRef[T]]:
        """Broadcast a whole value, whether or not its arrays are retained, and destroy the broadcast on exit."""
        shared = self.broadcast_value(value)
        try:
            yield shared
        finally:
            try:
                shared.destroy()
            except SPARK_ENDED as e:  # as after Ctrl-C; raising it would hide the real exception
                log.info("could not destroy a broadcast: %s", e)

    def tree_aggregate[T](
        self,
        shards: Shards,
        fn: Callable[[ShardHandle], T],
        plus: Callable[[T, T], T],
        depth: int,
        pace: AdaptiveTimeout | None = None,
    ) -> T:
        """Apply `fn` to every shard and reduce the results, with retries. See `Backend.tree_aggregate`."""
        assert isinstance(shards, SparkShards)
        fn = inherit_kernels(fn)
        pace = pace or AdaptiveTimeout()
        count = len(shards.handles)
        try:
            compute = partial(compute_or_skip, fn)
            total = self._run_with_retries(shards, compute, partial(add_or_defer, plus), depth, pace)
        except TrainingError as error:
            if depth == 1 or "spark.driver.maxResultSize" not in str(error):  # deferred terms may exceed that limit
                raise
            total = plan_empty_tree(count, depth)
        while gaps := list(islice(find_gaps(total), compute_fan_in(count, depth))):
            parts = [gap.part for gap in gaps]
            repeat = partial(self._run_with_retries, shards, partial(compute_selected, fn, parts), operator.or_, 1)
            values = repeat(pace)  # the other tasks no longer hold the slots of these shards' executors
            rewrites = 0
            while all(isinstance(value, Gap) for value in values.values()):
                if rewrites == REBUILDS:
                    raise TrainingError(
                        f"A rewritten shard is still unreadable: {gaps[0].reason}. Check the executor's disk."
                    )
                rewrites += 1
                log.info("shards %s are lost or on busy executors; writing them where their tasks run", parts)
                with translate_spark_errors():
                    shards.kept.evict(parts)
                values = repeat(AdaptiveTimeout(pace.timeout_s))
                self.rebuild_shards(shards, missing=False)  # checks the rows, and deletes the replaced files
            total = fill_gaps(total, values, plus)
        return cast(T, total)

    def _run_with_retries(
        self, shards: SparkShards, fn: Callable[[ShardHandle], Any], plus: Plus, depth: int, pace: AdaptiveTimeout
    ) -> Any:
        rebuilds = retries = 0
        while True:
            jobs = self.create_job_tracker()
            watch = JobWatchdog(jobs, pace, pace.timeout_s if retries else pace.get_timeout_s())
            try:
                with watch, WaitMonitor(jobs, "run a job over the data shards", long_tasks=True):
                    return self.run_aggregation_job(shards, fn, plus, depth)
            except SPARK_ERRORS as e:
                if watch.frozen is not None and retries < RETRIES:
                    retries += 1
                    inform(log, "%s; trying again (%d of %d)", _describe_timeout(watch), retries, RETRIES)
                elif watch.frozen is not None:
                    raise TrainingError(
                        f"A Spark job timed out repeatedly: {_describe_timeout(watch)}. "
                        "If the worker is slow rather than hung, raise strategy.timeout_s."
                    ) from e
                elif is_missing_shard(e) and rebuilds < REBUILDS:
                    rebuilds += 1
                    self.rebuild_shards(shards, missing=True)
                else:
                    raise translate_spark_error(e) from e

    def rebuild_shards(self, shards: Shards, missing: bool = True) -> None:
        """Rebuild the data shards of lost executors, or all shards if `missing` is true."""
        assert isinstance(shards, SparkShards)
        with translate_spark_errors():
            if not missing:
                try:
                    shards.restore_lost_shards()
                except SPARK_ERRORS as e:
                    if not is_missing_shard(e):
                        raise
                    missing = True
            if missing:
                inform(log, "a task did not find its data shard; rewriting all of them")
                self._missed_shard = True
                shards.rebuild()

    def spread(self, shards: Shards, placement: Placement | int) -> SparkShards:
        """Regroup the stored training rows into new shards, given a shard count or a rank assignment."""
        assert isinstance(shards, SparkShards)
        with translate_spark_errors():
            return shards.reshard(Placement.from_rank_count(placement) if isinstance(placement, int) else placement)


def _describe_timeout(watchdog: JobWatchdog) -> str:
    return f"{watchdog.frozen} did not finish its task within {watchdog.patience_s:.0f} s"
