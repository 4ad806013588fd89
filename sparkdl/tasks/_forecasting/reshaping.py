"""Turning wide tables and transactions into one row per series and step."""

from __future__ import annotations

from functools import partial

import numpy as np
import pyarrow as pa

from sparkdl._typing import Array
from sparkdl.data.io.arrow import is_text
from sparkdl.errors import DataError
from sparkdl.tasks._forecasting.frequency import DAY, WEEK, Frequency, Times, parse_frequency, read_times, write_times
from sparkdl.tasks._forecasting.panel import name_series, read_numbers
from sparkdl.tasks._forecasting.spec import SERIES, VALUE, TimeSeries
from sparkdl.tasks.groups import Frame, count_values, get_schema, map_groups

FIRST_MONDAY = 4 * DAY
MAX_FILLED_STEPS = 50_000_000  # in one chunk of series
NEVER = np.iinfo(np.int64).min
CELLS = pa.schema({"cell": pa.int64()})
PARTS = 64  # of a period
RECENT_PERIODS = 28  # that show how far the rows of a complete period reach
MIN_RECENT_PERIODS = 3
MIN_LONGER_PERIODS = 0.9  # the share of them that must reach further than an incomplete one
MAX_MISSING_DAYS = 0.05  # the share of the rows that a complete period of several days may lack
MAX_MISSING_HOURS = 0.25  # the same for a shorter period, since closing times vary


def reshape(data: Frame, spec: TimeSeries, time_format: str, mark: str | None = None) -> Frame:
    """Return the rows that `spec.long` describes.

    The column `mark` is kept. With `spec.aggregate`, it must be boolean, and true in rows that follow the others.
    """
    if spec.long == spec:
        return data
    source = get_schema(data)
    fields = {name: source.field(name).type for name in spec.columns if name not in spec.targets}
    if spec.aggregate is not None:
        fields |= {name: pa.float64() for name in spec.future if not is_text(fields[name])}
    fields |= {spec.long.targets[0]: pa.float64()} | ({SERIES: pa.string()} if len(spec.targets) > 1 else {})
    marks = [] if mark is None else [mark]
    schema = pa.schema(fields | {name: source.field(name).type for name in marks})
    apply = partial(map_groups, data, group=spec.keys, order=spec.time, columns=(*spec.columns, *marks))
    ends = (NEVER, NEVER)
    if spec.aggregate is not None:
        counted = count_values(apply(partial(_list_recent_cells, spec, time_format, mark), CELLS), "cell")
        cells, is_marked = np.divmod(counted["value"].to_numpy(), 2)
        counts = counted["count"].to_numpy()
        limit = MAX_MISSING_DAYS if count_days(spec) > 1 else MAX_MISSING_HOURS
        ends = (_find_end(cells[is_marked == 0], counts[is_marked == 0], limit), _find_end(cells, counts, limit))
    return apply(partial(_reshape_chunk, spec, time_format, mark, ends), schema)


def count_days(spec: TimeSeries) -> int:
    """Return the most days that an aggregated step spans, or for integer times its length."""
    unit, count = parse_frequency(str(spec.frequency))
    return {"microsecond": -(-count // DAY), "month": 31 * count, "weekday": count + 2 * (count // 5)}.get(unit, count)


def _reshape_chunk(
    spec: TimeSeries, time_format: str, mark: str | None, ends: tuple[int, int], rows: pa.Table, starts: Array
) -> pa.Table:
    if spec.aggregate is not None:
        rows = _aggregate(spec, time_format, mark, ends, rows, starts)
    if len(spec.targets) == 1:
        return rows
    shared = rows.drop_columns(list(spec.targets))
    values = ((name, pa.array(read_numbers(rows, name, spec.keys), from_pandas=True)) for name in spec.targets)
    return pa.concat_tables(
        shared.append_column(SERIES, pa.repeat(name, len(rows))).append_column(VALUE, column) for name, column in values
    )


def rewrite_times(data: Frame, spec: TimeSeries, time_format: str) -> Frame:
    """Rewrite a string time column in the format of the forecasts, so that the two can be joined."""
    schema = get_schema(data)
    if not is_text(schema.field(spec.time).type):
        return data
    rewrite = partial(_rewrite_chunk, spec, time_format)
    return map_groups(data, rewrite, schema, group=spec.keys, order=spec.time, columns=schema.names)


def _rewrite_chunk(spec: TimeSeries, time_format: str, rows: pa.Table, starts: Array) -> pa.Table:
    times = write_times(read_times(rows, spec, time_format), rows[spec.time].chunk(0), time_format)
    return rows.drop_columns(spec.time).append_column(spec.time, times)


def _locate_periods(spec: TimeSeries, time_format: str, rows: pa.Table) -> tuple[Array, Frequency, Times]:
    """Return the number of each row's period, the grid, and the time at which period 0 starts on its clock."""
    unit, count = parse_frequency(str(spec.frequency))
    grid = Frequency(unit, count, is_local=unit != "microsecond" or count >= DAY)
    times = read_times(rows, spec, time_format)
    if times.is_integer != (unit == "integer"):
        raise DataError(
            f"column {spec.time!r} has the type {rows[spec.time].type}, which does not suit the frequency "
            f"{spec.frequency!r}. Use integers with a plain number, and dates or timestamps with a unit."
        )
    first = np.array([FIRST_MONDAY if unit == "microsecond" and not count % WEEK else 0])
    return grid.count_units(grid.to_clock(times) - first) // count, grid, times._replace(values=first)


def _read_targets(spec: TimeSeries, rows: pa.Table) -> Array:
    return np.column_stack([read_numbers(rows, name, spec.keys) for name in spec.targets])


def _list_recent_cells(spec: TimeSeries, time_format: str, mark: str | None, rows: pa.Table, starts: Array) -> pa.Table:
    """Locate the rows with a target value in the most recent periods, as one integer ("cell") per row.

    Each period is divided into `PARTS` equal parts, and cell = (period * PARTS + part) * 2 + mark. The most recent
    periods are chosen separately for the marked and the unmarked rows.
    """
    periods, grid, origin = _locate_periods(spec, time_format, rows)
    start, end = (grid.shift(origin.values, periods + ahead, np.zeros(1, np.int64)) for ahead in (0, 1))
    elapsed = grid.to_clock(read_times(rows, spec, time_format)) - start
    if count_days(spec) > 1 and not origin.is_integer:
        elapsed -= elapsed % DAY
    length = grid.count * DAY if grid.unit == "weekday" else end - start  # a Friday does not last until Monday
    parts = (PARTS * (elapsed / length)).astype(np.int64).clip(0, PARTS - 1)
    is_marked = np.zeros(len(rows), bool) if mark is None else rows[mark].to_numpy()
    has_value = ~np.isnan(_read_targets(spec, rows)).all(axis=1)
    recent = [np.unique(periods[has_value & (is_marked == flag)])[-RECENT_PERIODS - 1 :] for flag in (False, True)]
    cells = (periods * PARTS + parts) * 2 + is_marked
    return pa.table([cells[has_value & np.isin(periods, np.concatenate(recent))]], schema=CELLS)


def _find_end(cells: Array, counts: Array, max_missing: float) -> int:
    """Return the last complete period, given the number of rows in each part of the recent ones."""
    if not len(cells):
        return NEVER
    last, reached = divmod(int(cells.max()), PARTS)
    periods, parts = np.divmod(cells, PARTS)
    recent = np.unique(periods)[-RECENT_PERIODS - 1 : -1]
    is_recent = np.isin(periods, recent)
    is_beyond = is_recent & (parts > reached + 1)  # months differ in length, which can move a day to the next part
    is_unusual = len(np.unique(periods[is_beyond])) >= max(MIN_LONGER_PERIODS * len(recent), MIN_RECENT_PERIODS)
    return last - 1 if is_unusual and counts[is_beyond].sum() > max_missing * counts[is_recent].sum() else last


def _aggregate(
    spec: TimeSeries, time_format: str, mark: str | None, ends: tuple[int, int], rows: pa.Table, starts: Array
) -> pa.Table:
    """Give each series a row for every period from its first on.

    `ends` are the last complete periods of the unmarked rows and of all rows. A sum is 0 in the empty periods up to the
    latter, and no target has a value after it.
    """
    periods, grid, origin = _locate_periods(spec, time_format, rows)
    owner = np.repeat(np.arange(len(starts) - 1), np.diff(starts))
    order = np.lexsort((periods, owner))
    rows = rows.take(order).combine_chunks()
    periods = periods[order]
    first = periods[starts[:-1]]
    lengths = np.maximum(periods[starts[1:] - 1], ends[1] if spec.aggregate == "sum" else NEVER) - first + 1
    if lengths.max() > MAX_FILLED_STEPS:
        at = int(starts[lengths.argmax()])
        raise DataError(
            f"A series must span at most {MAX_FILLED_STEPS:,} periods; series {name_series(rows, spec.keys, at)!r} "
            f"starts at {rows[spec.time][at].as_py()} and spans {lengths.max():,}. Correct the time, or use a lower "
            "frequency."
        )
    offsets = np.cumsum(lengths) - lengths - first
    cells = offsets[owner] + periods
    count = int(lengths.sum())
    filled = np.arange(count) - offsets.repeat(lengths)
    latest = np.searchsorted(cells, np.arange(count), "right") - 1  # the last row up to each period
    is_empty = cells[latest] != np.arange(count)
    columns = {name: rows[name].take(latest) for name in (*spec.keys, *spec.static)}
    clock = grid.shift(origin.values.repeat(count), filled, np.zeros(1, np.int64))
    columns[spec.time] = write_times(grid.from_clock(clock, origin), rows[spec.time].chunk(0), time_format)
    for name in (*spec.targets, *spec.future):
        if name in spec.future and is_text(rows[name].type):
            columns[name] = rows[name].take(pa.array(latest, mask=is_empty))
            continue
        values = read_numbers(rows, name, spec.keys)
        counts = np.bincount(cells, ~np.isnan(values), count)
        sums = np.bincount(cells, np.nan_to_num(values), count)
        is_sum = name in spec.targets and spec.aggregate == "sum"
        is_null = ((counts == 0) & ~(is_sum & is_empty)) | ((name in spec.targets) & (filled > ends[1]))
        columns[name] = pa.array(sums if is_sum else sums / counts.clip(1), mask=is_null)
    if mark is not None:
        columns[mark] = filled > ends[0] if spec.aggregate == "sum" else rows[mark].take(latest)
    # A series that starts in an incomplete period has no value yet.
    return pa.table(columns).filter((first != ends[1] + 1).repeat(lengths))
