"""Types and helpers that the Delta and Iceberg readers share."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, NamedTuple, Protocol

import pyarrow as pa

from sparkdl._base.credentials import redact, redact_text
from sparkdl.errors import ConfigError, DataError, SparkdlError
from sparkdl.read.tables import options as table_options

Scan = Callable[[Sequence[str]], Iterator[pa.RecordBatch]]  # may run on an executor: column names -> rows

TASK_BYTES = 128 << 20  # Spark's default for file scans
MIN_TASK_BYTES = 4 << 20  # every task opens the table, which is not worth it for less data
BATCH_ROWS = 10_000
LIBRARIES = {"delta": "deltalake", "iceberg": "pyiceberg"}
TERMINAL_COLOR = re.compile(r"\x1b\[[\d;]*m")


class TableNotFoundError(ConfigError, DataError):
    """A catalog has no table of the configured name. The exit code is 2, because 3 also means "no new data"."""


class LakeFile(NamedTuple):
    """The path, size and other metadata of one data file in a partitioned table.

    Attributes:
        name: Path, relative to the lake's folder for plain files and absolute for Delta and Iceberg.
        bytes: File size.
        modified: Modification time in milliseconds since the Unix epoch, or 0 if unknown.
        state: Identifies the deletion vector or delete files that apply, if any.
        rows: Number of undeleted rows according to the table's metadata, or None if unknown.
        tag: The `FileInfo.tag` of a plain file. It is compared within a job, and is no part of stored digests.
    """

    name: str
    bytes: int
    modified: int = 0
    state: str = ""
    rows: int | None = None
    tag: str = ""


@dataclass(frozen=True)
class TableSource:
    """A table to read.

    Attributes:
        format: Table format, such as "delta" or "iceberg".
        path: Root folder or Iceberg metadata file, or None for a table in a catalog.
        name: Name in the Iceberg catalog that `options` define.
        options: The user's options.
        hadoop: The Spark session's settings for the table's file system, by their names in the library.
        to_epoch_ms: Parses a timestamp in the Spark session's time zone. The default is this machine's zone.
    """

    format: str
    path: str | None
    name: str | None = None
    options: Mapping[str, Any] = field(default_factory=dict, repr=False)
    hadoop: Mapping[str, str] = field(default_factory=dict, repr=False)
    to_epoch_ms: Callable[[str], int] | None = field(default=None, repr=False)

    def __str__(self) -> str:
        return str(redact(self.path or self.name))

    def parse_options(self) -> tuple[table_options.Revision | None, dict[str, str]]:
        """Return the selected version, and the storage and catalog settings for deltalake or pyiceberg.

        Raises:
            ConfigError: If the library cannot apply an option.
        """
        revision, settings = table_options.split_revision(self.format, self.options)
        selectors = ", ".join(table_options.SELECTORS[self.format])
        settings = table_options.drop_unknown_table_options(
            settings,
            table_options.find_unknown_options(settings, table_options.LIBRARY_OPTIONS[self.format]),
            f"{LIBRARIES[self.format]}, which reads {self},",
            f"It takes storage settings, and one of {selectors} to select a version.",
        )
        return revision, settings

    def parse_time(self, revision: table_options.Revision) -> int:
        """Return the time that an option selects, in milliseconds since the Unix epoch."""
        try:
            if revision.kind == "epoch_ms":
                return int(revision.value)
            if self.to_epoch_ms is not None:
                return self.to_epoch_ms(revision.value)
            return round(1000 * datetime.fromisoformat(revision.value).timestamp())
        except ValueError:
            example = "1704067200000" if revision.kind == "epoch_ms" else "2024-01-31 12:00:00"
            raise ConfigError(
                f"The option {revision.option} must be a time such as {example}; got {revision.value!r}."
            ) from None


class Scannable(Protocol):
    """Anything that divides a table's data files into scans."""

    def plan_scans(self, files: Sequence[LakeFile], slots: int) -> list[tuple[Scan, list[LakeFile]]]:
        """Divide data files among tasks, and return a (read function, files) pair for each task.

        `files` must cover complete table partitions. `slots` is the number of tasks that can run concurrently.
        """


def to_datetime(epoch_ms: int) -> datetime:
    """Convert milliseconds since the Unix epoch to a time in UTC."""
    return datetime.fromtimestamp(epoch_ms / 1000, UTC)


def sum_file_row_counts(files: Sequence[LakeFile]) -> int | None:
    """Return the total row count of data files, or None if any file's count is unknown."""
    counts = [file.rows for file in files if file.rows is not None]
    return sum(counts) if len(counts) == len(files) else None


def run_scan(table: str, scan: Scan, expected_rows: int | None, schema: pa.Schema) -> Iterator[pa.RecordBatch]:
    """Yield the rows of a scan with the given schema, and verify their number against the table's metadata."""
    count = 0
    with reraise_as_data_error(f"Cannot read {table}"):
        for batch in scan(schema.names):
            count += batch.num_rows
            yield from pa.Table.from_batches([batch]).select(schema.names).cast(schema).to_batches(BATCH_ROWS)
    if expected_rows is not None and count != expected_rows:
        raise DataError(
            f"Read {count:,} rows from files of {table} for which its metadata lists {expected_rows:,}. The table is "
            "corrupt, or its data files were changed outside a transaction."
        )


def split_by_size[T](items: Sequence[T], sizes: Sequence[int], slots: int) -> list[list[T]]:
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


@contextmanager
def reraise_as_data_error(context: str) -> Iterator[None]:
    """Re-raise deltalake and pyiceberg errors as DataError, with `context` as a prefix and credentials masked."""
    try:
        yield
    except SparkdlError, ImportError, MemoryError:
        raise
    except Exception as e:  # deltalake, pyiceberg and their storage clients share no base class
        reason = " ".join(TERMINAL_COLOR.sub("", str(e)).split())
        raise DataError(redact_text(f"{context}: {type(e).__name__}: {reason}")) from None
