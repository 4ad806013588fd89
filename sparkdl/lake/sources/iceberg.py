"""Iceberg tables, read by the pyiceberg package without Iceberg's Spark connector."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from functools import partial
from importlib.util import find_spec
from typing import Any

import pyarrow as pa

from sparkdl.config.retraining import LakeConfig
from sparkdl.credentials import redact
from sparkdl.errors import ConfigError, DataError
from sparkdl.lake.sources.base import LakeFile
from sparkdl.lake.sources.snapshots import Scan, format_partition_value, split_by_size, stringify_options

__all__ = ["IcebergSnapshot"]

EPOCH = datetime(1970, 1, 1)
TIME_TRANSFORMS = ("hour", "day", "month", "year")


class IcebergSnapshot:
    """The schema and data files of one snapshot of an Iceberg table.

    The table is found at `lake.path`, or under the name `lake.table` in the catalog that `lake.options` define.

    With hidden partitioning such as `day(ts)`, `lake.partition` may name the partition field (`ts_day`) or its source
    column (`ts`). The column of that name then holds the start of each row's period.
    """

    def __init__(self, lake: LakeConfig, version: str | None) -> None:
        table = _load_table(lake)
        latest = table.current_snapshot()
        if latest is None:
            raise DataError(f"The Iceberg table {lake.path or lake.table} has no rows yet. Write data to it first.")
        self.version = version or str(latest.snapshot_id)
        # A scan of an explicit snapshot uses that snapshot's schema, and would miss a later rename.
        scan = table.scan(snapshot_id=None if int(self.version) == latest.snapshot_id else int(self.version))
        tasks, schema = _list_scan_files(scan, lake), scan.projection()
        specs = table.specs()
        fields = {id_: _find_partition_field(specs[id_], schema, lake) for id_ in {t.file.spec_id for t in tasks}}
        units = {None if field is None else field[1] for field in fields.values()}
        same_period = len(units) < 2 or (lake.type == "date" and units <= {"microsecond", "hour", "day"})
        self.schema = schema.as_arrow()
        is_column = lake.partition in self.schema.names
        # A query sees the table's own columns, so a month's files cannot stand for one value of a date column there.
        coarse_query = lake.sql is not None and is_column and bool(units & {"month", "year"})
        self.partitioned = None not in units and same_period and not coarse_query and (is_column or bool(tasks))
        derive = self.partitioned and (not is_column or (lake.sql is None and bool(units & {*TIME_TRANSFORMS})))
        self.files: list[tuple[str | None, LakeFile]] = []
        self._tasks: dict[LakeFile, tuple[Any, dict[str, Any]]] = {}
        for task in tasks:
            field, file = fields[task.file.spec_id], _extract_file_metadata(task)
            value = None if field is None else _decode_partition_value(task.file.partition[field[0]], field[1])
            self.files.append((format_partition_value(value, lake.type), file))
            self._tasks[file] = task, {lake.partition: value} if derive else {}
        if derive and not is_column:
            self.schema = self.schema.append(pa.field(lake.partition, pa.timestamp("us")))
        self._scan = partial(_scan_files, table.metadata, dict(table.io.properties), schema)

    def plan_scans(self, files: Sequence[LakeFile], slots: int) -> list[tuple[Scan, list[LakeFile]]]:
        groups = split_by_size(files, [file.bytes for file in files], slots)
        return [(partial(self._scan, [self._tasks[file] for file in group]), group) for group in groups]


def _load_table(lake: LakeConfig) -> Any:
    if not find_spec("pyiceberg"):
        raise ConfigError("Iceberg tables require pyiceberg: pip install 'sparkdl-train[iceberg]' on every node.")
    from pyiceberg.catalog import load_catalog
    from pyiceberg.table import StaticTable

    if lake.path is not None:
        return StaticTable.from_metadata(lake.path, stringify_options(lake))
    assert lake.table is not None
    return load_catalog(**stringify_options(lake)).load_table(lake.table)


def _list_scan_files(scan: Any, lake: LakeConfig) -> list[Any]:
    """List the scan's data files, rejecting equality deletes and formats other than Parquet."""
    fix = "Rewrite its data files, or install Iceberg's Spark connector and set lake.table without lake.format."
    try:
        tasks = list(scan.plan_files())
    except (ValueError, NotImplementedError) as e:
        raise DataError(f"pyiceberg cannot read {lake.path or lake.table}: {e}. {fix}") from e
    unsupported = {f"{task.file.file_format.name} files" for task in tasks} - {"PARQUET files"}
    unsupported |= {"equality deletes" for task in tasks for file in task.delete_files if file.equality_ids}
    if unsupported:
        raise DataError(
            f"{lake.path or lake.table} has {' and '.join(sorted(unsupported))}, which are unsupported. {fix}"
        )
    return tasks


def _find_partition_field(spec: Any, schema: Any, lake: LakeConfig) -> tuple[int, str] | None:
    """Find the configured partition column in an Iceberg partition spec.

    Return (field position, time unit), or None if the column is absent. The unit is "" for a non-time field.
    """
    for position, field in enumerate(spec.fields):
        transform, source = str(field.transform), schema.find_column_name(field.source_id)
        if transform in TIME_TRANSFORMS and lake.partition in (source, field.name):
            return position, transform
        if transform == "identity" and lake.partition == source:
            units = {"date": "day", "timestamp": "microsecond", "timestamptz": "microsecond"}
            return position, units.get(str(schema.find_type(field.source_id)), "")
    return None


def _decode_partition_value(value: Any, unit: str) -> Any:
    """Convert an Iceberg partition value to a Python value.

    Iceberg stores a time as a count of units, such as days, since 1970. Other values are returned unchanged.
    """
    if not unit or not isinstance(value, int):
        return value
    if unit in ("month", "year"):
        years, months = divmod(value, 12) if unit == "month" else (value, 0)
        return datetime(1970 + years, 1 + months, 1).date()
    start = EPOCH + timedelta(**{f"{unit}s": value})
    return start.date() if unit == "day" else start


def _extract_file_metadata(task: Any) -> LakeFile:
    deletes = " ".join(sorted(file.file_path for file in task.delete_files))
    rows = None if deletes else task.file.record_count  # a delete file may cover several data files
    return LakeFile(task.file.file_path, task.file.file_size_in_bytes, 0, deletes, rows)


def _scan_files(
    metadata: Any,
    properties: dict[str, str],
    schema: Any,
    tasks: Sequence[tuple[Any, Mapping[str, Any]]],
    columns: Sequence[str],
) -> Iterator[pa.RecordBatch]:
    """Read Iceberg data files one at a time and yield Arrow record batches.

    Each entry of `tasks` holds a file and the constant column values to set in all rows of that file.
    """
    from pyiceberg.expressions import AlwaysTrue
    from pyiceberg.io import load_file_io
    from pyiceberg.io.pyarrow import ArrowScan

    redact(properties, "options")  # registers the secrets, so that error messages mask them
    projection = schema.select(*(field.name for field in schema.fields if field.name in columns))
    scan = ArrowScan(metadata, load_file_io(properties, metadata.location), projection, AlwaysTrue())
    for task, constants in tasks:
        for batch in scan.to_record_batches([task]):
            arrays = dict(zip(batch.schema.names, batch.columns, strict=True))
            yield pa.record_batch(arrays | {name: pa.repeat(value, len(batch)) for name, value in constants.items()})
