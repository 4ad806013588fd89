"""A session of Spark Connect as the backend: jobs over a DataFrame of handles, from a client without a JVM.

What the client does not see of the cluster is found out by small jobs. The workers of modes that communicate directly
connect with this process, as with the driver of a classic session.
"""

from __future__ import annotations

import functools
import logging
import math
import re
import socket
from collections.abc import Callable, Iterator
from functools import cached_property, partial
from typing import Any, TypeVar

import pyarrow as pa
from pyspark import TaskContext
from pyspark.sql import SparkSession
from pyspark.sql.types import BooleanType, StructField, StructType

from sparkdl.backends.base import Member, Shards, Slots
from sparkdl.backends.spark.base import AnySparkBackend
from sparkdl.backends.spark.connect.jobs import ConnectJobs, ConnectPeers, run_task
from sparkdl.backends.spark.connect.values import VALUES, ConnectValue, received, sent, share_by_connect
from sparkdl.backends.spark.errors import is_missing_shard, own_error
from sparkdl.comm import TransportOptions
from sparkdl.comm.transport.addresses import listen, local_address
from sparkdl.data import Handle
from sparkdl.data.spark.columns import repartition_by_id
from sparkdl.data.spark.errors import SPARK_ENDED, SPARK_ERRORS
from sparkdl.data.spark.handles import HandleFrame, handles_in
from sparkdl.data.spark.materialize import SparkShards
from sparkdl.errors import InvalidValueError

__all__ = ["ConnectBackend", "bytes_of"]

log = logging.getLogger(__name__)

T = TypeVar("T")

# Of values that travel with the code of one job. The server holds a dozen copies of it for a while: at the default
# 1 GiB of memory, 50 MB end it.
ENCLOSED_BYTES = 4 << 20
LEFT_BYTES = 2 << 30  # that a fit may leave with the server before somebody is told
PROBE_ROWS = 1 << 14  # more than a cluster has slots
PROBED = 512  # tasks that try to reach this process: they tell enough, and no more can wait in line
REACH_S = 5.0  # for an executor to connect with this process
REACHED = StructType([StructField("reached", BooleanType())])
UNITS = "bkmgtp"  # each 1024 of the one before


class ConnectBackend(AnySparkBackend):
    """Jobs over the persisted DataFrame of shard handles of a fit."""

    def __init__(self, spark: SparkSession) -> None:
        super().__init__(spark)
        self._enclosed: list[ConnectValue[Any]] = []
        self._left = 0  # bytes with the server until the session ends

    @property
    def max_result_bytes(self) -> int | None:
        """`spark.driver.maxResultSize` of the server in bytes; None where it is 0, which means no limit."""
        return bytes_of(self._spark.conf.get("spark.driver.maxResultSize", "1g") or "1g") or None

    def shared(self, value: T) -> ConnectValue[T]:
        self._enclosed = [shared for shared in self._enclosed if shared.enclosed]  # a job may refer to all of them
        room = ENCLOSED_BYTES - sum(shared.enclosed for shared in self._enclosed)
        found = share_by_connect(self._spark, value, room)
        self._enclosed.append(found)
        if self._left < LEFT_BYTES <= self._left + found.left:
            log.warning(
                "the Spark Connect server keeps %.0f MB of this fit's updates until the session ends, and goes on so. "
                "Train a large network by allreduce, where executors reach this process, or by spark-submit.",
                (self._left + found.left) / 1e6,
            )
        self._left += found.left
        return found

    def thread_jobs(self) -> ConnectJobs:
        return ConnectJobs(self._spark)

    def sum_of(self, shards: SparkShards, fn: Callable[[Handle], T], plus: Callable[[T, T], T], depth: int) -> T:
        """The same tree as in a classic session, hence the same bits."""
        assert isinstance(shards.kept, HandleFrame)
        count = len(shards.handles)
        fan_in = max(2, math.ceil(count ** (1 / depth)))
        values = shards.kept.frame.mapInArrow(partial(_compute, fn, fan_in), VALUES)
        while count > fan_in:
            count = math.ceil(count / fan_in)
            values = repartition_by_id(values, count, "node").mapInArrow(partial(_add, plus, fan_in), VALUES)
        found: list[T] = [value for _, value in received(values.toArrow().to_batches())]
        return functools.reduce(plus, found)

    def run_tasks(self, fn: Callable[[int], T], count: int, description: str = "") -> list[T]:
        results = self._spark.range(0, count, 1, count).mapInArrow(partial(_results, fn), VALUES)
        return [value for _, value in received(results.toArrow().to_batches())]

    @property
    def is_running(self) -> bool:
        try:
            return bool(self._spark.conf.get("spark.master", "unknown"))  # which only the server can tell
        except SPARK_ENDED:
            return False

    @cached_property
    def driver_host(self) -> str:
        """An address of this machine that leads to the executors, as far as can be told from here.

        Where the server runs on this machine, executors reach it as they reach the server.
        """
        server = str(self._spark.client.host).strip("[]")
        told = str(self._spark.conf.get("spark.driver.host", None) or server)
        if _is_here(server) and _is_here(told):
            return told
        try:
            return local_address(TransportOptions(route_to=told if _is_here(server) else server))
        except OSError:  # a name that only the cluster knows, behind a forwarded port
            return local_address(TransportOptions())

    def slots(self) -> Slots:
        """Returns how many tasks can run at once, by a job of one task a core. Each tries to reach this process too."""
        conf = self._spark.conf
        host = self.driver_host
        with listen(TransportOptions(route_to=host)) as listener:
            address = host, int(listener.getsockname()[1])
            tried = self._spark.range(PROBE_ROWS).mapInArrow(partial(_reach, address), REACHED).toArrow()
        cpus = int(conf.get("spark.task.cpus", "1") or 1)
        dynamic = str(conf.get("spark.dynamicAllocation.enabled", "false")).lower() == "true"
        local = str(conf.get("spark.master", "")).startswith("local")
        unreached = "" if all(tried["reached"].to_pylist()) else host
        return Slots(max(1, tried.num_rows // cpus), dynamic, "host" if local else "cluster", unreached)

    def slots_meanwhile(self) -> None:
        """The job that would tell waits for a slot."""

    def run_peers(self, shards: Shards, fn: Callable[[Member], None]) -> ConnectPeers:
        """As `Backend.run_peers`, in one barrier stage."""
        assert isinstance(shards, SparkShards)
        assert isinstance(shards.kept, HandleFrame)
        jobs = self.thread_jobs()
        try:
            with jobs:
                shards.kept.collect()
        except SPARK_ERRORS as e:  # an executor was lost
            if not is_missing_shard(e):
                raise own_error(e) from e
            self.heal(shards, missing=True)
        return ConnectPeers(self._spark, shards.kept.frame, partial(run_task, fn, self.driver_host), jobs.reported)


def bytes_of(size: str) -> int:
    """The bytes of a size as Spark's settings have it, such as "1g" or "512 MB"."""
    match = re.fullmatch(rf"\s*(\d+)\s*([{UNITS}]?)b?\s*", size.lower())
    if match is None:
        raise InvalidValueError(f"{size!r} is no size such as 512m or 1g.")
    return int(match[1]) << 10 * UNITS.index(match[2] or "b")


def _is_here(host: str) -> bool:
    """Whether the name or address is one of this machine."""
    try:
        family, *_, address = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, socket.SOCK_STREAM) as sock:
            sock.bind(address)  # refused for addresses of others
    except OSError:
        return False
    return True


def _reach(address: tuple[str, int], batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    for _ in batches:
        pass  # a task that leaves input unread costs its worker
    context, reached = TaskContext.get(), True
    assert context is not None
    if context.partitionId() < PROBED:
        try:
            socket.create_connection(address, REACH_S).close()
        except OSError:
            reached = False
    yield pa.RecordBatch.from_arrays([pa.array([reached])], ["reached"])


def _results(fn: Callable[[int], T], batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    for batch in batches:
        for i in batch.column(0).to_pylist():
            yield from sent(0, i, fn(i))


def _compute(fn: Callable[[Handle], T], fan_in: int, batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """The value of each shard, for the node of the tree that adds it up."""
    for handle in handles_in(batches):
        yield from sent(handle.part // fan_in, handle.part, fn(handle))


def _add(plus: Callable[[T, T], T], fan_in: int, batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """The sum of what has come to one node, for the node above it."""
    items = list(received(batches))
    if items:
        node = items[0][0] // fan_in
        yield from sent(node // fan_in, node, functools.reduce(plus, (value for _, value in items)))
