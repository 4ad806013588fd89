"""The handles of a fit's shards as Spark keeps them: persisted, one a partition.

Their cached blocks place each task of a later job where its shard is.
"""

from __future__ import annotations

import gc
import json
import sys
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

import pyarrow as pa
from pyspark import StorageLevel
from pyspark.sql import DataFrame
from pyspark.sql.types import StringType, StructField, StructType

from sparkdl.data.shards.shard import Handle, Piece
from sparkdl.data.spark.session import is_connect

if TYPE_CHECKING:
    from pyspark import RDD

__all__ = [
    "HANDLES",
    "HandleFrame",
    "HandleRdd",
    "KeptHandles",
    "freeze_modules",
    "handle_row",
    "handles_in",
    "persisted",
]

HANDLES = StructType([StructField("handle", StringType())])
NOWHERE = Handle(0, Piece("", 0, 0, 0), Piece("", 0, 0, 0), "")
SWEPT = 1 << 14  # rows: more than a cluster has cores
_settled = 0  # modules that were loaded when `freeze_modules` was last called, in a worker process


class KeptHandles(Protocol):
    """What a fit needs of its persisted handles, whatever the kind of session."""

    def collect(self) -> tuple[Handle, ...]:
        """Returns all handles in order; the first call writes the shards."""

    def foreach(self, fn: Callable[[Handle], None]) -> None:
        """Calls fn for each handle, where its shard is."""

    def renew(self) -> None:
        """Forgets the handles, so that the next job writes the shards anew."""

    def forget(self) -> None:
        """Gives up their blocks."""


class HandleRdd:
    """The handles of a classic session: an RDD, over which a small job takes 60 % of the time of one over a DataFrame.

    Where a block is lost, its lineage writes the shard anew.
    """

    def __init__(self, written: DataFrame) -> None:
        self.rdd: RDD[Handle] = written.rdd.map(_handle).persist(StorageLevel.MEMORY_AND_DISK)

    def collect(self) -> tuple[Handle, ...]:
        return tuple(sorted(self.rdd.collect()))

    def foreach(self, fn: Callable[[Handle], None]) -> None:
        self.rdd.foreach(fn)

    def renew(self) -> None:
        self.rdd.unpersist(blocking=True)
        self.rdd.persist(StorageLevel.MEMORY_AND_DISK)

    def forget(self) -> None:
        self.rdd.unpersist()


class HandleFrame:
    """The handles of a session of Spark Connect, which has no RDDs: a DataFrame with a local checkpoint.

    (A persisted one would do by chance alone. Its functions are pickled again for every job, and where the bytes differ
    Spark does not know the DataFrame again, and writes the shards anew.) It has no lineage: after the loss of an
    executor the handles must be renewed.
    """

    def __init__(self, written: DataFrame) -> None:
        self._written = written
        self._checkpoint: DataFrame | None = None

    @property
    def frame(self) -> DataFrame:
        """One row of HANDLES a partition; the first call writes the shards."""
        if self._checkpoint is None:
            self._checkpoint = self._written.localCheckpoint()
        return self._checkpoint

    def collect(self) -> tuple[Handle, ...]:
        return tuple(sorted(handles_in(self.frame.toArrow().to_batches())))

    def foreach(self, fn: Callable[[Handle], None]) -> None:
        """As `KeptHandles.foreach`; where writing has failed, on all executors that a job of many tasks comes by."""
        frame = self._written.sparkSession.range(SWEPT) if self._checkpoint is None else self._checkpoint
        frame.mapInArrow(partial(_visit, fn, self._checkpoint is not None), HANDLES).toArrow()

    def renew(self) -> None:
        self._checkpoint = None

    def forget(self) -> None:
        """Left to Spark, which gives up the blocks once nothing refers to the DataFrame."""


def persisted(written: DataFrame) -> HandleRdd | HandleFrame:
    """Persists a DataFrame of HANDLES, in the form in which jobs of its session cost least."""
    return HandleFrame(written) if is_connect(written.sparkSession) else HandleRdd(written)


def handle_row(handle: Handle) -> pa.RecordBatch:
    """One row of HANDLES."""
    return pa.RecordBatch.from_arrays([pa.array([json.dumps(handle)])], ["handle"])


def handles_in(batches: Any) -> Iterator[Handle]:
    """Yields the handles in record batches of HANDLES."""
    for batch in batches:
        yield from map(_parsed, batch.column(0).to_pylist())


def freeze_modules() -> None:
    """Exempt what a worker process has loaded from garbage collection, again whenever there are more modules.

    Spark's daemon collects garbage after every task, which takes 30 ms where pandas and pyarrow are loaded, and as long
    again where numba is, which comes with the first minibatch: more than all else that a small task costs.
    """
    global _settled
    if len(sys.modules) > _settled:
        gc.collect()
        gc.freeze()
        _settled = len(sys.modules)


def _visit(fn: Callable[[Handle], None], written: bool, batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    for handle in handles_in(batches) if written else (NOWHERE for _ in batches):
        fn(handle)
    return iter(())


def _handle(row: tuple[str]) -> Handle:
    freeze_modules()
    return _parsed(row[0])


def _parsed(text: str) -> Handle:
    part, train, valid, stats = json.loads(text)
    return Handle(part, Piece(*train), Piece(*valid), stats)
