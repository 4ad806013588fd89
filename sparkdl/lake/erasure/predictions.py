"""Deleting a person's rows from stored predictions and request logs, and naming the files that may still hold some.

The driver reads every file below a location, so the search covers the old versions of a table.
"""

from __future__ import annotations

import hashlib
import posixpath
import re
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass, field
from itertools import pairwise
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from pyspark.sql import SparkSession

from sparkdl._base.credentials import redact, redact_text
from sparkdl._base.typing import Array
from sparkdl.config import Config
from sparkdl.errors import ConfigError, DataError, ModelFormatError
from sparkdl.lake.erasure.matching import RowMatcher
from sparkdl.lake.monitoring.rows import is_request_log
from sparkdl.lake.partitions.manifest import Manifest, format_partition_values, parse_row_count
from sparkdl.lake.partitions.values import normalize_partition_value
from sparkdl.lake.registry.outputs import list_outputs
from sparkdl.lake.registry.store import PATIENCE_S, Registry
from sparkdl.lake.sources.factory import open_source
from sparkdl.lake.sources.listing import STREAM_LOG
from sparkdl.read.event_join.plan import EventJoin
from sparkdl.read.io.hive_partitions import parse_partitions
from sparkdl.read.spark.location import find_catalog_table, locate
from sparkdl.read.spark.tables import describe_table
from sparkdl.storage.location import PART_FILE, Location, find_nested_table
from sparkdl.storage.lock import Lock
from sparkdl.storage.markers import STAGING
from sparkdl.storage.pinning import build_conflict, pin_files
from sparkdl.storage.staging import list_stagings, remove_leftovers

DRAFT = re.compile(r"(.*/)?\.([^/]+\.parquet)\.[0-9a-f]{8}")  # what a killed `write_bytes` leaves
NAMED = "has a text of --mask in {}. If it names the person there, delete its rows from the lake and from there."
IN_COLUMNS = (
    "has a text of --mask in {{}}, in the column {}. Name the column that identifies the person, as in --mask "
    "COLUMN=VALUE. If the text names the person there, delete those rows from the lake and from there."
)
UNMATCHED = "has rows that the lake lacks in {}. Pass the id that they have there as --mask ID, or delete them."
REQUESTS = "has requests in {}, which only an id can tell apart. Pass the person's id as --mask ID."
NO_ID = (
    "has requests without an id in {}. If an input identifies people, name it, as in --mask COLUMN=VALUE. Otherwise, "
    "delete those files if they may hold the person's requests."
)
NO_OWNER = "has events without the key of their join in {}. If they may be the person's, delete those files."
UNREADABLE = "has files that cannot be searched: {}. Delete the person's rows from them."
HISTORY = (
    " A table is not changed, because its old versions would keep the rows. After deleting them, remove the old files "
    "and log entries too: with VACUUM and a log cleanup in Delta, or by expiring the snapshots in Iceberg."
)


@dataclass
class Findings:
    """The number of the person's rows in each searched location, and a message for each kind of file that remains.

    `drafts` are the folders of unfinished scoring jobs.
    """

    drafts: list[str] = field(default_factory=list)
    rows: dict[str, int] = field(default_factory=dict)
    left: list[str] = field(default_factory=list)


def search_predictions(
    config: Config, registry: Registry, spark: SparkSession, texts: Collection[str], deletes: bool
) -> Findings:
    """Search the source of the monitor and the registry's outputs. With `deletes`, delete the rows that are found."""
    monitor = config.monitor
    places: dict[str, Mapping[str, object]] = {name: {} for name in list_outputs(registry)}
    if monitor is not None:
        places[str(monitor.path or monitor.table)] = monitor.options
    findings = Findings()
    for name, options in places.items():
        try:
            table = find_catalog_table(spark, name)
            path = describe_table(spark, table, "Location") if table else name
            if not path or (table is None and monitor is not None and name == monitor.table):
                raise ConfigError("the session's catalog has no table with files under that name.")
            location = locate(spark, path, options)
            label = str(redact(location.path))
            if label in findings.rows:
                continue
            if deletes:
                remove_leftovers(location.files, location.path)
            findings.drafts += _list_drafts(location)
            if locate(spark, path, options).kind != "missing":
                search = _Search(config, registry, location, deletes)
                findings.rows[label] = search.run(spark, texts)
                findings.left += search.describe_remains(label)
            if table and deletes:
                spark.catalog.refreshTable(table)
        except (OSError, ConfigError) as e:
            findings.left.append(redact_text(f"{name} cannot be cleaned: {e}"))
    if deletes:
        findings.left += [
            f"{path} has an unfinished job's rows. Finish that job, or delete it." for path in findings.drafts
        ]
    return findings


def _list_drafts(location: Location) -> list[str]:
    """List the staging and progress folders of the jobs that write to an output."""
    drafts = [each.folder for each in list_stagings(location.files, location.path) if each.path == location.path]
    parent, name = posixpath.split(location.path)
    with suppress(OSError):  # users often may not list the parent of their own folder
        drafts += [
            f"{parent}/{each}" for each in location.files.listdir(parent) if each.startswith(f".{name}.scoring-")
        ]
    return [redact_text(path) for path in drafts]


def _lacks_owners(requests: pa.Table, join: EventJoin) -> bool:
    """Return whether a logged request has events but not their key column, so that its person is unknown."""
    if join.column not in requests.column_names:
        return False
    rows = requests.filter(pc.match_substring(requests[join.column].cast(pa.string()), "{"))
    return bool(len(rows)) and any(name not in rows.column_names or rows[name].null_count for name in join.key)


def _drop_rows(table: pa.Table, flags: Array) -> pa.Table:
    """Return `table` without the flagged rows, and remove their values from dictionary-encoded columns.

    `Table.filter` is not used because it keeps such values and does not support string views.
    """
    if not flags.any():
        return table
    ends = [-1, *np.flatnonzero(flags), len(table)]
    kept = pa.concat_tables(table[start + 1 : end] for start, end in pairwise(ends))
    for i, own in enumerate(table.schema):
        if pa.types.is_dictionary(own.type):
            kept = kept.set_column(i, own, kept[i].cast(own.type.value_type).dictionary_encode().cast(own.type))
    return kept


class _File(NamedTuple):
    name: str
    content: bytes
    table: pa.Table


class _Search:
    """Finds and deletes a person's stored predictions in one folder or table."""

    def __init__(self, config: Config, registry: Registry, location: Location, deletes: bool) -> None:
        assert config.lake is not None
        self._config = config
        self._lake = config.lake
        self._task = config.resolve_task()
        self._registry = registry
        self._files = location.files
        self._root = location.path
        self._deletes = deletes
        self._names = {*pin_files(self._files, self._root, select=lambda name: not STAGING.match(name))}
        # A log records the sizes of the files, so they must not be rewritten.
        is_stream = any(name.startswith(STREAM_LOG) for name in self._names)
        self._is_table = bool(location.table or find_nested_table(self._root, self._names))
        self._is_writable = not (self._is_table or is_stream)
        self._left = defaultdict[str, list[str]](list)
        self._learned: list[Manifest] = []
        for version in registry.versions():
            with suppress(ModelFormatError):
                self._learned.append(registry.read_manifest(version))

    def run(self, spark: SparkSession, texts: Collection[str]) -> int:
        """Return the number of rows that are deleted, or would be."""
        groups = defaultdict[str | None, list[str]](list)
        for name in sorted(self._names):
            draft = DRAFT.fullmatch(name)
            if not (self._is_writable and draft and f"{draft[1] or ''}{draft[2]}" in self._names):
                groups[self._parse_partition(name)].append(name)
            elif self._deletes:
                with self._lock():
                    self._files.delete(self._to_path(name))
        as_of = str(self._registry.require_production_version().about["as_of"])
        until = max([as_of, *filter(None, groups)], key=Manifest("", self._lake.type).to_sort_key)
        with closing(open_source(spark, self._lake, (), spec=self._config.data.spec)) as source:
            matcher = RowMatcher(self._config, source, source.list_partitions(until), texts)
            return sum(self._search_partition(matcher, value, names) for value, names in groups.items())

    def describe_remains(self, label: str) -> list[str]:
        """Return one sentence for each reason why files that may hold the person's rows were not cleaned."""
        sentences = [
            f"{label} {text.replace('{}', format_partition_values(names), 1)}" for text, names in self._left.items()
        ]
        return [sentence + HISTORY * self._is_table for sentence in sentences]

    def _parse_partition(self, name: str) -> str | None:
        text = parse_partitions(name.split("/")[:-1]).get(self._task.name_output_partition(self._lake.partition))
        with suppress(DataError):
            return None if text is None else normalize_partition_value(text, self._lake.type)
        return None

    def _search_partition(self, matcher: RowMatcher, value: str | None, names: Collection[str]) -> int:
        files = list(self._iter_predictions(matcher, names))
        scored = {f.name: matcher.find_unmatched_rows(f.table, value) for f in files if not is_request_log(f.name)}
        # The count that proves a loss no longer holds once a file is rewritten, so a rerun needs this record.
        state = repr((self._root, sorted(scored), [p[:2] for p in matcher.listing.partitions if p.value == value]))
        intent = posixpath.join(self._registry.root, f"erasing-{hashlib.sha256(state.encode()).hexdigest()[:16]}")
        is_loss = self._registry.files.exists(intent) or self._is_loss(matcher, value, scored.values())
        if is_loss and self._deletes:
            self._registry.files.write_bytes(intent, b"")
        count = 0
        for file in files:
            erased = matcher.find_named_rows(file.table) & self._is_writable
            lost = matcher.find_unmatched_rows(file.table, value) if erased.any() else scored.get(file.name)
            if lost is not None and matcher.keys:  # a row that the lake still has may only mention the person
                erased &= lost
            if lost is not None and is_loss and file.name in scored:
                erased |= lost
            kept = _drop_rows(file.table, erased)
            if erased.any() and self._deletes:
                self._rewrite(file, kept)
            count += int(erased.sum())
            if len(kept) and (reason := self._find_doubt(matcher, file.name, kept, value)):
                self._left[reason].append(file.name)
        if is_loss and self._deletes:
            self._registry.files.delete(intent)
        return count

    def _iter_predictions(self, matcher: RowMatcher, names: Collection[str]) -> Iterator[_File]:
        """Yield the Parquet prediction files among `names`.

        Other files are only searched for the person's values. Unreadable files and matches are recorded for
        `describe_remains`.
        """
        for name in names:
            try:
                content = self._files.read_bytes(self._to_path(name))
                is_parquet = content.startswith((b"PAR1", b"PARE"))
                reader = pa.BufferReader(content)
                table = pq.ParquetFile(reader, coerce_int96_timestamp_unit="us").read() if is_parquet else None
            except FileNotFoundError:
                if is_request_log(name):  # it has expired, or the server has just finished it
                    continue
                raise build_conflict(self._root, f"{name} was deleted") from None
            except OSError, pa.ArrowException:
                self._left[UNREADABLE].append(name)
                continue
            text = name if is_parquet else f"{name} {content.decode(errors='replace')}"
            is_result = table is not None and {self._task.result_column, "probability"} & {*table.column_names}
            if matcher.has_word(pa.array([text], pa.large_string()), matcher.texts):
                self._left[NAMED].append(name)
            elif table is None and PART_FILE.fullmatch(name):
                self._left[UNREADABLE].append(name)
            elif is_result:
                yield _File(name, content, table)
            elif table is not None and (columns := matcher.find_columns(table)):
                self._left[IN_COLUMNS.format(", ".join(columns))].append(name)

    def _is_loss(self, matcher: RowMatcher, value: str | None, unmatched: Collection[Array | None]) -> bool:
        """Return whether the `unmatched` predictions are exactly the rows deleted from a learned partition."""
        flags = [each for each in unmatched if each is not None]
        # A query may have lost the rows to a filter.
        if not self._is_writable or self._lake.sql or len(flags) < len(unmatched) or not any(map(np.any, flags)):
            return False
        lost = np.concatenate(flags)
        for trained in self._learned:
            counts = {p.value: parse_row_count(p.fingerprint) for p in trained.partitions if p.fingerprint}
            # Retention by a timestamp also trims the oldest partition that remains.
            is_expiring = value == matcher.listing.partition_values[0] != trained.partition_values[0]
            if value is not None and counts.get(value) == len(lost) and not is_expiring:
                return matcher.count_lake_rows(value) == len(lost) - int(lost.sum())
        return False

    def _find_doubt(self, matcher: RowMatcher, name: str, rows: pa.Table, value: str | None) -> str | None:
        """Return why the remaining rows of a file may include the person's, or None."""
        if columns := matcher.find_columns(rows):
            return IN_COLUMNS.format(", ".join(columns))
        if is_request_log(name):
            if any(_lacks_owners(rows, each.to_join()) for each in self._lake.events):
                return NO_OWNER
            if not matcher.texts:
                return REQUESTS
            return None if matcher.can_identify(rows) else NO_ID
        unmatched = matcher.find_unmatched_rows(rows, value, strict=not matcher.texts)
        if unmatched is None:  # as for an expired partition
            return None if matcher.texts else UNMATCHED
        return UNMATCHED if unmatched.any() else None

    def _rewrite(self, file: _File, rows: pa.Table) -> None:
        """Atomically replace a Parquet file with `rows`, keeping its column types."""
        leaves = list(pq.ParquetFile(pa.BufferReader(file.content)).schema)
        legacy = {leaf.path for leaf in leaves if leaf.physical_type == "INT96"}  # Spark's default for instants
        has_other_times = any(leaf.logical_type.type == "TIMESTAMP" for leaf in leaves)
        if has_other_times:  # pyarrow writes either all times as INT96, or none
            fields = [f.with_type(pa.timestamp("us", "UTC")) if f.name in legacy else f for f in rows.schema]
            rows = rows.cast(pa.schema(fields, rows.schema.metadata))
        buffer = pa.BufferOutputStream()
        pq.write_table(rows, buffer, use_deprecated_int96_timestamps=bool(legacy) and not has_other_times)
        path = self._to_path(file.name)
        folder, base = posixpath.split(path)
        with self._lock():
            if not self._files.exists(path) or self._files.read_bytes(path) != file.content:
                raise build_conflict(self._root, f"{file.name} was replaced")
            self._files.delete(f"{folder}/.{base}.crc")  # Hadoop would refuse the new content
            self._files.write_bytes(path, buffer.getvalue().to_pybytes())

    def _lock(self) -> Lock:
        """Return the lock under which scoring replaces partitions."""
        return Lock(self._files, posixpath.join(self._root, ".sparkdl.lock"), self._root, PATIENCE_S)

    def _to_path(self, name: str) -> str:
        return posixpath.join(self._root, name).rstrip("/")
