"""Many series on their time grid, from which windows are cut."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.limits import MAX_INTEGER
from sparkdl._base.logs import inform
from sparkdl._base.typing import Array
from sparkdl.apps.forecasting.frequency import (
    BUSINESS_END,
    BUSINESS_START,
    DAY,
    MAX_BUSINESS_SHIFT,
    Frequency,
    find_business_bounds,
    find_days_of_month,
    read_times,
    write_times,
)
from sparkdl.apps.forecasting.spec import TimeSeries
from sparkdl.columns.events.fields import Field
from sparkdl.columns.vocabulary import FIRST, Vocabulary
from sparkdl.data import Category
from sparkdl.errors import DataError
from sparkdl.read.io.normalize import normalize_string_array

log = logging.getLogger(__name__)

MAX_STANDARD_DEVIATIONS = 10.0
MIN_COARSE_ROWS = 12  # evenly spaced rows that show that a series has a lower frequency, rather than gaps
MAX_COARSE_RATIO = 1.15  # of the longest to the shortest distance between them, since months differ in length
MAX_STRAYS = 2  # rows at each end of a series
MIN_CORE_ROWS = 6  # between those
STRAY_SPANS = 5  # a stray time is further from the core of its series than this many times the core's span


def name_series(rows: pa.Table, keys: Sequence[str], row: int) -> Any:
    """Return the id of a row's series: a value, a tuple of values, or 1 for the only series."""
    values = tuple(rows[key][row].as_py() for key in keys) or (1,)
    return values if len(values) > 1 else values[0]


def read_numbers(rows: pa.Table, name: str, keys: Sequence[str]) -> Array:
    """Convert a column to float64, with NaN for nulls. Raise DataError for other types and for infinite values."""
    try:
        values = np.asarray(rows[name].cast(pa.float64(), safe=False).to_numpy())
    except (pa.ArrowInvalid, pa.ArrowNotImplementedError) as e:
        raise DataError(f"column {name!r} must hold numbers: {e}. Convert it, with nulls for missing values.") from None
    if len(infinite := np.flatnonzero(np.isinf(values))):
        raise DataError(
            f"column {name!r} must be finite; series {name_series(rows, keys, infinite[0])!r} has "
            f"{values[infinite[0]]}. Replace it with a null."
        )
    return values


def read_amounts(categories: pa.ChunkedArray, number_format: Any) -> Array:
    """Return the number in each category, such as 12 in "12 kg", or NaN."""
    return Field("x", Category(amounts=number_format), is_ambiguous=True).read_numbers(categories.combine_chunks())


class Panel:
    """Whole series, in which each row has a position: its number of steps after the first row of its series.

    An origin is the position of a window's first forecast step.

    Args:
        rows: The rows, sorted by series.
        starts: The offsets (series + 1,) at which the series start.
        spec: The names of the columns, with one target.
        frequency: The grid.
        time_format: How the time column is written.

    Attributes:
        owner: The index of each row's series.
        position: The position of each row.
        clock: What the grid's clock shows at each row's time.
        values: The target of each row, or NaN.
        ends: For each series, the position after its last value, or 0 if it has none.

    Raises:
        DataError: If a series has two rows for one time, a time off the grid, or a lower frequency than the inferred.
    """

    def __init__(self, rows: pa.Table, starts: Array, spec: TimeSeries, frequency: Frequency, time_format: str) -> None:
        self.spec = spec
        self._time_format = time_format
        self.frequency = frequency
        self.owner = np.repeat(np.arange(len(starts) - 1), np.diff(starts))
        times = read_times(rows, spec, time_format)
        if times.is_integer != (frequency.unit == "integer"):
            raise DataError(
                f"column {spec.time!r} has the type {rows[spec.time].type}, which does not suit the frequency "
                f"{str(frequency)!r}. Use integers with a plain number, and dates or timestamps with a unit."
            )
        order = np.lexsort((times.values, self.owner))  # strings with UTC offsets do not sort by time
        self.rows = rows.take(order).combine_chunks()
        self._times = times._replace(values=times.values[order])
        self._starts = starts[:-1]
        self.clock = frequency.to_clock(self._times)
        self._day = np.zeros(len(self._starts), np.int64)
        if frequency.unit == "month":
            self._day = self._choose_days_of_month()
        self.position = self.locate(self.owner, self.clock)
        self._check_grid()
        self.values = read_numbers(self.rows, spec.targets[0], spec.keys)
        self.ends = np.maximum.reduceat(np.where(np.isnan(self.values), 0, self.position + 1), self._starts)
        # Keys increase over all rows, so one binary search finds any step of any series without storing the gaps.
        self._lengths = self.position[starts[1:] - 1] + 1
        if self._lengths.sum(dtype=np.float64) >= MAX_INTEGER:
            raise DataError(f"The series together must span fewer than 2^63 steps; {self.describe_longest_gap()[1]}")
        self._offsets = np.cumsum(self._lengths) - self._lengths
        self._keys = self._offsets[self.owner] + self.position

    def _choose_days_of_month(self) -> Array:
        """Return the `day` of `Frequency.shift` for each series: a fixed one, or else a first or last business day."""
        day, is_last = find_days_of_month(self.clock)
        at_ends = np.logical_and.reduceat(is_last, self._starts)
        days = np.where(at_ends, 30, np.maximum.reduceat(day, self._starts))
        is_fixed = np.logical_and.reduceat(is_last | (day == days[self.owner]), self._starts)
        is_fixed &= not self.frequency.is_business
        for marker, fits in zip((BUSINESS_START, BUSINESS_END), find_business_bounds(self.clock), strict=True):
            days = np.where(np.logical_and.reduceat(fits, self._starts) & ~is_fixed, marker, days)
        return days

    def locate(self, series: Array, clock: Array) -> Array:
        """Return the positions of the steps that contain these readings of the grid's clock."""
        first = self.frequency.count_units(self.clock[self._starts])
        return np.asarray((self.frequency.count_units(clock) - first[series]) // self.frequency.count)

    def to_clock(self, series: Array, positions: Array) -> Array:
        """Return what the grid's clock shows at these positions."""
        return self.frequency.shift(self.clock[self._starts][series], positions, self._day[series])

    def _check_grid(self) -> None:
        is_repeated = (np.diff(self._times.values) == 0) & (np.diff(self.owner) == 0)
        if is_repeated.any():
            name, time = self._describe_row(int(is_repeated.argmax()))
            raise DataError(
                f"A series must have one row per time; series {name} has several for {time}. Aggregate or drop them. "
                "If the cause is daylight saving time, use timestamps with a time zone. Ids that differ only in "
                "surrounding spaces are one series."
            )
        expected = self.to_clock(self.owner, self.position)
        is_off = expected != self.clock
        if (is_business := np.isin(self._day, (BUSINESS_START, BUSINESS_END))[self.owner]).any():  # holidays move them
            is_repeated_month = (np.diff(self.position, prepend=-1) == 0) & (np.diff(self.owner, prepend=-1) == 0)
            is_far = np.abs(expected - self.clock) > MAX_BUSINESS_SHIFT * DAY
            is_off = np.where(is_business, is_repeated_month | is_far, is_off)
        if is_off.any():
            raise self.build_spacing_error(int(is_off.argmax()))
        if self.spec.frequency is None:
            self._reject_lower_frequencies()

    def _reject_lower_frequencies(self) -> None:
        distances = np.diff(self.position, prepend=0).astype(np.float64)
        distances[self._starts] = np.nan
        shortest = np.fmin.reduceat(distances, self._starts)
        is_even = np.fmax.reduceat(distances, self._starts) <= MAX_COARSE_RATIO * shortest
        is_coarse = is_even & (shortest > 1) & (np.bincount(self.owner) >= MIN_COARSE_ROWS)
        if is_coarse.any():
            series = int(is_coarse.argmax())
            raise DataError(
                f"All series must have the frequency {str(self.frequency)!r}; series {self.name(series)!r} has "
                f"a row only every {shortest[series]:.0f} steps. Train another model for it, or set the frequency to "
                "treat the other steps as gaps."
            )

    def build_spacing_error(self, row: int) -> DataError:
        """Build the error for a row that does not follow its predecessor regularly."""
        name, time = self._describe_row(row)
        return DataError(
            f"The times of a series must be regularly spaced; series {name} has {time}, which does not fit the "
            f"frequency {str(self.frequency)!r}. Aggregate the rows to regular times, or set the frequency."
        )

    def drop_strays(self, steps: int) -> Panel:
        """Drop outliers in time: the few rows that lie very far, and over `steps` steps, from the rest of a series."""
        counts = np.bincount(self.owner)
        trimmed = np.where(counts >= MIN_CORE_ROWS + 2 * MAX_STRAYS, MAX_STRAYS, 0)
        first = self.position[self._starts + trimmed][self.owner]
        last = self.position[self._starts + counts - 1 - trimmed][self.owner]
        distances = np.maximum(first - self.position, self.position - last)
        is_stray = (distances > steps) & (distances // STRAY_SPANS > last - first)
        if not is_stray.any():
            return self
        name, time = self._describe_row(int(is_stray.argmax()))
        inform(log, "skipping %d rows far from the rest of their series, such as %s in %s", is_stray.sum(), time, name)
        starts = np.searchsorted(self.owner[~is_stray], np.arange(len(counts) + 1))
        return Panel(self.rows.filter(~is_stray), starts, self.spec, self.frequency, self._time_format)

    def describe_longest_gap(self) -> tuple[int, str]:
        """Return the most steps between consecutive rows of a series, and a message that says where they are."""
        distances = np.diff(self.position, prepend=0)
        row = int(distances.argmax())
        name, time = self._describe_row(row)
        return int(distances[row]), (
            f"series {name} has a gap of {distances[row]:,} steps between {self._describe_row(row - 1)[1]} and {time}. "
            "Correct or drop the row if one of these times is wrong."
        )

    def _describe_row(self, row: int) -> tuple[str, str]:
        return repr(self.name(self.owner[row])), str(self.rows[self.spec.time][row].as_py())

    def get_times(self, series: Array, positions: Array) -> pa.Array:
        """Return the times at these positions, in the type of the time column."""
        times = self.frequency.from_clock(self.to_clock(series, positions), self._times)
        return write_times(times, self.rows[self.spec.time].chunk(0), self._time_format)

    def to_local_clock(self, series: Array, positions: Array) -> Array:
        """Return the local time at these positions, also if the grid does not follow it."""
        clock = self.to_clock(series, positions)
        if self.frequency.is_local:
            return clock
        return replace(self.frequency, is_local=True).to_clock(self._times._replace(values=clock))

    def name(self, series: int) -> Any:
        """Return the id of a series. See `name_series`."""
        return name_series(self.rows, self.spec.keys, self._starts[series])

    def list_names(self) -> list[str]:
        """Return the ids of all series as text."""
        columns = [column.to_pylist() for column in self.take_keys(np.arange(len(self._starts))).values()]
        return [", ".join(map(str, values)) for values in zip(*columns, strict=True)] or [""]

    def take_keys(self, series: Array) -> dict[str, pa.ChunkedArray]:
        """Return the columns that identify these series."""
        return {name: self.rows[name].take(self._starts[series]) for name in self.spec.keys}

    def find_rows(self, series: Array, positions: Array) -> Array:
        """Return the row at each position (N, T) of N series, or -1 if there is none."""
        keys = self._offsets[series, None] + positions
        has_gaps = self._keys[-1] >= len(self._keys)
        rows = (np.searchsorted(self._keys, keys) if has_gaps else keys).clip(0, len(self._keys) - 1)
        is_inside = (positions >= 0) & (positions < self._lengths[series, None])
        return np.where(is_inside & (self._keys[rows] == keys), rows, -1)

    def measure_naive_errors(self, origins: Array, season: int) -> Array:
        """Compute each series' mean absolute seasonal difference before its origin, the denominator of MASE.

        A series without two values a season apart uses consecutive values. The result is 0 if there are none either.
        """
        result = np.zeros(len(origins))
        for lag in (1, season):
            earlier = self.find_rows(self.owner, self.position[:, None] - lag)[:, 0]
            changes = np.abs(self.values - take(self.values, earlier))
            is_used = ~np.isnan(changes) & (self.position < origins[self.owner])
            counts = np.bincount(self.owner[is_used], minlength=len(origins))
            sums = np.bincount(self.owner[is_used], changes[is_used], len(origins))
            result = np.where(counts > 0, sums / counts.clip(1), result)
        return result

    def encode(self, names: Sequence[str], encodings: Mapping[str, Any]) -> Array:
        """Encode covariates as an array (rows, channels) of standardized numbers and indicators. Nulls become NaN."""
        parts = [np.empty((len(self.rows), 0))]
        for name in names:
            encoding = encodings[name]
            if "values" in encoding:
                known = pc.utf8_ltrim(pa.array(encoding["values"], pa.string()), " ")
                keys = pc.utf8_ltrim(self.rows[name].cast(pa.string()), " ")
                index = pc.index_in(keys, known).fill_null(-1).to_numpy()
                is_null = self.rows[name].is_null().to_numpy()
                if len(known) and (is_unseen := (index < 0) & ~is_null).any():
                    vocabulary = Vocabulary(known)
                    unseen = normalize_string_array(keys.filter(is_unseen).combine_chunks())
                    index = index.copy()
                    index[is_unseen] = vocabulary.encode(vocabulary.hash_known_spellings(unseen)) - FIRST
                parts.append(np.where(is_null[:, None], np.nan, index[:, None] == np.arange(len(known))))
            if "mean" in encoding:
                amounts = encoding.get("amounts")
                x = read_amounts(self.rows[name], amounts) if amounts else read_numbers(self.rows, name, self.spec.keys)
                scores = (x - encoding["mean"]) / encoding["std"]
                parts.append(scores.clip(-MAX_STANDARD_DEVIATIONS, MAX_STANDARD_DEVIATIONS)[:, None])
        return np.concatenate(parts, axis=1, dtype=np.float32)

    def find_latest_values(self, values: Array, series: Array, origins: Array) -> Array:
        """Return the last values (N, channels) before the origins that are not NaN, or 0."""
        latest = np.maximum.accumulate(np.where(np.isnan(values), -1, np.arange(len(values))[:, None]), axis=0)
        last_keys = self._offsets[series] + np.minimum(origins, self._lengths[series]) - 1
        rows = latest[np.searchsorted(self._keys, last_keys, "right") - 1]
        return np.where(rows >= self._starts[series, None], np.take_along_axis(values, rows, axis=0), 0)


def take(values: Array, rows: Array) -> Array:
    """Return the values of the result of `Panel.find_rows`, with NaN where there is no row."""
    taken = values[rows]
    taken[rows < 0] = np.nan
    return np.asarray(taken)
