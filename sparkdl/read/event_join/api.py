"""`attach_events`, which joins events to rows locally or on Spark, depending on the type of its input."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import pyarrow as pa

from sparkdl._base.versions import create_dataframe
from sparkdl.errors import ConfigError
from sparkdl.read.event_join.local import collect_histories
from sparkdl.read.event_join.plan import EventJoin
from sparkdl.read.io.arrow import to_spark_compatible_type
from sparkdl.read.io.in_memory import to_arrow_table
from sparkdl.read.source.frames import convert_frame, is_instance, is_spark_frame


def attach_events(
    rows: Any,
    events: Any,
    *,
    key: str | Sequence[str],
    time: str,
    latest: int = 100,
    delay: float | timedelta = 0.0,
    column: str = "events",
    event_key: str | Sequence[str] = (),
    event_time: str = "",
    fields: str | Sequence[str] | None = None,
    zone: str = "",
) -> Any:
    """Give each row the latest events of its key that happened strictly before its time.

    The new column holds a list of structs, oldest first. Each has the event's time as a timestamp, its `age` in days
    before the row's time, and its `fields`. If one of those is called "age", the age is called `age_`. Simultaneous
    events are ordered by their fields. A null or blank key and a null time match nothing, and give an empty list.

    Times are dates, timestamps or ISO 8601 strings. A row's date stands for the start of the day. An event with only a
    date is visible once that day has ended. A timestamp at midnight counts as a date, unless the key's earlier events
    on a full hour are often at other hours. If both times are numbers, the age and the delay are in their unit.

    Args:
        rows: Spark DataFrame, pandas DataFrame, or frame that exports an Arrow stream.
        events: Table of events, in one of these forms. A Spark DataFrame needs rows on Spark.
        key: Column or columns that identify the entity. The number 7 matches 7.0, "7" and "007". On Spark, strings
            follow their collation.
        time: Column with the time at which the row is predicted.
        latest: Maximum number of events per row.
        delay: How long an event takes to arrive, in days or as a `timedelta`. A row sees only the events before its
            time minus the delay, so that training has no event that scoring would lack.
        column: Name of the new column.
        event_key: Key columns of `events`. Defaults to `key`.
        event_time: Time column of `events`. Defaults to `time`.
        fields: Columns of `events` to include. Defaults to all except the key, lists and maps. A struct gives its
            members, such as "payload.amount". Leave out any that is filled in later, such as a final status.
        zone: Time zone of the dates and times that have none. Defaults to that of the other time column, which on Spark
            is the session's. If that column holds strings with UTC offsets, local clocks are compared, and all offsets
            are dropped. Otherwise the default is UTC. If a field keeps its zone, the attached times have one too.

    Returns:
        The rows with the new column. A pandas DataFrame keeps its order and index, and the column is backed by Arrow.
        Other local frames become an Arrow table in the same order. A Spark DataFrame is lazy, and its order changes.

    Raises:
        ValueError: If an option is out of range.
        ConfigError: If an argument is not a table, only `events` is on Spark, or a local result exceeds the memory.
        DataError: If a column is missing, `column` exists, the keys or times cannot be compared, none of 10 or more
            keys has an event, or a time cannot be parsed. Spark reports the last when it computes the rows.

    Example:
        >>> import pandas as pd
        >>> rows = pd.DataFrame({"user": [1], "day": ["2024-03-10"]})
        >>> orders = pd.DataFrame({"user": [1, 1], "day": ["2024-03-08", "2024-03-10"], "price": [20, 35]})
        >>> history = attach_events(rows, orders, key="user", time="day")["events"][0]
        >>> [(event["age"], event["price"]) for event in history]
        [(2.0, 20)]
    """
    join = EventJoin(
        key=key,
        time=time,
        latest=latest,
        delay=delay,
        column=column,
        event_key=event_key,
        event_time=event_time,
        fields=fields,
        zone=zone,
    )
    rows, events = convert_frame(rows), convert_frame(events)
    for name, data in (("rows", rows), ("events", events)):
        if not (is_spark_frame(data) or isinstance(data, pa.Table) or is_instance(data, "pandas", "DataFrame")):
            raise ConfigError(
                f"{name} must be a Spark DataFrame, a pandas DataFrame or an Arrow table; got {type(data).__name__}. "
                "Read a file first, as with spark.read.parquet or pandas.read_parquet."
            )
    if is_spark_frame(rows):
        from sparkdl.read.spark.event_join import join_on_spark  # the local join needs no PySpark

        if not is_spark_frame(events):
            table = to_arrow_table(events)
            plain = pa.schema((field.name, to_spark_compatible_type(field.type)) for field in table.schema)
            events = create_dataframe(rows.sparkSession, table.cast(plain, safe=False))
        return join_on_spark(join, rows, events, checks_keys=True)
    if is_spark_frame(events):
        raise ConfigError("Events on Spark need rows on Spark. Convert the rows with spark.createDataFrame.")
    is_arrow = isinstance(rows, pa.Table)
    join.require_new_column(rows.column_names if is_arrow else rows.columns)
    histories = collect_histories(join, rows, events)
    if is_arrow:
        return rows.append_column(column, histories)
    from sparkdl.read.event_join.pandas_column import HistoryArray

    result = rows.copy()
    result[column] = HistoryArray(histories)
    return result
