"""A classic Spark session as the backend: values go out as broadcasts, and jobs over an RDD return their sum."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterable, Iterator
from typing import Any, TypeVar

from pyspark import RDD
from pyspark.sql import SparkSession

from sparkdl.backends.base import Member, Shards, Slots
from sparkdl.backends.spark.base import AnySparkBackend
from sparkdl.backends.spark.broadcast import SharedValue, share
from sparkdl.backends.spark.classic.barrier import SparkPeers
from sparkdl.backends.spark.classic.jobs import Jobs
from sparkdl.data import Handle
from sparkdl.data.spark.errors import SPARK_ENDED
from sparkdl.data.spark.handles import HandleRdd
from sparkdl.data.spark.materialize import SparkShards

__all__ = ["SparkBackend", "tree_sum"]

T = TypeVar("T")


class SparkBackend(AnySparkBackend):
    """Jobs over the persisted RDD of shard handles of a fit."""

    def __init__(self, spark: SparkSession) -> None:
        super().__init__(spark)
        self._context = spark.sparkContext

    @property
    def max_result_bytes(self) -> int | None:
        """`spark.driver.maxResultSize` in bytes; None where it is 0, which means no limit."""
        jvm: Any = self._context._jvm
        text = self._context.getConf().get("spark.driver.maxResultSize", "1g")
        return int(jvm.org.apache.spark.network.util.JavaUtils.byteStringAsBytes(text)) or None

    def shared(self, value: T) -> SharedValue[T]:
        return share(self._spark, value)

    def thread_jobs(self) -> Jobs:
        return Jobs(self._context)

    def sum_of(self, shards: SparkShards, fn: Callable[[Handle], T], plus: Callable[[T, T], T], depth: int) -> T:
        assert isinstance(shards.kept, HandleRdd)
        return tree_sum(shards.kept.rdd.map(fn), plus, depth)

    def run_tasks(self, fn: Callable[[int], T], count: int, description: str = "") -> list[T]:
        self._context.setJobDescription(description)
        return self._context.parallelize(range(count), count).map(fn).collect()

    @property
    def is_running(self) -> bool:
        jvm: Any = self._context._jsc
        try:
            return jvm is not None and not jvm.sc().isStopped()
        except SPARK_ENDED:
            return False

    @property
    def driver_host(self) -> str:
        """`spark.driver.host`, which executors reach in any case."""
        return self._context.getConf().get("spark.driver.host", "127.0.0.1") or "127.0.0.1"

    def slots(self) -> Slots:
        """Returns how many tasks can run at once under the default resource profile."""
        context: Any = self._context._jsc.sc()  # no public way to this figure, which the scheduler's own check uses
        count = context.maxNumConcurrentTasks(context.resourceProfileManager().defaultResourceProfile())
        dynamic = str(self._context.getConf().get("spark.dynamicAllocation.enabled", "false")).lower() == "true"
        return Slots(int(count), dynamic, "host" if str(self._context.master).startswith("local") else "cluster")

    def slots_meanwhile(self) -> int | None:
        return self.slots().tasks

    def run_peers(self, shards: Shards, fn: Callable[[Member], None]) -> SparkPeers:
        """As `Backend.run_peers`, in one barrier stage."""
        assert isinstance(shards, SparkShards)
        assert isinstance(shards.kept, HandleRdd)
        return SparkPeers(self._context, shards.kept.rdd, fn, self.driver_host)


def tree_sum(values: RDD[T], plus: Callable[[T, T], T], depth: int) -> T:
    """Returns the sum of an RDD with one value in each partition, through depth - 1 shuffles and the driver.

    Unlike in `RDD.treeAggregate`, every node adds its inputs in the order of their partitions, not of their arrival.
    The same input therefore gives the same bits.
    """
    count = values.getNumPartitions()
    fan_in = max(2, math.ceil(count ** (1 / depth)))
    keyed: RDD[Any] = values.mapPartitionsWithIndex(_with_index)
    while count > fan_in:
        count = math.ceil(count / fan_in)
        keyed = keyed.map(functools.partial(_to_node, fan_in)).partitionBy(count, int)
        keyed = keyed.mapPartitionsWithIndex(functools.partial(_add_node, plus))
    parts: list[tuple[int, T]] = sorted(keyed.collect(), key=_index)
    return functools.reduce(plus, (value for _, value in parts))


def _index(item: tuple[int, Any]) -> int:
    return item[0]


def _with_index(index: int, values: Iterable[T]) -> Iterator[tuple[int, T]]:
    for value in values:
        yield index, value


def _to_node(fan_in: int, item: tuple[int, T]) -> tuple[int, tuple[int, T]]:
    return item[0] // fan_in, item


def _add_node(plus: Callable[[T, T], T], node: int, items: Iterable[tuple[int, tuple[int, T]]]) -> Iterator[Any]:
    ordered = sorted((item for _, item in items), key=_index)
    yield node, functools.reduce(plus, (value for _, value in ordered))
