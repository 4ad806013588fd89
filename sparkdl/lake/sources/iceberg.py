"""The partitions of an Iceberg table, for retraining."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Any

import pyarrow as pa

from sparkdl.config.retraining import LakeConfig
from sparkdl.lake.sources.snapshots import format_partition_value
from sparkdl.read.tables.iceberg import IcebergReader
from sparkdl.read.tables.scans import LakeFile, Scan, TableSource

EPOCH = datetime(1970, 1, 1)
TIME_TRANSFORMS = ("hour", "day", "month", "year")


class IcebergSnapshot:
    """The schema and data files of one snapshot of an Iceberg table.

    The table is found at `lake.path`, or under the name `lake.table` in the catalog that `lake.options` define.
    `source` is that table with the Spark session's settings.

    With hidden partitioning such as `day(ts)`, `lake.partition` may name the partition field (`ts_day`) or its source
    column (`ts`). The column of that name then holds the start of each row's period.
    """

    def __init__(self, lake: LakeConfig, version: str | None, *, source: TableSource | None = None) -> None:
        source = source or TableSource("iceberg", lake.path, lake.table, lake.options)
        self._reader = reader = IcebergReader(source, version)
        self.version = reader.version
        tasks = reader.tasks
        specs = reader.table.specs()
        spec_ids = {task.file.spec_id for task in tasks.values()}
        fields = {id_: _find_partition_field(specs[id_], reader.iceberg_schema, lake) for id_ in spec_ids}
        units = {None if field is None else field[1] for field in fields.values()}
        same_period = len(units) < 2 or (lake.type == "date" and units <= {"microsecond", "hour", "day"})
        self.schema = reader.schema
        is_column = lake.partition in self.schema.names
        # A query sees the table's own columns, so a month's files cannot stand for one value of a date column there.
        coarse_query = lake.sql is not None and is_column and bool(units & {"month", "year"})
        self.partitioned = None not in units and same_period and not coarse_query and (is_column or bool(tasks))
        derive = self.partitioned and (not is_column or (lake.sql is None and bool(units & {*TIME_TRANSFORMS})))
        self.files: list[tuple[str | None, LakeFile]] = []
        for file, task in tasks.items():
            field = fields[task.file.spec_id]
            value = None if field is None else _decode_partition_value(task.file.partition[field[0]], field[1])
            self.files.append((format_partition_value(value, lake.type), file))
            reader.constants[file] = {lake.partition: value} if derive else {}
        if derive and not is_column:
            self.schema = self.schema.append(pa.field(lake.partition, pa.timestamp("us")))

    def plan_scans(self, files: Sequence[LakeFile], slots: int) -> list[tuple[Scan, list[LakeFile]]]:
        return self._reader.plan_scans(files, slots)


def _find_partition_field(spec: Any, schema: Any, lake: LakeConfig) -> tuple[int, str] | None:
    """Find the configured partition column in an Iceberg partition spec.

    Return (field position, time unit), or None if the column is absent. The unit is "" for a non-time field.
    """
    for position, field in enumerate(spec.fields):
        transform = str(field.transform)
        source = schema.find_column_name(field.source_id)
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
