"""Keeping the rows of a DataFrame, so that several jobs read its source once."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from pyspark import StorageLevel
from pyspark.sql import DataFrame

from sparkdl.data.spark._jobs import is_connect_session
from sparkdl.data.spark.errors import SPARK_ENDED


def take_snapshot(df: DataFrame) -> tuple[DataFrame, Callable[[], None]]:
    """Return `df` as its next job will read it, and a function that frees the rows before garbage collection does.

    `DataFrame.persist` would join 10,000 rows in one buffer, and read the source again after a write to its path.
    Spark Connect 3.5 has no alternative, so `df` stays as it is there.
    """
    spark = df.sparkSession
    if is_connect_session(spark):
        has_checkpoints = hasattr(type(spark), "registerProgressHandler")  # both since Spark 4.0
        return df.localCheckpoint() if has_checkpoints else df, lambda: None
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
    rows = DataFrame(hidden, spark).persist(StorageLevel.DISK_ONLY)
    try:
        yield rows
    finally:
        with suppress(*SPARK_ENDED):
            rows.unpersist()
