"""Delta tables, read by the deltalake package without Delta's Spark connector."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any
from urllib.parse import unquote

import pyarrow as pa

from sparkdl.config.retraining import LakeConfig
from sparkdl.errors import ConfigError, DataError
from sparkdl.lake.sources.base import LakeFile
from sparkdl.lake.sources.snapshots import Scan, format_partition_value, split_by_size, stringify_options

__all__ = ["DeltaSnapshot", "import_deltalake"]

MIN_VERSION = (1, 6, 6)
MIN_VERSION_FOR_DELETION_VECTORS = (1, 7)  # earlier versions omit them from the file list, so deletes go unnoticed
READER_FEATURES = {"deletionVectors", "columnMapping", "timestampNtz", "v2Checkpoint", "vacuumProtocolCheck"}
PARTITIONS_PER_SCAN = 64  # bounds the depth of the predicate


def import_deltalake() -> Any:
    """Import deltalake, raising ConfigError if it is missing or too old."""
    fix = "Run pip install --upgrade 'sparkdl-train[delta]' on the driver and the executors."
    try:
        import deltalake
    except ImportError as e:
        raise ConfigError(f"Delta tables require the deltalake package. {fix}") from e
    if _parse_package_version(deltalake) < MIN_VERSION:
        raise ConfigError(f"Delta tables require deltalake 1.6.6 or newer; got {deltalake.__version__}. {fix}")
    return deltalake


def _parse_package_version(module: Any) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", module.__version__)[:3]))


class DeltaSnapshot:
    """The schema and data files of one version of a Delta table.

    The constructor raises DataError if the table uses an unsupported feature.
    """

    def __init__(self, lake: LakeConfig, version: str | None) -> None:
        table = import_deltalake().DeltaTable(
            lake.path, None if version is None else int(version), stringify_options(lake)
        )
        features = {*(table.protocol().reader_features or ())}
        if (
            "deletionVectors" in features
            and _parse_package_version(import_deltalake()) < MIN_VERSION_FOR_DELETION_VECTORS
        ):
            raise DataError(f"{lake.path} uses deletion vectors. Upgrade to deltalake 1.7, which requires Python 3.11.")
        if unsupported := features - READER_FEATURES:
            raise DataError(
                f"{lake.path} uses unsupported Delta features: {', '.join(sorted(unsupported))}. Install Delta's Spark "
                "connector and set lake.table instead of lake.path and lake.format."
            )
        self.version = str(table.version())
        self.partitioned = lake.partition in table.metadata().partition_columns
        self.schema = pa.schema(table.schema().to_arrow())
        self.files: list[tuple[str | None, LakeFile]] = []
        self._scan = partial(_scan_partitions, lake, table.table_uri, table.version())
        self._predicates: dict[LakeFile, str] = {}
        root = unquote(table.table_uri).removeprefix("file://").rstrip("/")
        actions = pa.table(table.get_add_actions(flatten=False))
        keys = ("path", "size_bytes", "modification_time", "num_records", "partition", "deletion_vector")
        for action in actions.select([key for key in keys if key in actions.column_names]).to_pylist():
            file, values = _extract_file_metadata(root, action), action.get("partition") or {}
            self.files.append((format_partition_value(values.get(lake.partition), lake.type), file))
            self._predicates[file] = _build_partition_predicate(values)

    def plan_scans(self, files: Sequence[LakeFile], slots: int) -> list[tuple[Scan, list[LakeFile]]]:
        # deltalake scans by predicate and not by file, so a Delta partition is the smallest unit of work.
        groups: dict[str, list[LakeFile]] = {}
        for file in files:
            groups.setdefault(self._predicates[file], []).append(file)
        sizes = [sum(file.bytes for file in group) for group in groups.values()]
        return [
            (partial(self._scan, predicates), [file for predicate in predicates for file in groups[predicate]])
            for predicates in split_by_size(list(groups), sizes, slots)
        ]


def _extract_file_metadata(root: str, action: Mapping[str, Any]) -> LakeFile:
    """Convert an `add` entry of the Delta transaction log to a `LakeFile`.

    Model versions store hashes of these fields to detect changed data, so their format must not change.
    """
    vector, rows = action.get("deletion_vector") or {}, action.get("num_records")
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
    lake: LakeConfig, uri: str, version: int, predicates: Sequence[str], columns: Sequence[str]
) -> Iterator[pa.RecordBatch]:
    table = import_deltalake().DeltaTable(uri, version, stringify_options(lake))
    for start in range(0, len(predicates), PARTITIONS_PER_SCAN):
        predicate = " OR ".join(predicates[start : start + PARTITIONS_PER_SCAN])
        yield from map(pa.record_batch, table.scan(list(columns), predicate or None))
