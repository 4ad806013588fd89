"""Detection of the RDDs and broadcasts that a test leaves in the shared Spark session."""

from __future__ import annotations

from contextlib import contextmanager
from pathlib import Path


def list_stored(context):
    return {*context._jsc.getPersistentRDDs(), *Path(context._temp_dir).iterdir()}


@contextmanager
def track_storage(spark):
    """Yield a function that returns the persisted RDDs and the broadcast files added since the block began.

    Garbage collection frees those of earlier tests at any time. One RDD and one broadcast that stay referenced stand
    for the user's own, and must survive the block.
    """
    context = spark.sparkContext
    rdd = context.emptyRDD().cache()
    broadcast = context.broadcast(0)
    before = list_stored(context)
    yield lambda: list_stored(context) - before
    assert {rdd.id(), Path(broadcast._path)} <= list_stored(context), "the block freed an RDD or a broadcast in use"
    rdd.unpersist()
    broadcast.destroy()
