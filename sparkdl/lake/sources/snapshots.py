"""Reading Delta and Iceberg tables on Spark executors with the deltalake and pyiceberg packages."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from typing import Protocol

import pyarrow as pa
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.types import StructType, TimestampNTZType, TimestampType

from sparkdl._base.credentials import redact
from sparkdl.config.retraining import LakeConfig, PartitionType
from sparkdl.errors import DataError
from sparkdl.lake.partitions.manifest import Manifest
from sparkdl.lake.sources.base import build_listing, group_by_partition, name_null_rows, select_unchanged_files
from sparkdl.lake.sources.expressions import cast_partition_column
from sparkdl.read.spark.columns import quote_column
from sparkdl.read.spark.tables import scan_files, to_spark_schema
from sparkdl.read.tables.scans import LakeFile, Scannable, reraise_as_data_error, sum_file_row_counts
from sparkdl.storage.pinning import require_unchanged


class Snapshot(Scannable, Protocol):
    """One version of a Delta or Iceberg table.

    Attributes:
        version: Delta version or Iceberg snapshot id.
        partitioned: Whether every file belongs to a single value of `lake.partition`.
        files: Pairs of partition value and data file.
        schema: Columns of the table.
    """

    version: str
    partitioned: bool
    files: list[tuple[str | None, LakeFile]]
    schema: pa.Schema


class SnapshotSource:
    """Lists and reads the partitions of a Delta or Iceberg table.

    `open_at` is a function that opens a given table version, or the latest version when passed None.
    """

    def __init__(self, spark: SparkSession, lake: LakeConfig, open_at: Callable[[str | None], Snapshot]) -> None:
        self._spark = spark
        self._lake = lake
        self._open = open_at
        self._name = str(redact(lake.path or lake.table))
        self._snapshots: dict[str, Snapshot] = {}
        self._pinned: dict[str, dict[str, LakeFile]] = {}  # the files that were read, for each listed version

    def list_partitions(self, until: str) -> Manifest:
        lake = self._lake
        snapshot = self._get_snapshot(None)
        if not snapshot.partitioned:
            raise DataError(
                f"{self._name} is not partitioned by {lake.partition}, or not all of its files are. Correct "
                'lake.partition, or set lake.sql = "SELECT * FROM {lake}" to group the rows by an ordinary column.'
            )
        groups = group_by_partition(lake, until, snapshot.files)
        filled = {value: files for value, files in groups.items() if sum_file_row_counts(files) != 0}
        listing = build_listing(lake.format, lake, until, filled, snapshot.version)
        return replace(listing, null_rows=name_null_rows(snapshot.files))

    def read(self, manifest: Manifest, values: Collection[str], *, columns: Collection[str] | None = None) -> DataFrame:
        assert manifest.until is not None
        snapshot = self._get_snapshot(manifest.version)
        groups = group_by_partition(self._lake, manifest.until, snapshot.files)
        files = select_unchanged_files(manifest, values, groups, self._name)
        schema = to_spark_schema(snapshot.schema, columns)
        if isinstance(schema[self._lake.partition].dataType, TimestampType):
            schema[self._lake.partition].dataType = TimestampNTZType()  # partition values are UTC in every session
        return self._read_snapshot_files(snapshot, files, schema)

    def read_all(self, manifest: Manifest) -> DataFrame:
        assert manifest.until is not None
        lake = self._lake
        snapshot = self._get_snapshot(manifest.version)
        files = [file for _, file in snapshot.files]
        # Spark cannot push filters into these scans, so prune here. SQL compares timestamps in its own time zone.
        if snapshot.partitioned and not pa.types.is_timestamp(snapshot.schema.field(lake.partition).type):
            groups = group_by_partition(lake, manifest.until, snapshot.files)
            files = [file for value, file in snapshot.files if value is None]
            files += [file for group in groups.values() for file in group]
        return self._read_snapshot_files(snapshot, files, to_spark_schema(snapshot.schema, None))

    def verify_reads(self, failure: str = "") -> None:
        # Later commits leave a version readable. A failed scan is a conflict if they have removed its files, which a
        # vacuum may then delete. A Delta table that is dropped and created again reuses its version numbers.
        has_failed_scan = "Cannot read" in failure
        for version, pinned in self._pinned.items():
            if not pinned or not (has_failed_scan or self._lake.format == "delta"):
                continue
            try:
                snapshot = self._open(None if has_failed_scan else version)
            except Exception:  # the version has expired, so the scans that succeeded came earlier
                continue
            require_unchanged(self._name, pinned, {file.name: file for _, file in snapshot.files}, allow_added=True)

    def close(self) -> None:
        self._snapshots.clear()

    def open_files(
        self, manifest: Manifest, value: str
    ) -> tuple[list[LakeFile], Callable[[Sequence[LakeFile]], DataFrame]]:
        """Return the files of a partition, and a function that reads a subset of those files."""
        assert manifest.until is not None
        snapshot = self._get_snapshot(manifest.version)
        files = group_by_partition(self._lake, manifest.until, snapshot.files)[value]
        return files, lambda some: self._read_snapshot_files(snapshot, some, to_spark_schema(snapshot.schema, None))

    def get_latest_version(self) -> str:
        """Return the table's latest version."""
        return self._get_snapshot(None).version

    def _get_snapshot(self, version: str | None) -> Snapshot:
        if version is None or version not in self._snapshots:
            with reraise_as_data_error(f"Cannot open the {self._lake.format} table {self._name}"):
                snapshot = self._open(version)
            if version is None:
                self._pinned.setdefault(snapshot.version, {})
            version = snapshot.version
            self._snapshots[version] = snapshot
        return self._snapshots[version]

    def _read_snapshot_files(self, snapshot: Snapshot, files: Sequence[LakeFile], schema: StructType) -> DataFrame:
        if snapshot.version in self._pinned:  # an older one may have been vacuumed long ago
            self._pinned[snapshot.version] |= {file.name: file for file in files}
        df = scan_files(self._spark, self._name, snapshot, files, schema)
        name = self._lake.partition
        if name not in schema.names:
            return df
        return df.withColumn(name, cast_partition_column(quote_column(name), schema[name].dataType, self._lake.type))


def format_partition_value(value: object, partition_type: PartitionType) -> str | None:
    """Convert a partition value from a table's metadata to text. Timestamps are given in UTC."""
    if isinstance(value, datetime):
        utc = value.astimezone(UTC).replace(tzinfo=None) if value.tzinfo else value
        return str(utc.date() if partition_type == "date" else utc)
    return None if value is None else str(value)
