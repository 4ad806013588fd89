"""Restore the time zone that Spark removes from timestamps when it calls a pandas UDF."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from datetime import timedelta

import pyarrow as pa
import pyarrow.compute as pc

from sparkdl.columns.encoder import TableEncoder
from sparkdl.columns.kinds.times import Time
from sparkdl.data import DataInfo
from sparkdl.errors import DataError
from sparkdl.read.io.zones import normalize_zone, to_naive_local_time

# By which the clocks of any time zone go back.
CLOCK_CHANGES = tuple(timedelta(minutes=minutes) for minutes in (-120, -60, -30, 30, 60, 120))


def find_task_time_zone(default: str = "") -> str | None:
    """Return the session time zone of the running Spark task, or None outside a task."""
    module = sys.modules.get("pyspark.taskcontext")
    if module is None or (task := module.TaskContext.get()) is None:
        return None
    # Spark only sends the setting if it was set explicitly. Its default is the system's zone.
    system_zone = os.environ.get("TZ", "").lstrip(":") or "/etc/localtime"
    if os.path.isabs(system_zone):
        system_zone = os.path.realpath(system_zone).partition("zoneinfo/")[2]
    return str(task.getLocalProperty("spark.sql.session.timeZone") or default or system_zone or "UTC")


def list_columns_with_time_zone(info: DataInfo) -> dict[str, str]:
    """Map each timestamp feature that the model converts to a fixed time zone to that zone."""
    kinds = info.preprocess.column_kinds if isinstance(info.preprocess, TableEncoder) else {}
    return {name: kind.zone for name, kind in kinds.items() if isinstance(kind, Time) and kind.zone}


def restore_session_time_zone(batch: pa.RecordBatch, zones: Mapping[str, str], zone: str) -> pa.RecordBatch:
    """Convert naive timestamps, which are local times in the session's time zone `zone`, to UTC.

    `zones` maps columns to the time zone in which the model reads them. Only those with another zone are converted.

    Raises:
        DataError: If a time occurs twice in `zone`, as at the end of daylight saving time.
    """
    for i, field in enumerate(batch.schema):
        is_naive = pa.types.is_timestamp(field.type) and field.type.tz is None
        if is_naive and field.name in zones and zones[field.name] != normalize_zone(zone):
            local = batch.column(i).cast(pa.timestamp("us"), safe=False)
            instants = local.cast(pa.timestamp("us", "UTC"))
            for _ in range(2):  # the first estimate can be on the wrong side of a change of the UTC offset
                instants = pc.add(instants, pc.subtract(local, to_naive_local_time(instants, zone)))
            for change in CLOCK_CHANGES:
                repeated = local.filter(pc.equal(to_naive_local_time(pc.add(instants, change), zone), local))
                if len(repeated):
                    raise DataError(
                        f"column {field.name!r} has the time {repeated[0]}, which occurs twice in {zone}, and Spark "
                        "passes it to this function without its offset. Run SET TIME ZONE "
                        f"'{zones[field.name]}' first, or call `transform`."
                    )
            batch = batch.set_column(i, field.name, instants)
    return batch
