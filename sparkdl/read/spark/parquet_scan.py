"""A fast path in which Python tasks read Parquet files directly instead of receiving rows from the JVM.

For wide data, Spark's conversion from columns to rows to Arrow dominates the ingest time. It is bypassed if the
physical plan is a bare scan of local Parquet files, with no filter, computed column, cache, deletion vector or custom
rule. Spark still lists and splits the files, so each partition has the same rows in the same order.

The driver checks the file schemas first. A task that still cannot read a file raises `DirectReadError`, and the job is
repeated with Spark's reader.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Any
from urllib.parse import unquote, urlsplit

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from pyspark.sql import DataFrame
from pyspark.sql import types as T

from sparkdl.data.stats.invalid_rows import PARTITION_ROWS, POSITION
from sparkdl.errors import SparkdlError, reraise_as
from sparkdl.read.io.arrow import get_logical_type, is_list, is_text
from sparkdl.read.io.files import find_row_group_midpoint, read_parquet_batches
from sparkdl.read.spark.columns import quote_name, to_arrow_field
from sparkdl.spark.errors import SPARK_ERRORS
from sparkdl.spark.jobs import is_connect_session

PLANS = "org.apache.spark.sql.execution."
PASS_THROUGH_NODES = {PLANS + name for name in ("WholeStageCodegenExec", "ColumnarToRowExec", "InputAdapter")}
SCAN, PARQUET = PLANS + "FileSourceScanExec", PLANS + "datasources.parquet.ParquetFileFormat"
PORTABLE_TYPES = T.NumericType | T.BooleanType | T.StringType | T.BinaryType  # read identically by Spark and Arrow
TIME_TYPES = T.DateType | T.TimestampType | T.TimestampNTZType  # likewise, unless Spark converts their calendar or zone
# The values of Spark's settings with which it takes another program's times as they are stored.
LITERAL_TIMES = {
    "datetimeRebaseModeInRead": "corrected",
    "int96RebaseModeInRead": "corrected",
    "int96TimestampConversion": "false",
}
# For many small files, querying the plan costs about as much as the fast path saves.
MANY_FILES = 100
SMALL_FILE_BYTES = 1 << 20
BATCH_ROWS = 1 << 14

Extent = tuple[str, int, int]  # path, start byte, stop byte
RowRange = tuple[int, int, int]  # Spark partition, start row, stop row


class DirectReadError(SparkdlError):
    """A task cannot read a Parquet file directly, so Spark's reader must be used."""


@dataclass(frozen=True)
class PyArrowParquetScan:
    """The Parquet byte ranges of each Spark partition, and the columns that tasks read from them with PyArrow."""

    partitions: Sequence[Sequence[Extent]]
    schema: pa.Schema

    def read(self, batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        """Read the rows of the Spark partitions whose IDs are in the first column of `batches`."""
        for number in chain.from_iterable(batch.column(0).to_pylist() for batch in batches):
            for path, *part in self.partitions[number]:
                problem = f"An executor cannot read {path} with PyArrow, so Spark's Parquet reader is needed"
                with reraise_as(DirectReadError, problem, OSError, KeyError, pa.ArrowException):
                    for batch in read_parquet_batches(path, self.schema.names, part, BATCH_ROWS):
                        yield batch.select(self.schema.names).cast(self.schema)


@dataclass(frozen=True)
class ParquetRowRanges:
    """A scan whose rows are divided among tasks regardless of files and row groups.

    Each batch has a POSITION column. Parquet cannot seek within a row group, so a task decodes and skips the earlier
    rows of its first Spark partition.
    """

    scan: PyArrowParquetScan
    partitions: Sequence[Sequence[RowRange]]

    @classmethod
    def divide(cls, scan: PyArrowParquetScan, rows: Sequence[int], tasks: int) -> ParquetRowRanges:
        """Divide a scan whose partitions have the given numbers of `rows` into at most `tasks` equal parts."""
        total = sum(rows)
        size = max(1, -(-total // tasks))
        ranges: list[list[RowRange]] = [[] for _ in range(max(1, -(-total // size)))]
        done = 0
        for partition, count in enumerate(rows):
            start = 0
            while start < count:
                stop = min(count, start + size - done % size)
                ranges[done // size].append((partition, start, stop))
                done += stop - start
                start = stop
        return cls(scan, ranges)

    def read(self, batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        """Read the rows of the tasks whose IDs are in the first column of `batches`."""
        for number in chain.from_iterable(batch.column(0).to_pylist() for batch in batches):
            for row_range in self.partitions[number]:
                yield from self._read_range(*row_range)

    def _read_range(self, partition: int, start: int, stop: int) -> Iterator[pa.RecordBatch]:
        offset = 0
        for batch in self.scan.read(iter([pa.record_batch({"id": [partition]})])):
            rows = np.arange(max(start, offset), min(stop, offset + batch.num_rows), dtype=np.int64)
            if len(rows):
                positions = pa.array(partition * PARTITION_ROWS + rows)
                yield batch.slice(rows[0] - offset, len(rows)).append_column(POSITION, positions)
            offset += batch.num_rows
            if offset >= stop:
                return


def count_rows_per_partition(scan: PyArrowParquetScan) -> list[int]:
    """Read from the file footers how many rows each Spark partition of a scan has."""
    groups = {}
    for path in {path for path, *_ in chain(*scan.partitions)}:
        metadata = pq.read_metadata(path)
        filled = (group for group in map(metadata.row_group, range(metadata.num_row_groups)) if group.num_rows)
        groups[path] = [(find_row_group_midpoint(group), group.num_rows) for group in filled]

    def count_rows(path: str, start: int, stop: int) -> int:
        return sum(rows for middle, rows in groups[path] if start <= middle < stop)

    return [sum(count_rows(*extent) for extent in extents) for extents in scan.partitions]


def is_direct_read_error(error: BaseException) -> bool:
    """Return whether a Spark job failed with `DirectReadError`. Spark passes on only the traceback text."""
    return f"{DirectReadError.__module__}.{DirectReadError.__name__}" in str(error)


def try_build_pyarrow_scan(df: DataFrame, names: Sequence[str]) -> PyArrowParquetScan | None:
    """Find the Parquet files that hold a DataFrame's named columns. Return None if Spark's reader is required."""
    if is_connect_session(df.sparkSession):  # the physical plan is not accessible
        return None
    try:
        wanted = df.select(*(quote_name(name) for name in df.columns if name in set(names)))
        scan = _find_unfiltered_parquet_scan(wanted)
        partitions = None if scan is None else _list_byte_ranges_per_partition(scan)
    except SPARK_ERRORS:  # different Spark internals, a restricted session, or an invalid plan
        return None
    if not partitions:
        return None
    settings = df.sparkSession.conf
    zone = str(settings.get("spark.sql.session.timeZone"))
    schema = pa.schema([to_arrow_field(wanted.schema[name], zone) for name in names])
    converts_times = any(map(pa.types.is_temporal, schema.types)) and (
        "rebase" in scan.relation().options().toString().lower()
        or any(str(settings.get(f"spark.sql.parquet.{key}")).lower() != value for key, value in LITERAL_TIMES.items())
    )
    paths = {path for path, *_ in chain(*partitions)}
    if converts_times or not all(_file_matches_schema(path, schema) for path in paths):
        return None
    return PyArrowParquetScan(partitions, schema)


def _find_unfiltered_parquet_scan(df: DataFrame) -> Any:
    """Return the scan node if a DataFrame's physical plan only reads Parquet columns, otherwise None."""
    plan: Any = df._jdf.queryExecution().executedPlan()
    while plan.getClass().getName() in PASS_THROUGH_NODES:
        plan = plan.children().head()
    if plan.getClass().getName() != SCAN or plan.relation().fileFormat().getClass().getName() != PARQUET:
        return None
    if not plan.dataFilters().isEmpty():
        return None
    read = T.StructType.fromJson(json.loads(plan.requiredSchema().json()))
    same = [(f.name, f.dataType) for f in read] == [(f.name, f.dataType) for f in df.schema]
    known = all(isinstance(f.dataType, TIME_TYPES) or _reads_same_in_spark_and_pyarrow(f.dataType) for f in read)
    has_ids = any("parquet.field.id" in f.metadata for f in read)
    return plan if same and known and not has_ids else None  # excludes partition columns and case mismatches


def _list_byte_ranges_per_partition(scan: Any) -> list[list[Extent]] | None:
    """List the (path, start byte, stop byte) ranges that each Spark partition reads.

    Return None if the files are remote, or if there are many small files.
    """
    relation = scan.relation()
    files = len(relation.location().inputFiles())
    if files > MANY_FILES and relation.sizeInBytes() < files * SMALL_FILE_BYTES:
        return None
    extents, file_partitions = list[list[Extent]](), scan.inputRDD().filePartitions()
    for i in range(file_partitions.size()):
        extents.append([])
        for file in file_partitions.apply(i).files():
            url, start = urlsplit(file.urlEncodedPath()), file.start()
            if url.scheme != "file":
                return None
            extents[-1].append((unquote(url.path), start, start + file.length()))
    return extents


def _file_matches_schema(path: str, schema: pa.Schema) -> bool:
    """Return whether a Parquet file has all columns of `schema`, with the same types."""
    try:
        file_schema = pq.read_schema(path)
        kinds = [get_logical_type(file_schema.field(name).type) for name in schema.names]
    except OSError, KeyError, pa.ArrowException:
        return False
    if any(map(pa.types.is_temporal, kinds)) and _has_legacy_calendar(pq.read_metadata(path).metadata or {}):
        return False
    return all(map(_is_same_type, kinds, schema.types))


def _has_legacy_calendar(metadata: dict[bytes, bytes]) -> bool:
    """Return whether a file's metadata says that Spark has written its old dates in the Julian calendar."""
    is_marked = any(key.startswith(b"org.apache.spark.legacy") for key in metadata)
    return is_marked or metadata.get(b"org.apache.spark.version", b"").startswith((b"1.", b"2.", b"3.0."))


def _is_same_type(stored: pa.DataType, wanted: pa.DataType) -> bool:
    """Compare two Arrow types, apart from offset widths, time units and zones, and the sizes and nulls of lists."""
    if is_list(stored) and is_list(wanted):
        return _is_same_type(stored.value_type, wanted.value_type)
    return bool(stored == wanted) or any(test(stored) and test(wanted) for test in (is_text, pa.types.is_timestamp))


def _reads_same_in_spark_and_pyarrow(spark_type: T.DataType) -> bool:
    """Return whether Spark and PyArrow read the same values from a Parquet column of this type."""
    if isinstance(spark_type, T.ArrayType):
        return _reads_same_in_spark_and_pyarrow(spark_type.elementType)
    return isinstance(spark_type, PORTABLE_TYPES)
