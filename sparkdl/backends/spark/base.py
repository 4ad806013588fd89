"""What the backends for both kinds of Spark session have in common."""

from __future__ import annotations

import functools
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TypeVar

from pyspark.sql import SparkSession

from sparkdl.backends.base import Pace, Remote, Shards, Slots
from sparkdl.backends.spark.broadcast import SharedValue
from sparkdl.backends.spark.errors import is_missing_shard, own_error, readable_errors
from sparkdl.backends.spark.hadoop_fs import files_for
from sparkdl.backends.spark.watchdog import ThreadJobs, Watch
from sparkdl.data import Handle, Placement
from sparkdl.data.spark.errors import SPARK_ENDED, SPARK_ERRORS
from sparkdl.data.spark.materialize import SparkShards, freeze_modules
from sparkdl.data.spark.session import use_own_python
from sparkdl.errors import TrainingError
from sparkdl.storage.files import Files

__all__ = ["AnySparkBackend"]

log = logging.getLogger(__name__)

T = TypeVar("T")

REBUILDS = 2  # times that lost shards are rewritten within one job
RETRIES = 3  # of a job in which a worker was frozen


class AnySparkBackend(ABC):
    """Jobs over the persisted handles of a fit: repeated where a shard was lost or a worker frozen."""

    def __init__(self, spark: SparkSession) -> None:
        self._spark = spark
        use_own_python(spark)

    @abstractmethod
    def shared(self, value: T) -> SharedValue[T]:
        """Makes a value available to the tasks, until it is destroyed."""

    @abstractmethod
    def thread_jobs(self) -> ThreadJobs:
        """Returns what follows and cancels the jobs that this thread starts."""

    @abstractmethod
    def sum_of(self, shards: SparkShards, fn: Callable[[Handle], T], plus: Callable[[T, T], T], depth: int) -> T:
        """Returns the sum as `Backend.tree_aggregate` does, by one job that may fail."""

    @abstractmethod
    def slots(self) -> Slots:
        """Returns how many tasks can run at once."""

    @abstractmethod
    def slots_meanwhile(self) -> int | None:
        """As `Backend.slots_meanwhile`."""

    @abstractmethod
    def run_tasks(self, fn: Callable[[int], T], count: int, description: str = "") -> list[T]:
        """Returns fn(0), ..., fn(count - 1), each computed by a task of one job. Errors: SPARK_ERRORS."""

    @property
    @abstractmethod
    def is_running(self) -> bool:
        """Whether the application runs: without it no job can."""

    def files(self, path: str) -> Files:
        """Plain files where the path is on the driver's disk, others elsewhere."""
        return files_for(path, self._spark)

    @contextmanager
    def share(self, value: T) -> Iterator[Remote[T]]:
        """As `Backend.share`.

        Where Spark has ended, as by Ctrl-C in a terminal, there is nothing left to destroy, and nothing to add to
        whatever is being raised.
        """
        shared = self.shared(value)
        try:
            yield shared
        finally:
            try:
                shared.destroy()
            except SPARK_ENDED as e:
                log.info("a shared value has not been destroyed: %s", e)

    def tree_aggregate(
        self,
        shards: Shards,
        fn: Callable[[Handle], T],
        plus: Callable[[T, T], T],
        depth: int,
        pace: Pace | None = None,
    ) -> T:
        """As `Backend.tree_aggregate`."""
        assert isinstance(shards, SparkShards)
        pace, rebuilds, frozen = pace or Pace(), 0, 0
        while True:
            watch = Watch(self.thread_jobs(), pace, pace.timeout_s if frozen else pace.patience_s())
            try:
                with watch:
                    return self.sum_of(shards, functools.partial(_settled, fn), plus, depth)
            except SPARK_ERRORS as e:
                if watch.frozen is not None and frozen < RETRIES:
                    frozen += 1
                    log.warning("%s; trying again (%d of %d)", _late(watch), frozen, RETRIES)
                elif watch.frozen is not None:
                    raise TrainingError(f"{_late(watch)}. Raise the strategy's time-out if that is no fault.") from e
                elif is_missing_shard(e) and rebuilds < REBUILDS:
                    rebuilds += 1
                    self.heal(shards, missing=True)
                else:
                    raise own_error(e) from e

    def heal(self, shards: Shards, missing: bool) -> None:
        """As `Backend.heal`."""
        assert isinstance(shards, SparkShards)
        with readable_errors():
            if not missing:
                try:
                    shards.complete()
                except SPARK_ERRORS as e:
                    if not is_missing_shard(e):
                        raise
                    missing = True
            if missing:
                log.warning("a shard is not where it was written; rewriting all of them")
                shards.rebuild()

    def spread(self, shards: Shards, placement: Placement) -> SparkShards:
        """As `Backend.spread`. The data are read again."""
        assert isinstance(shards, SparkShards)
        with readable_errors():
            return shards.over(placement)


def _late(watch: Watch) -> str:
    return f"{watch.frozen} has not ended its part of a job within {watch.patience_s:.0f} s"


def _settled(fn: Callable[[Handle], T], handle: Handle) -> T:
    """Returns fn(handle), and exempts what the process has loaded for it from garbage collection."""
    value = fn(handle)
    freeze_modules()
    return value
