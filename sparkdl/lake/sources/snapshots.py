"""Reading Delta and Iceberg tables on Spark executors with the deltalake and pyiceberg packages."""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime, timezone
from functools import partial
from typing import Protocol, TypeVar

import pyarrow as pa
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.types import StructField, StructType, TimestampNTZType, TimestampType

from sparkdl.config.retraining import LakeConfig, PartitionType
from sparkdl.credentials import redact, redact_text
from sparkdl.data.spark.columns import quote_column
from sparkdl.data.spark.session import get_default_parallelism, use_driver_python
from sparkdl.errors import DataError, SparkdlError
from sparkdl.lake.partitions.manifest import Manifest
from sparkdl.lake.sources.base import LakeFile, group_by_partition, sum_file_row_counts, summarize_partition
from sparkdl.lake.sources.expressions import cast_partition_column
from sparkdl.versions import from_arrow_type, to_arrow_schema

__all__ = [
    "Scan",
    "Snapshot",
    "SnapshotSource",
    "format_partition_value",
    "reraise_as_data_error",
    "split_by_size",
    "stringify_options",
]

log = logging.getLogger(__name__)

T = TypeVar("T")
Scan = Callable[[Sequence[str]], Iterator[pa.RecordBatch]]  # runs on an executor: column names -> rows

TASK_BYTES = 128 << 20  # Spark's default for file scans
MIN_TASK_BYTES = 4 << 20  # every task opens the table, which is not worth it for less data
BATCH_ROWS = 10_000


class Snapshot(Protocol):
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

    def plan_scans(self, files: Sequence[LakeFile], slots: int) -> list[tuple[Scan, list[LakeFile]]]:
        """Divide data files among Spark tasks, and return a (read function, files) pair for each task.

        `files` must cover complete table partitions. `slots` is the number of tasks that can run concurrently.
        """


class SnapshotSource:
    """Lists and reads the partitions of a Delta or Iceberg table.

    `open_at` is a function that opens a given table version, or the latest version when passed None.
    """

    def __init__(self, spark: SparkSession, lake: LakeConfig, open_at: Callable[[str | None], Snapshot]) -> None:
        self._spark, self._lake, self._open = spark, lake, open_at
        self._name = str(redact(lake.path or lake.table))
        self._snapshots: dict[str, Snapshot] = {}
        use_driver_python(spark)

    def list_partitions(self, until: str) -> Manifest:
        lake, snapshot = self._lake, self._get_snapshot(None)
        if not snapshot.partitioned:
            raise DataError(
                f"{self._name} is not partitioned by {lake.partition}, or not all of its files are. Correct "
                'lake.partition, or set lake.sql = "SELECT * FROM {lake}" to group the rows by an ordinary column.'
            )
        groups = group_by_partition(lake, until, snapshot.files)
        partitions = tuple(
            summarize_partition(value, files) for value, files in groups.items() if sum_file_row_counts(files) != 0
        )
        return Manifest(lake.format, lake.type, partitions, lake.since, until, snapshot.version)

    def read(self, manifest: Manifest, values: Collection[str], *, columns: Collection[str] | None = None) -> DataFrame:
        assert manifest.until is not None
        snapshot, digests = self._get_snapshot(manifest.version), {p.value: p.digest for p in manifest.partitions}
        groups = group_by_partition(self._lake, manifest.until, snapshot.files)
        for value in values:
            if value not in groups or summarize_partition(value, groups[value]).digest != digests[value]:
                raise DataError(
                    f"partition {value} of {self._name} has changed since it was listed. Run the job again."
                )
        schema = _to_spark_schema(snapshot.schema, columns)
        if isinstance(schema[self._lake.partition].dataType, TimestampType):
            schema[self._lake.partition].dataType = TimestampNTZType()  # partition values are UTC in every session
        return self._read_snapshot_files(snapshot, [file for value in values for file in groups[value]], schema)

    def read_all(self, manifest: Manifest) -> DataFrame:
        assert manifest.until is not None
        lake, snapshot = self._lake, self._get_snapshot(manifest.version)
        files = [file for _, file in snapshot.files]
        # Spark cannot push filters into these scans, so prune here. SQL compares timestamps in its own time zone.
        if snapshot.partitioned and not pa.types.is_timestamp(snapshot.schema.field(lake.partition).type):
            groups = group_by_partition(lake, manifest.until, [pair for pair in snapshot.files if pair[0] is not None])
            files = [file for value, file in snapshot.files if value is None]
            files += [file for group in groups.values() for file in group]
        return self._read_snapshot_files(snapshot, files, _to_spark_schema(snapshot.schema, None))

    def close(self) -> None:
        self._snapshots.clear()

    def get_latest_version(self) -> str:
        """Return the table's latest version."""
        return self._get_snapshot(None).version

    def _get_snapshot(self, version: str | None) -> Snapshot:
        if version is None or version not in self._snapshots:
            with reraise_as_data_error(f"Cannot open the {self._lake.format} table {self._name}"):
                snapshot = self._open(version)
            version = snapshot.version
            self._snapshots[version] = snapshot
        return self._snapshots[version]

    def _read_snapshot_files(self, snapshot: Snapshot, files: Sequence[LakeFile], schema: StructType) -> DataFrame:
        scans = [
            (scan, sum_file_row_counts(part))
            for scan, part in snapshot.plan_scans(files, get_default_parallelism(self._spark))
        ]
        run = partial(_read_assigned_files, self._name, scans, to_arrow_schema(schema))
        df = self._spark.range(0, len(scans), 1, max(1, len(scans))).mapInArrow(run, schema)
        name = self._lake.partition
        if name not in schema.names:
            return df
        return df.withColumn(name, cast_partition_column(quote_column(name), schema[name].dataType, self._lake.type))


def _read_assigned_files(
    table: str, scans: Sequence[tuple[Scan, int | None]], schema: pa.Schema, scan_indices: Iterator[pa.RecordBatch]
) -> Iterator[pa.RecordBatch]:
    """Call the file-reading functions assigned to this Spark task, and yield their record batches.

    The number of rows from each function is verified against the table's metadata.
    """
    for index in (index for batch in scan_indices for index in batch.column(0).to_pylist()):
        (scan, expected), count = scans[index], 0
        with reraise_as_data_error(f"Cannot read {table}"):
            for batch in scan(schema.names):
                count += batch.num_rows
                yield from pa.Table.from_batches([batch]).select(schema.names).cast(schema).to_batches(BATCH_ROWS)
        if expected is not None and count != expected:
            raise DataError(
                f"Read {count:,} rows from files of {table} for which its metadata lists {expected:,}. The table is "
                "corrupt, or its data files were changed outside a transaction."
            )


def _to_spark_schema(schema: pa.Schema, columns: Collection[str] | None) -> StructType:
    """Convert the selected columns to nullable Spark fields, skipping types that Spark cannot receive."""
    fields = []
    for field in schema:
        if columns is None or field.name in columns:
            try:
                fields.append(StructField(field.name, from_arrow_type(_to_spark_compatible_type(field.type))))
            except TypeError:
                log.warning("Skipping column %r, because Spark does not support its type %s", field.name, field.type)
    text = re.sub(r'("(?:nullable|containsNull|valueContainsNull)":)false', r"\1true", StructType(fields).json())
    return StructType.fromJson(json.loads(text))


def _to_spark_compatible_type(arrow_type: pa.DataType) -> pa.DataType:
    """Map Iceberg's time to microseconds since midnight, and its UUID to 16 bytes."""
    return pa.int64() if pa.types.is_time64(arrow_type) else getattr(arrow_type, "storage_type", arrow_type)


def split_by_size(items: Sequence[T], sizes: Sequence[int], slots: int) -> list[list[T]]:
    """Split items into consecutive groups of similar total size, one group per Spark task.

    `sizes` holds each item's size in bytes. `slots` is the number of tasks that can run concurrently.
    """
    target = min(TASK_BYTES, max(MIN_TASK_BYTES, sum(sizes) // slots))
    groups: list[list[T]] = []
    filled = target
    for item, size in zip(items, sizes, strict=True):
        if filled >= target:
            groups.append([])
            filled = 0
        groups[-1].append(item)
        filled += size
    return groups


def format_partition_value(value: object, partition_type: PartitionType) -> str | None:
    """Convert a partition value from a table's metadata to text. Timestamps are given in UTC."""
    if isinstance(value, datetime):
        utc = value.astimezone(timezone.utc).replace(tzinfo=None) if value.tzinfo else value
        return str(utc.date() if partition_type == "date" else utc)
    return None if value is None else str(value)


def stringify_options(lake: LakeConfig) -> dict[str, str]:
    """Convert `lake.options` to the strings that deltalake and pyiceberg expect."""
    redact(lake.options, "options")  # registers the secrets, so that error messages mask them
    return {name: str(value).lower() if isinstance(value, bool) else str(value) for name, value in lake.options.items()}


@contextmanager
def reraise_as_data_error(context: str) -> Iterator[None]:
    """Re-raise deltalake and pyiceberg errors as DataError, with `context` as a prefix and credentials masked."""
    try:
        yield
    except (SparkdlError, ImportError, MemoryError):
        raise
    except Exception as e:  # deltalake, pyiceberg and their storage clients share no base class
        raise DataError(redact_text(f"{context}: {type(e).__name__}: {e}")) from None
