"""The backend for Spark Connect, built on DataFrames because the client has no JVM.

Small probe jobs discover the cluster's properties. Ranks connect to the client process as they would to a driver.
"""

from __future__ import annotations

import functools
import logging
import math
import re
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cached_property, partial
from typing import Any

import pyarrow as pa
from pyspark.sql import SparkSession
from pyspark.sql.types import BooleanType, StructField, StructType

from sparkdl._base.logs import inform
from sparkdl._base.spark_settings import read_setting
from sparkdl.backends.base import LaunchedRank, Shards, TaskSlots
from sparkdl.backends.spark.allocation import estimate_task_capacity, read_resource_slots
from sparkdl.backends.spark.base import BaseSparkBackend
from sparkdl.backends.spark.connect.jobs import ConnectTrainingJob
from sparkdl.backends.spark.connect.values import (
    VALUES,
    ConnectBroadcastValue,
    broadcast_via_connect,
    pickle_to_arrow_batches,
    unpickle_from_arrow_batches,
)
from sparkdl.backends.spark.errors import is_missing_shard, translate_spark_error
from sparkdl.backends.spark.peers import RankTask, get_shard_fingerprint
from sparkdl.comm import TransportOptions
from sparkdl.comm.transport.addresses import listen, local_address
from sparkdl.core.tree_aggregate import compute_fan_in
from sparkdl.data import ShardHandle
from sparkdl.data.spark.handles import ShardLocationDataFrame, shard_handles_from_arrow
from sparkdl.data.spark.materialize import SparkShards
from sparkdl.data.spark.parallelism import read_default_parallelism
from sparkdl.errors import InvalidValueError
from sparkdl.spark.errors import SPARK_ENDED, SPARK_ERRORS, find_cancellation
from sparkdl.spark.jobs import ConnectJobTracker
from sparkdl.spark.session import get_partition_index
from sparkdl.spark.slots import PARALLELISM_KEYS, read_task_cpus, uses_dynamic_allocation
from sparkdl.spark.waits import WaitMonitor, watch_jobs

log = logging.getLogger(__name__)


# Limit on the values embedded in one job's closure. The server temporarily holds about a dozen copies, so 50 MB would
# exhaust its default 1 GiB heap.
ENCLOSED_BYTES = 4 << 20
LEFT_BYTES = 2 << 30  # warn once a fit has uploaded this many bytes of artifacts
PROBE_ROWS = 1 << 14  # more than a cluster has slots
PROBED = 512  # maximum number of connection probes, which must fit in the listen backlog
REACH_S = 5.0  # timeout of a connection probe
MIN_PARALLELISM = 2  # a cluster reports this default parallelism even if it has one core
HOLD_S = 15.0  # upper bound only: the tasks that measure the slots are cancelled after two progress reports
REACHED = StructType([StructField("reached", BooleanType())])
UNITS = "bkmgtp"  # each 1024 of the one before


class ConnectBackend(BaseSparkBackend):
    """Runs training jobs through Spark Connect, over a checkpointed DataFrame with one row per data shard."""

    def __init__(self, spark: SparkSession) -> None:
        super().__init__(spark)
        self._enclosed: list[ConnectBroadcastValue[Any]] = []
        self._uploaded_bytes = 0  # the server keeps artifacts until the session ends
        self._measured_slots = 0

    @property
    def max_result_bytes(self) -> int | None:
        """The server's `spark.driver.maxResultSize` in bytes, or None if unlimited."""
        return parse_size(read_setting(self._spark, "spark.driver.maxResultSize", "1g")) or None

    def broadcast_value[T](self, value: T) -> ConnectBroadcastValue[T]:
        # A job may refer to all enclosed values.
        self._enclosed = [shared for shared in self._enclosed if shared.inline_payload_size]
        room = ENCLOSED_BYTES - sum(shared.inline_payload_size for shared in self._enclosed)
        reference = broadcast_via_connect(self._spark, value, room)
        self._enclosed.append(reference)
        if self._uploaded_bytes < LEFT_BYTES <= self._uploaded_bytes + reference.left:
            inform(
                log,
                "This fit has uploaded %.0f MB of weights, which the Spark Connect server keeps until the session "
                "ends. Train large networks with allreduce or through spark-submit.",
                (self._uploaded_bytes + reference.left) / 1e6,
            )
        self._uploaded_bytes += reference.left
        return reference

    def create_job_tracker(self) -> ConnectJobTracker:
        return ConnectJobTracker(self._spark)

    def run_aggregation_job[T](
        self, shards: SparkShards, fn: Callable[[ShardHandle], T], plus: Callable[[T, T], T], depth: int
    ) -> T:
        """Run one tree aggregation job, in the same reduction order as a classic session."""
        assert isinstance(shards.kept, ShardLocationDataFrame)
        count = len(shards.handles)
        fan_in = compute_fan_in(count, depth)
        gpus = self.request_gpus(count)
        compute = partial(_compute_shard_results, gpus.bind(fn, count), fan_in)
        values = shards.kept.frame.mapInArrow(compute, VALUES, profile=gpus.profile)
        while count > fan_in:
            count = math.ceil(count / fan_in)
            values = values.repartitionById(count, "node").mapInArrow(partial(_sum_tree_node, plus, fan_in), VALUES)
        sums: list[T] = [value for _, value in unpickle_from_arrow_batches(values.toArrow().to_batches())]
        return functools.reduce(plus, sums)

    def run_tasks[T](self, fn: Callable[[int], T], count: int, description: str = "") -> list[T]:
        gpus = self.request_gpus(count)
        call = partial(_call_for_each_task_index, gpus.bind(fn, count))
        results = self._spark.range(0, count, 1, count).mapInArrow(call, VALUES, profile=gpus.profile)
        with watch_jobs(self._spark, "run a task", long_tasks=True):
            return [value for _, value in unpickle_from_arrow_batches(results.toArrow().to_batches())]

    @property
    def is_running(self) -> bool:
        try:
            return bool(read_setting(self._spark, "spark.master", "unknown"))  # a round trip to the server
        except SPARK_ENDED:
            return False

    @cached_property
    def driver_host(self) -> str:
        """The address of this machine that executors are most likely to reach."""
        server = str(self._spark.client.host).strip("[]")
        configured = read_setting(self._spark, "spark.driver.host", server).strip("[]")
        if _is_local_host(server) and _is_local_host(configured):
            return configured
        try:
            return local_address(TransportOptions(route_to=configured if _is_local_host(server) else server))
        except OSError:  # a name that only the cluster knows, behind a forwarded port
            return local_address(TransportOptions())

    def slots(self) -> TaskSlots:
        """Run a small Spark job to find how many tasks can run concurrently and whether they can reach this client."""
        get_setting = partial(read_setting, self._spark)
        host = self.driver_host
        jobs = self.create_job_tracker()
        with listen(TransportOptions(route_to=host)) as listener, jobs, WaitMonitor(jobs, "count the task slots"):
            address = host, int(listener.getsockname()[1])
            probe = partial(_probe_driver_reachability, address)
            probes = self._spark.range(PROBE_ROWS).mapInArrow(probe, REACHED).toArrow()
        unreached = "" if all(probes["reached"].to_pylist()) else host
        tasks = self._derive_slots(probes.num_rows)
        if tasks is None:
            if not self._measured_slots and jobs.reported:
                least = 0 if uses_dynamic_allocation(get_setting) else PROBED  # queued tasks would start executors
                self._measured_slots = self._measure_free_slots(max(least, probes.num_rows))
            tasks = self._measured_slots or max(1, probes.num_rows // read_task_cpus(get_setting))
        return estimate_task_capacity(tasks, get_setting, self.count_resource_slots())._replace(unreached=unreached)

    def poll_slot_count(self) -> int | None:
        """Derive the task slots from the core count, or return None. Runs no job, since workers may hold all slots."""
        with suppress(*SPARK_ENDED):
            return self._derive_slots(read_default_parallelism(self._spark))
        return None

    def count_resource_slots(self) -> float:
        return self._resource_slots

    @cached_property
    def _resource_slots(self) -> float:
        with suppress(*SPARK_ERRORS):  # a platform may hide its settings
            return read_resource_slots(self._spark.conf.getAll)
        return math.inf

    def _derive_slots(self, parallelism: int) -> int | None:
        """Derive the task slots from the server's default parallelism, or return None if that value is unreliable."""
        get_setting = partial(read_setting, self._spark)
        master = get_setting("spark.master")
        if threads := re.match(r"local\[(\d+)", master):
            return max(1, int(threads[1]) // read_task_cpus(get_setting))
        is_least = parallelism <= MIN_PARALLELISM and master.partition("[")[0] != "local"
        if is_least or any(map(get_setting, PARALLELISM_KEYS)) or self._resource_slots < math.inf:
            return None
        return max(1, parallelism // read_task_cpus(get_setting))

    def _recount_slots(self) -> TaskSlots:
        self._measured_slots = 0
        return self.slots()

    def _measure_free_slots(self, most: int) -> int:
        """Submit `most` tasks that wait, and return how many the server reports as running, or 0 without a report."""
        counts: list[int] = []

        def record(stages: Any, inflight_tasks: int, operation_id: str | None, done: bool) -> None:
            if running := jobs.count_running_and_finished_tasks()[0]:
                counts.append(running)
            if len(counts) > 1:  # the first report may come while Spark is starting the tasks
                jobs.cancel()

        with self.create_job_tracker() as jobs, WaitMonitor(jobs, "count the task slots"):
            self._spark.registerProgressHandler(record)  # type: ignore[arg-type]
            try:
                self._spark.range(0, most, 1, most).mapInArrow(_hold_slot, REACHED).toArrow()
            except SPARK_ERRORS as error:
                if len(counts) < 2 and find_cancellation(error) is not None:
                    raise
            finally:
                self._spark.removeProgressHandler(record)  # type: ignore[arg-type]
        return max(counts, default=0)

    def run_peers(self, shards: Shards, fn: Callable[[LaunchedRank], None]) -> ConnectTrainingJob:
        """Rebuild any lost data shards, then start one training worker per shard in a single Spark stage."""
        assert isinstance(shards, SparkShards)
        assert isinstance(shards.kept, ShardLocationDataFrame)
        jobs = self.create_job_tracker()
        try:
            with jobs, WaitMonitor(jobs, "locate the data shards"):
                shards.kept.collect()
        except SPARK_ERRORS as e:  # an executor was lost
            if not is_missing_shard(e):
                raise translate_spark_error(e) from e
            self.rebuild_shards(shards, missing=True)
        # Spark refuses a barrier stage under dynamic allocation, so a hidden setting counts as enabled.
        is_dynamic = uses_dynamic_allocation(partial(read_setting, self._spark, hidden="true"))
        writes_shards = self._missed_shard  # which only the tasks of an ordinary stage can do
        barrier = not (is_dynamic or writes_shards)
        gpus = self.request_gpus(len(shards.handles), recounts=True)
        fn = gpus.bind(fn, len(shards.handles))
        task = RankTask(fn, self.driver_host, tuple(map(get_shard_fingerprint, shards.handles)), barrier)
        frame = shards.kept.written if writes_shards else shards.kept.frame
        return ConnectTrainingJob(frame, task, writes_shards, jobs.reported, gpus.profile)


def parse_size(size: str) -> int:
    """Parse a Spark size such as "1g" or "512 MB" into bytes."""
    match = re.fullmatch(rf"\s*(\d+)\s*([{UNITS}]?)b?\s*", size.lower())
    if match is None:
        raise InvalidValueError(f"A Spark memory size must look like '512m' or '1g'; got {size!r}.")
    return int(match[1]) << 10 * UNITS.index(match[2] or "b")


def _is_local_host(host: str) -> bool:
    """Return whether a host name or address belongs to this machine."""
    try:
        family, *_, address = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, socket.SOCK_STREAM) as sock:
            sock.bind(address)  # refused for addresses of others
    except OSError:
        return False
    return True


def _probe_driver_reachability(address: tuple[str, int], batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    for _ in batches:
        pass  # exhaust the input, or Spark will not reuse this Python worker
    reached = True
    if get_partition_index() < PROBED:
        try:
            socket.create_connection(address, REACH_S).close()
        except OSError:
            reached = False
    yield pa.RecordBatch.from_arrays([pa.array([reached])], ["reached"])


def _hold_slot(batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    time.sleep(HOLD_S)
    raise TimeoutError("The server has sent no progress report.")  # ends the job, whose other tasks would wait too


def _call_for_each_task_index[T](fn: Callable[[int], T], batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    for batch in batches:
        for i in batch.column(0).to_pylist():
            yield from pickle_to_arrow_batches(0, i, fn(i))


def _compute_shard_results[T](
    fn: Callable[[ShardHandle], T], fan_in: int, batches: Iterator[pa.RecordBatch]
) -> Iterator[pa.RecordBatch]:
    """Apply `fn` to each data shard, and yield the pickled results keyed by parent node in the aggregation tree."""
    for handle in shard_handles_from_arrow(batches):
        yield from pickle_to_arrow_batches(handle.part // fan_in, handle.part, fn(handle))


def _sum_tree_node[T](
    combine: Callable[[T, T], T], fan_in: int, batches: Iterator[pa.RecordBatch]
) -> Iterator[pa.RecordBatch]:
    """Combine the inputs of one tree-aggregation node with `combine`, and yield the sum keyed by the parent node."""
    items = list(unpickle_from_arrow_batches(batches))
    if items:
        node = items[0][0] // fan_in
        total = functools.reduce(combine, (value for _, value in items))
        yield from pickle_to_arrow_batches(node // fan_in, node, total)
