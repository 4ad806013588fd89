"""Turning wide tables and transactions into one row per series and step."""

from __future__ import annotations

import math
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array
from sparkdl.apps.forecasting.frequency import DAY, WEEK, Frequency, Times, parse_frequency, read_times, write_times
from sparkdl.apps.forecasting.panel import name_series, read_numbers
from sparkdl.apps.forecasting.spec import SERIES, VALUE, TimeSeries
from sparkdl.errors import DataError
from sparkdl.read.io.arrow import is_text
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


class Bounds(NamedTuple):
    """The first and the last period that a table covers completely, and the last that its unmarked rows cover."""

    first: int = NEVER
    last: int = NEVER
    last_unmarked: int = NEVER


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
    bounds = Bounds()
    if spec.aggregate is not None:
        cells = apply(partial(_list_outer_cells, spec, time_format, mark), CELLS)
        bounds = _find_bounds(spec, count_values(cells, "cell"))
    return apply(partial(_reshape_chunk, spec, time_format, mark, bounds), schema)


def count_days(spec: TimeSeries) -> int:
    """Return the most days that an aggregated step spans, or for integer times its length."""
    grid = Frequency(*parse_frequency(str(spec.frequency)))
    return math.ceil(grid.count_days(1)) or grid.count


def _reshape_chunk(
    spec: TimeSeries, time_format: str, mark: str | None, bounds: Bounds, rows: pa.Table, starts: Array
) -> pa.Table:
    if spec.aggregate is not None:
        rows = _aggregate(spec, time_format, mark, bounds, rows, starts)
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


def _list_outer_cells(spec: TimeSeries, time_format: str, mark: str | None, rows: pa.Table, starts: Array) -> pa.Table:
    """Locate the rows with a target value in the earliest and the latest periods, as one integer ("cell") per row.

    Each period is divided into `PARTS` equal parts, and cell = (period * PARTS + part) * 2 + mark. The latest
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
    earliest = np.unique(periods[has_value])[: RECENT_PERIODS + 1]
    cells = (periods * PARTS + parts) * 2 + is_marked
    return pa.table([cells[has_value & np.isin(periods, np.concatenate([earliest, *recent]))]], schema=CELLS)


def _find_bounds(spec: TimeSeries, counted: pa.Table) -> Bounds:
    """Find the complete periods from the number of rows in each cell."""
    cells, is_marked = np.divmod(counted["value"].to_numpy(), 2)
    counts = counted["count"].to_numpy()
    limit = MAX_MISSING_DAYS if count_days(spec) > 1 else MAX_MISSING_HOURS
    first = NEVER
    if spec.aggregate == "sum" and len(cells):
        first = ~_find_end(~cells, counts, limit)  # ~ reverses the order of the periods and of their parts
    unmarked = is_marked == 0
    return Bounds(first, _find_end(cells, counts, limit), _find_end(cells[unmarked], counts[unmarked], limit))


def _list_lost_periods(spec: TimeSeries, grid: Frequency, origin: Times) -> Array:
    """Return the periods that overlap `spec.lost_days`."""
    periods = [np.empty(0, np.int64)]
    for midnight in np.array(spec.lost_days, "datetime64[us]").astype(np.int64):
        day = replace(grid, is_local=True).from_clock(midnight + np.array([0, DAY]), origin)
        clock = grid.to_clock(day) - [0, 1]
        first, last = grid.count_units(clock - origin.values) // grid.count
        periods.append(np.arange(first, last + 1))
    return np.concatenate(periods)


def _find_end(cells: Array, counts: Array, max_missing: float) -> int:
    """Return the last complete period, given the number of rows in each part of the recent ones.

    The last period is incomplete if `MIN_LONGER_PERIODS` of the earlier ones have later rows than it has, and these are
    over the share `max_missing` of their rows.
    """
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
    spec: TimeSeries, time_format: str, mark: str | None, bounds: Bounds, rows: pa.Table, starts: Array
) -> pa.Table:
    """Give each series a row for every period from its first on.

    A sum is 0 in the empty periods up to `bounds.last`. No target has a value outside `bounds` or in a lost period.
    """
    periods, grid, origin = _locate_periods(spec, time_format, rows)
    owner = np.repeat(np.arange(len(starts) - 1), np.diff(starts))
    order = np.lexsort((periods, owner))
    rows = rows.take(order).combine_chunks()
    periods = periods[order]
    first = periods[starts[:-1]]
    lengths = np.maximum(periods[starts[1:] - 1], bounds.last if spec.aggregate == "sum" else NEVER) - first + 1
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
    is_lost = np.isin(filled, _list_lost_periods(spec, grid, origin))
    is_unknown = is_lost | (filled < bounds.first) | (filled > bounds.last)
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
        is_null = ((counts == 0) & ~(is_sum & is_empty)) | ((name in spec.targets) & is_unknown)
        columns[name] = pa.array(sums if is_sum else sums / counts.clip(1), mask=is_null)
    if mark is not None:
        columns[mark] = filled > bounds.last_unmarked if spec.aggregate == "sum" else rows[mark].take(latest)
    # A series whose rows all lie in an incomplete or lost period has no value yet.
    is_kept = np.logical_or.reduceat(~is_unknown, offsets + first) | (first > bounds.last + 1)
    return pa.table(columns).filter(is_kept.repeat(lengths))
