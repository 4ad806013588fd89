"""Delta tables without Delta's own jar: `deltalake` reads the log, Spark the files that it names."""

from __future__ import annotations

import json
from collections.abc import Collection
from typing import Any

import pyarrow as pa
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.types import StructField, StructType

from sparkdl.config.retraining import LakeConfig
from sparkdl.data.spark.columns import named_column
from sparkdl.errors import ConfigError, DataError
from sparkdl.lake.sources.base import LakeFile
from sparkdl.lake.sources.settings import listed_quickly
from sparkdl.lake.sources.snapshots import Snapshot, text_options

__all__ = ["delta_snapshot"]

UNDERSTOOD = {"deletionVectors", "columnMapping", "timestampNtz", "v2Checkpoint", "vacuumProtocolCheck"}
FILE, ROW = "__file", "__row"  # columns that tie a row to its file while it is read


def delta_snapshot(spark: SparkSession, lake: LakeConfig, version: str | None) -> Snapshot:
    """The table at `lake.path` in that version, or its newest.

    Errors: ConfigError without the package `deltalake`; DataError where there is no table, or one that needs a reader
    with abilities that this one lacks.
    """
    try:
        from deltalake import DeltaTable
        from deltalake.exceptions import DeltaError
    except ImportError as e:
        raise ConfigError("lake.format = \"delta\" needs deltalake: pip install 'sparkdl-train[delta]'.") from e
    assert lake.path is not None
    try:
        table = DeltaTable(lake.path, None if version is None else int(version), text_options(lake) or None)
    except (DeltaError, OSError) as e:
        raise DataError(f"{lake.path} cannot be read as a Delta table: {e}") from e
    if unknown := {*(table.protocol().reader_features or ())} - UNDERSTOOD:
        raise DataError(f"{lake.path} needs a reader with {', '.join(sorted(unknown))}. Name it as lake.table instead.")
    actions = pa.table(table.get_add_actions(flatten=True)).to_pylist()
    paths = {uri.rpartition("/")[2]: uri for uri in table.file_uris()}
    parts = table.metadata().partition_columns
    files = {_file(action, paths): {name: action[f"partition.{name}"] for name in parts} for action in actions}

    def rows(wanted: Collection[LakeFile]) -> DataFrame:
        return _rows(spark, table, {file: files[file] for file in wanted})

    named = [(_text(values.get(lake.partition)), file) for file, values in files.items()]
    return Snapshot(str(table.version()), lake.partition in parts, named, rows)


def _file(action: dict[str, Any], paths: dict[str, str]) -> LakeFile:
    """A file by its own name, which is unique in a table, and the rows that were deleted from it."""
    deleted = [action.get(f"deletion_vector.{name}") for name in ("storageType", "pathOrInlineDv", "offset")]
    path = paths[action["path"].rpartition("/")[2]]
    return LakeFile(path, action["size_bytes"], action["modification_time"], "" if deleted[0] is None else str(deleted))


def _text(value: Any) -> str | None:
    return None if value is None else str(value)


def _rows(spark: SparkSession, table: Any, files: dict[LakeFile, dict[str, Any]]) -> DataFrame:
    """The rows of these files, under the columns' present names, without deleted ones.

    Files do not hold partition columns, and need not lie in folders named after them: the log tells the values.
    """
    logical = StructType.fromJson(json.loads(table.schema().to_json()))  # Delta keeps Spark's own JSON
    parts = next(iter(files.values()), {})
    held = [field for field in logical if field.name not in parts]
    physical = [field.metadata.get("delta.columnMapping.physicalName", field.name) for field in held]
    if not files:
        return spark.createDataFrame([], logical)
    schema = StructType([StructField(name, field.dataType) for name, field in zip(physical, held, strict=True)])
    with listed_quickly(spark):
        df = spark.read.schema(schema).parquet(*(file.name for file in files))
    columns = [named_column(name).alias(field.name) for name, field in zip(physical, held, strict=True)]
    place = (F.col("_metadata.file_name").alias(FILE), F.col("_metadata.row_index").alias(ROW))
    df = df.select(*columns, *place)
    names = [file.name.rpartition("/")[2] for file in files]
    if any(file.state for file in files):
        df = df.join(F.broadcast(_deleted(spark, table, {*names})), [FILE, ROW], "left_anti")
    if parts:
        values = pa.table({FILE: names} | {name: [v[name] for v in files.values()] for name in parts})
        df = df.join(F.broadcast(spark.createDataFrame(values)), FILE)
    return df.select(*(named_column(field.name) for field in logical))


def _deleted(spark: SparkSession, table: Any, names: set[str]) -> DataFrame:
    """Which rows of these files have been deleted."""
    from deltalake.exceptions import DeltaError

    found: dict[str, list[Any]] = {FILE: [], ROW: []}
    try:
        vectors = pa.table(table.deletion_vectors()).to_pylist()
    except DeltaError as e:
        raise DataError(f"which rows of {table.table_uri} were deleted cannot be read: {e}") from e
    for vector in vectors:
        if (name := vector["filepath"].rpartition("/")[2]) in names:
            gone = [row for row, kept in enumerate(vector["selection_vector"]) if not kept]
            found[FILE] += [name] * len(gone)
            found[ROW] += gone
    return spark.createDataFrame(pa.table(found, schema=pa.schema([(FILE, pa.string()), (ROW, pa.int64())])))
