"""Selection of the reader for the configured retraining data: files, a table or a SQL query."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection
from functools import partial

from pyspark.sql import SparkSession

from sparkdl.config.retraining import EventsConfig, LakeConfig
from sparkdl.data import DataInfo
from sparkdl.data.spec import DataSpec
from sparkdl.lake.sources.base import LakeSource
from sparkdl.lake.sources.delta import DeltaSnapshot
from sparkdl.lake.sources.events import EventTable
from sparkdl.lake.sources.files import FileSource
from sparkdl.lake.sources.iceberg import IcebergSnapshot
from sparkdl.lake.sources.query import QuerySource
from sparkdl.lake.sources.snapshots import Snapshot, SnapshotSource
from sparkdl.read.io.copies import CopyTarget
from sparkdl.read.spark.location import locate
from sparkdl.read.spark.tables import add_session_settings
from sparkdl.read.tables.options import check_unknown_options
from sparkdl.read.tables.scans import TableSource
from sparkdl.storage.files import to_local_path
from sparkdl.storage.filesystems import is_remote

NO_PARTITION = "__sparkdl_none"  # events are read as a whole
SNAPSHOTS: dict[str, Callable[..., Snapshot]] = {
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
    _copies: CopyTarget | None = None,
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
        source = TableSource(lake.format, _resolve_path(spark, lake), lake.table, lake.options)
        table = add_session_settings(spark, source)
        base = SnapshotSource(spark, lake, partial(SNAPSHOTS[lake.format], lake, source=table))
    elif lake.path is not None and lake.is_computed:
        base = FileSource(spark, lake)
    elif lake.path is not None:
        base = FileSource(spark, lake, required_columns, spec=spec, info=info, _copies=_copies)
    elif lake.table is None:
        check_unknown_options(lake.options, "lake.sql without lake.path or lake.table")
    if base is not None and not lake.is_computed:
        return base
    return QuerySource(spark, lake, base, [_open_events(spark, each) for each in lake.events])


def _open_events(spark: SparkSession, events: EventsConfig) -> EventTable:
    is_spark_table = events.path is None and events.format not in SNAPSHOTS
    whole = LakeConfig(NO_PARTITION, events.path, events.table, None, events.format, events.options)
    return EventTable(spark, events, None if is_spark_table else open_source(spark, whole))


def _resolve_path(spark: SparkSession, lake: LakeConfig) -> str | None:
    """Return a table's path as a URL if the path has no scheme and the table is on Hadoop's default file system."""
    if lake.path is None or is_remote(lake.path) or os.path.exists(to_local_path(lake.path)):
        return lake.path
    return locate(spark, lake.path).path
