"""Keeping the rows of a DataFrame, so that several jobs read its source once."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from pyspark import StorageLevel
from pyspark.sql import DataFrame

from sparkdl.spark.errors import SPARK_ENDED, SPARK_ERRORS
from sparkdl.spark.jobs import is_connect_session

REFUSED = re.compile(r"(\(\S+\) )?\[\w*NOT_SUPPORTED")  # how an error starts if a managed platform forbids a command


def checkpoint_locally(df: DataFrame, *, eager: bool = True) -> DataFrame | None:
    """Return `df.localCheckpoint()` in a Spark Connect session, or None if the server has no local checkpoints."""
    try:
        return df.localCheckpoint(eager)
    except SPARK_ERRORS as e:
        if REFUSED.match(str(e)):
            return None
        raise


@contextmanager
def cache_rows(df: DataFrame, level: StorageLevel = StorageLevel.DISK_ONLY) -> Iterator[DataFrame]:
    """Yield `df`, persisted for the duration of a `with` block.

    If the platform refuses `persist`, yield a local checkpoint. If it refuses that too, each job reads the source.
    """
    try:
        df.persist(level)
    except SPARK_ERRORS as e:
        if not REFUSED.match(str(e)):
            raise
    else:
        try:
            yield df
        finally:
            with suppress(*SPARK_ENDED):
                df.unpersist()
        return
    checkpoint = checkpoint_locally(df, eager=False)
    yield df if checkpoint is None else checkpoint


def take_snapshot(df: DataFrame) -> tuple[DataFrame, Callable[[], None]]:
    """Return `df` as its next job will read it, and a function that frees the rows before garbage collection does.

    `DataFrame.persist` would join 10,000 rows in one buffer, and read the source again after a write to its path.
    On a Spark Connect server without local checkpoints, `df` stays as it is.
    """
    spark = df.sparkSession
    if is_connect_session(spark):
        checkpoint = checkpoint_locally(df)
        return df if checkpoint is None else checkpoint, lambda: None
    frame: Any = df._jdf.toDF()  # that of `spark.range` holds numbers instead of rows
    rows = frame.rdd().persist(spark.sparkContext._getJavaStorageLevel(StorageLevel.DISK_ONLY))

    def release() -> None:
        with suppress(*SPARK_ENDED):
            rows.unpersist(False)

    return DataFrame(spark._jsparkSession.createDataFrame(rows, frame.schema()), spark), release


@contextmanager
def hold_snapshot(df: DataFrame) -> Iterator[DataFrame]:
    """Yield the result of `take_snapshot` for the duration of a `with` block."""
    snapshot, release = take_snapshot(df)
    try:
        yield snapshot
    finally:
        release()


@contextmanager
def hold_columns(df: DataFrame) -> Iterator[DataFrame]:
    """Like `hold_snapshot`, for many narrow rows. Spark's columnar cache reads those several times as fast."""
    spark = df.sparkSession
    if is_connect_session(spark):
        yield take_snapshot(df)[0]
        return
    frame: Any = df._jdf.toDF()
    # Spark refreshes a cached query after a write to its path, unless an RDD hides the path.
    hidden = spark._jsparkSession.internalCreateDataFrame(frame.queryExecution().toRdd(), frame.schema(), False)
    with cache_rows(DataFrame(hidden, spark)) as rows:
        yield rows
