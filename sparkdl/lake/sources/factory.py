"""Selection of the reader for the configured retraining data: files, a table or a SQL query."""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial

from pyspark.sql import SparkSession

from sparkdl.config.retraining import LakeConfig
from sparkdl.data import DataInfo, DataSpec
from sparkdl.lake.sources.base import LakeSource
from sparkdl.lake.sources.delta import DeltaSnapshot
from sparkdl.lake.sources.files import FileSource
from sparkdl.lake.sources.iceberg import IcebergSnapshot
from sparkdl.lake.sources.query import QuerySource
from sparkdl.lake.sources.snapshots import Snapshot, SnapshotSource

__all__ = ["open_source"]

SNAPSHOTS: dict[str, Callable[[LakeConfig, str | None], Snapshot]] = {
    "delta": DeltaSnapshot,
    "iceberg": IcebergSnapshot,
}


def open_source(
    spark: SparkSession,
    lake: LakeConfig,
    required_columns: Collection[str] | None = None,
    *,
    spec: DataSpec | None = None,
    info: DataInfo | None = None,
) -> LakeSource:
    """Create a reader for the partitioned files, table or query in the configuration's `[lake]` section.

    Args:
        spark: Session to read with.
        lake: Location, format and partition column of the data.
        required_columns: Columns that the model needs. Others are dropped if their types conflict between files.
        spec: Column settings for parsing CSV and JSON files during training.
        info: A trained model's data description, for parsing CSV and JSON files during scoring.

    Returns:
        The source. Call its `close` method when done.
    """
    base: LakeSource | None = None
    if lake.format in SNAPSHOTS:
        base = SnapshotSource(spark, lake, partial(SNAPSHOTS[lake.format], lake))
    elif lake.path is not None:
        base = FileSource(spark, lake) if lake.sql else FileSource(spark, lake, required_columns, spec=spec, info=info)
    return base if base is not None and lake.sql is None else QuerySource(spark, lake, base)
