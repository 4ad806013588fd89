"""Delta tables, read by the deltalake package without Delta's Spark connector."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any
from urllib.parse import unquote

import pyarrow as pa

from sparkdl.errors import ConfigError, DataError, require_package
from sparkdl.read.tables.options import Revision, to_text_options
from sparkdl.read.tables.scans import LakeFile, Scan, TableSource, split_by_size, to_datetime
from sparkdl.read.tables.session_settings import resolve_for_deltalake

MIN_VERSION = (1, 7)  # earlier versions omit deletion vectors from the file list, so deletes go unnoticed
READER_FEATURES = {"deletionVectors", "columnMapping", "timestampNtz", "v2Checkpoint", "vacuumProtocolCheck"}
PARTITIONS_PER_SCAN = 64  # bounds the depth of the predicate


def import_deltalake() -> Any:
    """Import deltalake, raising ConfigError if it is missing or too old."""
    with require_package("deltalake", "Using a Delta table without its Spark connector", ConfigError):
        import deltalake
    if tuple(map(int, re.findall(r"\d+", deltalake.__version__)[:2])) < MIN_VERSION:
        fix = "Run pip install --upgrade deltalake on the driver and the executors."
        raise ConfigError(f"Delta tables require deltalake 1.7 or newer; got {deltalake.__version__}. {fix}")
    return deltalake


def find_unreadable_features(table: Any) -> set[str]:
    """Return the reader features of a `DeltaTable` that deltalake would not read correctly."""
    return {*(table.protocol().reader_features or ())} - READER_FEATURES


class DeltaReader:
    """The schema and data files of one version of a Delta table.

    Args:
        source: The table.
        version: Version to open. Defaults to the one that the options select, or else the latest.

    Attributes:
        partitions: The partition values of each data file.

    Raises:
        DataError: If the table uses an unsupported feature.
    """

    def __init__(self, source: TableSource, version: str | None = None) -> None:
        revision, settings = source.parse_options()
        assert source.path is not None
        url, inherited = (
            (source.path, source.hadoop) if source.hadoop else resolve_for_deltalake(None, source.path, settings)
        )
        settings = {**inherited, **settings}
        table = import_deltalake().DeltaTable(url, None if version is None else int(version), settings)
        if revision is not None and version is None:
            _load_revision(table, source, revision)
        if unsupported := find_unreadable_features(table):
            raise DataError(
                f"{source} uses unsupported Delta features: {', '.join(sorted(unsupported))}. Install Delta's Spark "
                "connector. For retraining, also set lake.table instead of lake.path and lake.format."
            )
        self.version = str(table.version())
        self.partition_columns: list[str] = table.metadata().partition_columns
        self.schema = pa.schema(table.schema().to_arrow())
        root = unquote(table.table_uri).removeprefix("file://").rstrip("/")
        actions = pa.table(table.get_add_actions(flatten=False))
        keys = ("path", "size_bytes", "modification_time", "num_records", "partition", "deletion_vector")
        self.partitions: dict[LakeFile, dict[str, Any]] = {
            _extract_file_metadata(root, action): action.get("partition") or {}
            for action in actions.select([key for key in keys if key in actions.column_names]).to_pylist()
        }
        self.files = list(self.partitions)
        self._scan = partial(_scan_partitions, table.table_uri, table.version(), settings)

    def plan_scans(self, files: Sequence[LakeFile], slots: int) -> list[tuple[Scan, list[LakeFile]]]:
        # deltalake scans by predicate and not by file, so a Delta partition is the smallest unit of work.
        groups: dict[str, list[LakeFile]] = {}
        for file in files:
            groups.setdefault(_build_partition_predicate(self.partitions[file]), []).append(file)
        sizes = [sum(file.bytes for file in group) for group in groups.values()]
        return [
            (partial(self._scan, predicates), [file for predicate in predicates for file in groups[predicate]])
            for predicates in split_by_size(list(groups), sizes, slots)
        ]


def _load_revision(table: Any, source: TableSource, revision: Revision) -> None:
    """Switch a `DeltaTable` at its latest version to the selected version, in place."""
    if revision.kind == "version":
        if not revision.value.isdecimal() or int(revision.value) > table.version():
            raise ConfigError(f"{revision} must be a version of {source}, from 0 to {table.version()}.")
        table.load_as_version(int(revision.value))
        return
    # deltalake's own lookup returns the oldest version for a time before the table existed.
    time_ms = source.parse_time(revision)
    history = list(table.history())
    versions = [commit["version"] for commit in history if commit["timestamp"] <= time_ms]
    if not versions:
        raise ConfigError(
            f"{revision} is before the oldest version of {source}, from {to_datetime(history[-1]['timestamp'])}. "
            "Choose a later time."
        )
    table.load_as_version(max(versions))


def _extract_file_metadata(root: str, action: Mapping[str, Any]) -> LakeFile:
    """Convert an `add` entry of the Delta transaction log to a `LakeFile`.

    Model versions store hashes of these fields to detect changed data, so their format must not change.
    """
    vector = action.get("deletion_vector") or {}
    rows = action.get("num_records")
    state = ""
    if vector.get("storageType"):
        state = str([vector[key] for key in ("storageType", "pathOrInlineDv", "offset")])
        rows = None if rows is None else rows - vector["cardinality"]
    return LakeFile(f"{root}/{unquote(action['path'])}", action["size_bytes"], action["modification_time"], state, rows)


def _build_partition_predicate(values: Mapping[str, Any]) -> str:
    """Build the DataFusion SQL condition that selects one partition of a Delta table.

    Float and binary values cannot be matched exactly, so such columns are only tested for null.
    """
    terms = []
    for name, value in values.items():
        column = '"' + name.replace('"', '""') + '"'
        if value is None:
            terms.append(f"{column} IS NULL")
        elif isinstance(value, float | bytes):
            terms.append(f"{column} IS NOT NULL")
        else:
            literal = str(value) if isinstance(value, int) else "'" + str(value).replace("'", "''") + "'"
            terms.append(f"{column} = {literal}")
    return " AND ".join(terms)


def _scan_partitions(
    uri: str, version: int, settings: Mapping[str, str], predicates: Sequence[str], columns: Sequence[str]
) -> Iterator[pa.RecordBatch]:
    table = import_deltalake().DeltaTable(uri, version, to_text_options(settings))
    for start in range(0, len(predicates), PARTITIONS_PER_SCAN):
        predicate = " OR ".join(predicates[start : start + PARTITIONS_PER_SCAN])
        yield from map(pa.record_batch, table.scan(list(columns), predicate or None))
