"""The `LakeSource` interface, and helpers that group data files into partitions."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import partial
from hashlib import blake2b
from typing import Protocol

from pyspark.sql import DataFrame

from sparkdl.config.retraining import LakeConfig
from sparkdl.lake.partitions.manifest import Manifest, Partition
from sparkdl.lake.partitions.values import normalize_partition_value, parse_partition_value
from sparkdl.read.tables.scans import LakeFile, sum_file_row_counts
from sparkdl.storage.pinning import blame_other_writers, build_conflict


class LakeSource(Protocol):
    """Interface to a table that is partitioned by a column, such as a date.

    Call `list_partitions` first. `read` then returns the rows as they were at the time of that listing, unless another
    writer has changed them. Spark reads lazily, so run the jobs inside `guard_reads`.
    """

    def list_partitions(self, until: str) -> Manifest:
        """List the table's partitions, starting at the configured `lake.since`.

        Args:
            until: Last partition value to include, such as "2013-02-01".

        Returns:
            A listing with each partition's value and a hash for detecting changes.
        """

    def read(self, manifest: Manifest, values: Collection[str], *, columns: Collection[str] | None = None) -> DataFrame:
        """Read table partitions as they were when `list_partitions` listed them.

        Args:
            manifest: A result of `list_partitions`.
            values: Partitions to read.
            columns: Columns that the caller needs, or None for all. A source may return more.

        Returns:
            The rows, with columns matched by name and the partition column cast to `lake.type`.

        Raises:
            DataError: If a file is corrupt or has changed, or a column's types have no common supertype.
        """

    def read_all(self, manifest: Manifest) -> DataFrame:
        """Read the table as the input of the SQL query configured in `lake.sql`.

        Args:
            manifest: Partition listing from `list_partitions`, which determines the state of the table to read.

        Returns:
            The table's rows. Rows outside the listed range of partitions may be included.
        """

    def verify_reads(self, failure: str = "") -> None:
        """Check that the rows of `read` and `read_all` were those of the listing. Added files are allowed.

        Args:
            failure: The traceback of an error that ended the reading, if one did.

        Raises:
            ConflictError: If another writer has changed the rows, or removed their files.
        """

    def close(self) -> None:
        """Release cached data. DataFrames that were already returned remain usable."""


def verify_reads(source: object, failure: str = "") -> None:
    """Call `source.verify_reads` if the source has that method. In-memory sources do not need it."""
    if hasattr(source, "verify_reads"):
        source.verify_reads(failure)


@contextmanager
def guard_reads(source: object) -> Iterator[None]:
    """Check after the `with` block that no other writer changed the rows that were read from `source`.

    If the block fails and there is a conflict, ConflictError replaces the block's error.
    """
    with blame_other_writers(partial(verify_reads, source)):
        yield
    verify_reads(source)


def group_by_partition(
    lake: LakeConfig, until: str, files: Iterable[tuple[str | None, LakeFile]]
) -> dict[str, list[LakeFile]]:
    """Group (partition value, file) pairs into a dict from normalized partition value to files.

    Only values from `lake.since` through `until` are included.

    Raises:
        DataError: If a value is not of `lake.type`.
    """
    last = parse_partition_value(until, lake.type)
    groups = dict[str, list[LakeFile]]()
    first = None if lake.since is None else parse_partition_value(lake.since, lake.type, "lake.since")
    values_by_text = {}
    for text, file in files:
        if text is None:
            continue
        if text not in values_by_text:
            value = normalize_partition_value(
                text, lake.type, f"the partition {lake.partition}={text} of {lake.path or lake.table}"
            )
            order = parse_partition_value(value, lake.type)
            values_by_text[text] = value if order <= last and (first is None or order >= first) else None  # type: ignore[operator]
        if (in_range := values_by_text[text]) is not None:
            groups.setdefault(in_range, []).append(file)
    return groups


def build_listing(
    kind: str, lake: LakeConfig, until: str, groups: Mapping[str, Sequence[LakeFile]], version: str | None = None
) -> Manifest:
    """Summarize the files of each partition. The listing can tell appended files from rewritten ones."""

    def has_all_files(earlier: Partition) -> bool:
        files = groups[earlier.value]
        ids = {*earlier.file_ids.split()}
        candidates = [[file for file in files if _hash_files([file]) in ids]]
        if not ids:  # Iceberg's files have no times, but are listed newest first
            oldest = sorted(files, key=lambda file: (file.modified, file.name))
            candidates = [oldest[: earlier.files], [*reversed(files)][: earlier.files]]
        return any(_hash_files(some) == earlier.digest for some in candidates)

    partitions = tuple(
        summarize_partition(value, files)._replace(file_ids=" ".join(sorted(_hash_files([file]) for file in files)))
        for value, files in groups.items()
    )
    return Manifest(kind, lake.type, partitions, lake.since, until, version, has_all_files=has_all_files)


def name_null_rows(files: Iterable[tuple[str | None, LakeFile]]) -> str:
    """Name the first file that has rows and a null partition value, for `Manifest.null_rows`."""
    return next((file.name for value, file in files if value is None and sum_file_row_counts([file]) != 0), "")


def select_unchanged_files(
    manifest: Manifest, values: Collection[str], groups: Mapping[str, Sequence[LakeFile]], name: str
) -> list[LakeFile]:
    """Return the files of the partitions `values`. Raise ConflictError if one differs from its manifest entry."""
    digests = {p.value: p.digest for p in manifest.partitions}
    for value in values:
        if value not in groups or _hash_files(groups[value]) != digests[value]:
            raise build_conflict(name, f"partition {value} of {name} has changed since it was listed")
    return [file for value in values for file in groups[value]]


def summarize_partition(value: str, files: Sequence[LakeFile]) -> Partition:
    """Summarize the files of one table partition: their count, size, latest change and a hash of their metadata."""
    latest = max(f.modified for f in files)
    newest = datetime.fromtimestamp(latest / 1000, UTC).isoformat(timespec="seconds") if latest else ""
    digest = _hash_files(files)
    return Partition(value, digest, len(files), sum(f.bytes for f in files), newest, sum_file_row_counts(files))


def _hash_files(files: Sequence[LakeFile]) -> str:
    """Hash the metadata of files. Manifests store the result, so its format must not change."""
    text = "".join(f"{f.name} {f.bytes} {f.modified} {f.state}\n" for f in sorted(files))
    return blake2b(text.encode(), digest_size=8).hexdigest()
