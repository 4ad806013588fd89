"""Cache the locations of the workers' data files (shards) in Spark, with one partition per shard.

Spark prefers to run a task where its partition is cached, so training tasks run on the executor that has their files.
A shard's column statistics can take gigabytes, so they are collected once and are not passed to later tasks. Where the
JVM holds them, a shard is a run of handles or rows that each carry one piece.
"""

from __future__ import annotations

import gc
import itertools
import json
import logging
import os
import pickle
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

import pyarrow as pa
from pyspark import Accumulator, AccumulatorParam, StorageLevel
from pyspark.serializers import CPickleSerializer
from pyspark.sql import DataFrame
from pyspark.sql import functions as F
from pyspark.sql.types import LongType, StringType, StructType

from sparkdl._base.logs import inform
from sparkdl.data.shards.shard import ShardFileInfo, ShardHandle
from sparkdl.data.spark.shuffle import pair_up, read_values
from sparkdl.data.spark.snapshots import checkpoint_locally
from sparkdl.data.spark.statistics import NODES, create_tree_node, get_direct_limit, merge_in_tree, split_into_pieces
from sparkdl.data.stats.dataset import DatasetStats
from sparkdl.errors import TrainingError
from sparkdl.spark.errors import SPARK_ERRORS, retry_failed_rollbacks
from sparkdl.spark.executors import (
    assign_executors,
    evict_partitions,
    list_usable_executors,
    prefer_executors,
    visit_executors,
)
from sparkdl.spark.jobs import SparkJobTracker, count_task_slots, is_connect_session, locate_cached_partitions
from sparkdl.spark.session import fail_if_no_executors
from sparkdl.spark.waits import WaitMonitor, watch_jobs

if TYPE_CHECKING:
    from pyspark import RDD


log = logging.getLogger(__name__)

# Only the first row of a shard has its handle. `size` is the length of all its pieces of statistics.
HANDLES = StructType().add("handle", StringType()).add("stats", StringType()).add("size", LongType())
NOWHERE = ShardHandle(0, ShardFileInfo("", 0, 0, 0), ShardFileInfo("", 0, 0, 0), "")
HANDLE_KEY = 1 << 32  # Py4J passes a smaller number as an Integer, which the JVM cannot compare with a Long
SWEPT = 1 << 14  # more rows than any cluster has cores
WRITE_ATTEMPTS = 3
CLEANUP = "delete the data shards"
CLEANUP_S = 30.0  # time for a job that only deletes files to get a task slot
_frozen_modules = 0  # number of loaded modules at the last call of `exclude_modules_from_gc`


class CachedShardLocations(Protocol):
    """References to the executors' shard files, cached in a classic or Spark Connect session."""

    def write(self) -> tuple[ShardHandle, ...]:
        """Write the shards, and return their file locations and column statistics in shard order.

        One handle may carry the merged statistics of several shards, whose other handles then have none.
        """

    def collect(self) -> tuple[ShardHandle, ...]:
        """Return the file locations of all shards, in shard order, rewriting lost shards if Spark can."""

    def foreach(self, fn: Callable[[ShardHandle], None]) -> None:
        """Call `fn` on the executors that store shards, with a shard's description or with an empty one."""

    def evict(self, parts: Sequence[int]) -> None:
        """Discard at least these shards' locations, so that the next job writes those shards where its tasks run."""

    def invalidate_cache(self) -> None:
        """Discard the cached shard locations, so that the next Spark job writes the shard files again."""

    def unpersist(self) -> None:
        """Remove the shard locations from Spark's cache, without deleting the shard files."""


class _StatisticsByShard(AccumulatorParam[dict[int, str]]):
    """Accumulates JSON column statistics by shard index, so that a repeated task replaces its earlier entry."""

    def zero(self, value: dict[int, str]) -> dict[int, str]:
        return {}

    def addInPlace(self, value1: dict[int, str], value2: dict[int, str]) -> dict[int, str]:
        value1.update(value2)
        return value1


class ShardLocationRdd:
    """Caches the locations of the shard files in an RDD, whose lineage lets Spark rewrite lost shards.

    A small job over an RDD takes about 60% of the time of one over a DataFrame.
    """

    def __init__(self, written: DataFrame | RDD[ShardHandle]) -> None:
        if isinstance(written, DataFrame):
            with fail_if_no_executors(written.sparkSession.sparkContext):  # adaptive execution runs the shuffle here
                written = written.rdd.mapPartitions(_shard_handles_from_rows)
        self._lock = threading.Lock()
        self._writers: dict[ShardHandle, str | None] = {}  # the executor of each known copy that is not yet deleted
        self._stats = written.context.accumulator(dict[int, str](), _StatisticsByShard())
        # Both RDDs of a shard are cached by the same task. The JVM derives the second, which saves a Python worker.
        report = partial(_send_statistics_to_driver, self._stats, written.getNumPartitions())
        self._with_statistics = written.flatMap(report)
        pairs = pair_up(self._with_statistics)
        self._with_statistics.persist(StorageLevel.DISK_ONLY)
        self._pieces = read_values(pairs, written.context, CPickleSerializer())
        self.rdd = read_values(pairs.filterByRange(HANDLE_KEY, HANDLE_KEY), written.context, CPickleSerializer())
        self.rdd.persist(StorageLevel.MEMORY_AND_DISK)

    def write(self) -> tuple[ShardHandle, ...]:
        for _ in range(WRITE_ATTEMPTS):
            handles, stats = self.collect(), self._stats.value
            if len(stats) == len(handles):
                handles = tuple(handle._replace(stats=stats.pop(handle.part)) for handle in handles)
                return _add_withheld_statistics(handles, self._merge_statistics)
            # A retried or speculative task that finds an earlier attempt's result in the cache reports nothing.
            self.invalidate_cache()
        raise TrainingError(
            f"The column statistics of {len(handles) - len(stats)} shards did not reach the driver. Look for failed "
            "accumulator updates in Spark's driver log."
        )

    def _merge_statistics(self, parts: list[int]) -> str:
        leaves = self._pieces.mapPartitions(_join_statistics).flatMap(partial(_create_leaves, set(parts)))
        with fail_if_no_executors(self.rdd.context):
            return merge_in_tree(leaves, max(parts) + 1, _merge_dataset_statistics)

    def collect(self) -> tuple[ShardHandle, ...]:
        """Write missing shards on the executors that have the fewest, and delete the copies that they replace."""
        with self._lock:  # the trials of a search share their shards
            return self._place_shards()

    def _place_shards(self) -> tuple[ShardHandle, ...]:
        placed = self.rdd
        with suppress(*SPARK_ERRORS):
            # Spark would put all shards next to the shuffle's input, which may be on one executor.
            if executors := list_usable_executors(self.rdd.context):
                placed = prefer_executors(placed, assign_executors(self._locate(), executors), executors)
        with fail_if_no_executors(self.rdd.context):
            handles = tuple(sorted(retry_failed_rollbacks(placed.collect)))
        holders = zip(handles, self._locate(), strict=True)
        # A decommissioned executor may migrate its cached locations, but not the files.
        migrated = [handle.part for handle, name in holders if self._writers.setdefault(handle, name) != name]
        self._delete_replaced_copies(handles)
        if not migrated:
            return handles
        self._writers = {handle: name for handle, name in self._writers.items() if handle.part not in migrated}
        self.evict(migrated)
        return self._place_shards()

    def _locate(self) -> list[str | None]:
        with suppress(*SPARK_ERRORS):
            return locate_cached_partitions(self.rdd)
        return [None] * self.rdd.getNumPartitions()

    def _delete_replaced_copies(self, current: Sequence[ShardHandle]) -> None:
        if replaced := self._writers.keys() - set(current):
            with suppress(TrainingError, *SPARK_ERRORS):  # the shards' folder is deleted later anyway
                busy = self._visit({self._writers[each] for each in replaced}, partial(_remove_shard_files, *replaced))
                self._writers = {each: name for each, name in self._writers.items() if each in current or name in busy}

    def _visit(self, names: Collection[str | None], fn: Callable[[], None]) -> set[str]:
        """Call `fn` on the named executors, where None means all. Return those that were too busy."""
        context = self.rdd.context
        usable = {}
        with suppress(*SPARK_ERRORS):
            usable = list_usable_executors(context)
        with SparkJobTracker(context) as jobs, WaitMonitor(jobs, CLEANUP, limit_s=CLEANUP_S):
            if chosen := {name: each for name, each in usable.items() if name in names or None in names}:
                return chosen.keys() - visit_executors(context, chosen, fn)
            if not usable and (slots := count_task_slots(context)):
                context.parallelize(range(slots), slots).foreach(lambda _: fn())
        return set()

    def foreach(self, fn: Callable[[ShardHandle], None]) -> None:
        """Call `fn` with an empty description on each executor that may have shard files. No shard is written."""
        deadline = time.monotonic() + CLEANUP_S
        holders = {*self._writers.values(), *self._locate()}
        names: Collection[str | None] = holders
        while names := self._visit(names, partial(fn, NOWHERE)) & holders:
            if time.monotonic() > deadline:
                raise TrainingError(f"Executor {min(map(str, names))} had no free task slot for {CLEANUP_S:g} s.")

    def evict(self, parts: Sequence[int]) -> None:
        try:
            for rdd in (self._with_statistics, self.rdd):
                evict_partitions(rdd, parts)
        except Exception:  # internal APIs, which a vendor's Spark may change
            self.invalidate_cache()

    def invalidate_cache(self) -> None:
        self._with_statistics.unpersist(blocking=True)
        self._with_statistics.persist(StorageLevel.DISK_ONLY)
        self.rdd.unpersist(blocking=True)
        self.rdd.persist(StorageLevel.MEMORY_AND_DISK)

    def unpersist(self) -> None:
        self._stats.value.clear()  # rewritten shards report again, and PySpark never frees an accumulator
        self.rdd.unpersist()
        self._with_statistics.unpersist()


class ShardLocationDataFrame:
    """Caches the locations of the shard files in a locally checkpointed DataFrame, for Spark Connect.

    `persist` is unreliable here: UDFs are pickled again for every job, and different bytes miss the cache. A checkpoint
    has no lineage, so `invalidate_cache` must be called after an executor is lost. If the server refuses checkpoints,
    the client keeps the locations. Spark then cannot run a task next to its shard, so the executors must share a disk.
    """

    def __init__(self, written: DataFrame, *, shards: int = 1) -> None:
        self.written = written
        self._shards = shards
        self._is_rewritten = False
        self._checkpoint: DataFrame | None = None
        self._on_client: tuple[ShardHandle, ...] = ()  # with their statistics, if the server has no checkpoints

    @property
    def frame(self) -> DataFrame:
        """The checkpointed DataFrame, in which each Spark partition has one row describing a shard's files.

        The first access writes the shards.
        """
        return self._ensure_checkpoint().where(F.col("handle") != "").select("handle")

    def write_from(self, equivalent: DataFrame) -> None:
        """Write the shards with a cheaper query that gives the same rows. Lost shards are rewritten by `written`."""
        with watch_jobs(equivalent.sparkSession, "regroup the data"):
            self._checkpoint = self._keep(equivalent)

    def _ensure_checkpoint(self) -> DataFrame:
        if self._checkpoint is None:
            with watch_jobs(self.written.sparkSession, "prepare the data"):
                self._checkpoint = self._keep(self.written)
        return self._checkpoint

    def _keep(self, query: DataFrame) -> DataFrame:
        """Run a query that writes the shards, and return a DataFrame that lists them without writing them again."""
        if (checkpoint := retry_failed_rollbacks(partial(checkpoint_locally, query))) is not None:
            return checkpoint
        inform(
            log,
            "The Spark Connect server refuses localCheckpoint, so tasks may not run next to their data. "
            "Training works only if all executors share one machine.",
        )
        self._on_client = tuple(sorted(shard_handles_from_arrow(query.toArrow().to_batches())))
        locations = F.array(*(F.lit(json.dumps(handle[:3])) for handle in self._on_client))
        parts = query.sparkSession.range(0, len(self._on_client), 1, len(self._on_client))
        return parts.select(F.get(locations, F.col("id").cast("int")).alias("handle"))

    def write(self) -> tuple[ShardHandle, ...]:
        checkpoint = self._ensure_checkpoint()
        if self._on_client:
            return self._on_client
        is_small = F.col("size") <= get_direct_limit(F.spark_partition_id(), self._shards)
        sent = checkpoint.select("handle", F.when(is_small, F.col("stats")).otherwise(""))
        with watch_jobs(sent.sparkSession, "locate the data shards"):
            handles = tuple(sorted(shard_handles_from_arrow(sent.toArrow().to_batches())))
        return _add_withheld_statistics(handles, self._merge_statistics)

    def _merge_statistics(self, parts: list[int]) -> str:
        leaves = self._ensure_checkpoint().mapInArrow(partial(_create_leaves_from_arrow, set(parts)), NODES)
        with watch_jobs(leaves.sparkSession, "merge the column statistics"):
            return merge_in_tree(leaves, max(parts) + 1, _merge_dataset_statistics)

    def collect(self) -> tuple[ShardHandle, ...]:
        with watch_jobs(self.written.sparkSession, "locate the data shards"):
            return tuple(sorted(shard_handles_from_arrow(self.frame.toArrow().to_batches())))

    def foreach(self, fn: Callable[[ShardHandle], None]) -> None:
        """Call `fn` with each shard's file description (ShardHandle), on the executor that stores the shard.

        If shards may be elsewhere too, run one task per core and pass an empty description instead.
        """
        is_located = self._checkpoint is not None and not self._is_rewritten
        frame = self.frame if is_located else self.written.sparkSession.range(SWEPT)
        with watch_jobs(frame.sparkSession, CLEANUP, limit_s=CLEANUP_S):
            frame.mapInArrow(partial(_call_for_each_shard, fn, is_located), HANDLES).toArrow()

    def evict(self, parts: Sequence[int]) -> None:
        inform(log, "a task did not find its data shard; rewriting all of them")
        self.invalidate_cache()

    def invalidate_cache(self) -> None:
        self._is_rewritten = True
        self._checkpoint = None

    def unpersist(self) -> None:
        """Do nothing: Spark frees the checkpoint once the DataFrame is no longer referenced."""


def persist_shard_locations(written: DataFrame, *, shards: int = 1) -> ShardLocationRdd | ShardLocationDataFrame:
    """Cache a DataFrame of shard file locations: as an RDD, or as a local checkpoint under Spark Connect."""
    if is_connect_session(written.sparkSession):
        return ShardLocationDataFrame(written, shards=shards)
    return ShardLocationRdd(written)


def iter_handle_rows(handle: ShardHandle) -> Iterator[pa.RecordBatch]:
    """Serialize a shard's file locations and statistics as rows of HANDLES, one per batch."""
    locations = json.dumps(handle[:3])
    for piece in split_into_pieces(handle.stats):
        yield pa.record_batch({"handle": [locations], "stats": [piece], "size": [len(handle.stats)]})
        locations = ""


def shard_handles_from_arrow(batches: Any) -> Iterator[ShardHandle]:
    """Yield each shard's file locations and statistics from Arrow batches that `iter_handle_rows` created."""
    rows = (zip(*(column.to_pylist() for column in batch.columns), strict=True) for batch in batches)
    return _shard_handles_from_rows(itertools.chain.from_iterable(rows))


def exclude_modules_from_gc() -> None:
    """Exclude the modules loaded in a worker process from garbage collection.

    Spark's daemon collects garbage after every task. That takes 30 ms with pandas and PyArrow loaded and twice as long
    with numba, which would dominate a small task.
    """
    global _frozen_modules
    if len(sys.modules) > _frozen_modules:
        gc.collect()
        gc.freeze()
        _frozen_modules = len(sys.modules)


def _call_for_each_shard(
    fn: Callable[[ShardHandle], None], shards_exist: bool, batches: Iterator[pa.RecordBatch]
) -> Iterator[pa.RecordBatch]:
    for handle in shard_handles_from_arrow(batches) if shards_exist else (NOWHERE for _ in batches):
        fn(handle)
    return iter(())


def _remove_shard_files(*handles: ShardHandle) -> None:
    for file in (file for handle in handles for file in (handle.train, handle.valid)):
        with suppress(OSError):  # the shards' folder is deleted later anyway
            os.remove(file.path)


def _add_withheld_statistics(
    handles: tuple[ShardHandle, ...], merge: Callable[[list[int]], str]
) -> tuple[ShardHandle, ...]:
    """Merge the statistics of the shards that sent none, and attach the result to the first of those shards."""
    withheld = [handle.part for handle in handles if not handle.stats]
    return tuple(
        handle._replace(stats=merge(withheld)) if withheld[:1] == [handle.part] else handle for handle in handles
    )


def _create_leaves(parts: set[int], handle: ShardHandle) -> Iterator[pa.RecordBatch]:
    if handle.part in parts:
        yield from create_tree_node(handle.part, handle.stats)


def _merge_dataset_statistics(parts: Iterable[str]) -> str:
    merged = DatasetStats()
    for part in parts:
        merged.merge(DatasetStats.from_json(part))
    return merged.to_json()


def _create_leaves_from_arrow(parts: set[int], batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    for handle in shard_handles_from_arrow(batches):
        yield from _create_leaves(parts, handle)


def _send_statistics_to_driver(stats: Accumulator[dict[int, str]], shards: int, handle: ShardHandle) -> Iterator[bytes]:
    """Send a shard's column statistics to the driver, and yield alternating keys and values for `pair_up`.

    Small statistics go through the accumulator. The first yielded value is the shard's handle without statistics, and
    large statistics follow in pieces.
    """
    is_small = len(handle.stats) <= get_direct_limit(handle.part, shards)
    stats.add({handle.part: handle.stats if is_small else ""})
    exclude_modules_from_gc()
    for number, piece in enumerate(["", *([] if is_small else split_into_pieces(handle.stats))]):
        yield (HANDLE_KEY + number).to_bytes(8, "big")
        yield pickle.dumps(handle._replace(stats=piece))


def _join_statistics(pieces: Iterable[ShardHandle]) -> Iterator[ShardHandle]:
    for handle, own in itertools.groupby(pieces, lambda piece: piece._replace(stats="")):
        yield handle._replace(stats="".join(piece.stats for piece in own))


def _shard_handles_from_rows(rows: Iterable[Sequence[Any]]) -> Iterator[ShardHandle]:
    """Parse rows that have the first columns of HANDLES."""
    return _join_statistics(_parse_rows(rows))


def _parse_rows(rows: Iterable[Sequence[Any]]) -> Iterator[ShardHandle]:
    handle = NOWHERE
    for locations, *others in rows:
        if locations:
            part, train, valid = json.loads(locations)
            handle = ShardHandle(part, ShardFileInfo(*train), ShardFileInfo(*valid), "")
        yield handle._replace(stats=others[0] if others else "")
