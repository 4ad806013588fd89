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
from sparkdl.tasks.groups import Frame, collect, get_schema, map_groups

FIRST_MONDAY = 4 * DAY
MAX_FILLED_STEPS = 50_000_000  # in one chunk of series
NEVER = np.iinfo(np.int64).min
ENDS = pa.schema({"earlier": pa.int64(), "all": pa.int64()})


def reshape(data: Frame, spec: TimeSeries, time_format: str, mark: str | None = None) -> Frame:
    """Return the rows that `spec.long` describes. The boolean column `mark` is true in rows that follow the others."""
    if spec.long == spec:
        return data
    source = get_schema(data)
    fields = {name: source.field(name).type for name in spec.columns if name not in spec.targets}
    if spec.aggregate is not None:
        fields |= {name: pa.float64() for name in spec.future if not is_text(fields[name])}
    fields |= {spec.long.targets[0]: pa.float64()} | ({SERIES: pa.string()} if len(spec.targets) > 1 else {})
    marks = [] if mark is None else [mark]
    schema = pa.schema(fields | dict.fromkeys(marks, pa.bool_()))
    apply = partial(map_groups, data, group=spec.keys, order=spec.time, columns=(*spec.columns, *marks))
    ends = (NEVER, NEVER)
    if spec.aggregate == "sum":  # a series without recent transactions still lasts until the table ends
        table = collect(apply(partial(_find_last_periods, spec, time_format, mark), ENDS))
        ends = (max([NEVER, *table["earlier"].to_pylist()]), max([NEVER, *table["all"].to_pylist()]))
    return apply(partial(_reshape_chunk, spec, time_format, mark, ends), schema)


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


def _find_last_periods(spec: TimeSeries, time_format: str, mark: str | None, rows: pa.Table, starts: Array) -> pa.Table:
    periods = np.where(
        np.isnan(_read_targets(spec, rows)).all(axis=1), NEVER, _locate_periods(spec, time_format, rows)[0]
    )
    earlier = periods if mark is None else periods[~rows[mark].to_numpy()]
    return pa.table([[earlier.max(initial=NEVER)], [periods.max()]], schema=ENDS)


def _aggregate(
    spec: TimeSeries, time_format: str, mark: str | None, ends: tuple[int, int], rows: pa.Table, starts: Array
) -> pa.Table:
    """Give each series a row for every period from its first on. A sum is 0 in the empty ones up to the table's end."""
    periods, grid, origin = _locate_periods(spec, time_format, rows)
    owner = np.repeat(np.arange(len(starts) - 1), np.diff(starts))
    order = np.lexsort((periods, owner))
    rows = rows.take(order).combine_chunks()
    periods = periods[order]
    first = periods[starts[:-1]]
    lengths = np.maximum(periods[starts[1:] - 1], ends[1]) - first + 1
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
        is_zero = is_sum & is_empty & (filled <= ends[1])
        columns[name] = pa.array(sums if is_sum else sums / counts.clip(1), mask=(counts == 0) & ~is_zero)
    if mark is not None:
        columns[mark] = filled > ends[0] if spec.aggregate == "sum" else rows[mark].take(latest)
    return pa.table(columns)
