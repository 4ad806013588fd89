"""The column kind of dates and timestamps."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import partial
from typing import Any, Self, cast

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.inputs import Input
from sparkdl._base.typing import Array
from sparkdl.columns.kinds import base
from sparkdl.columns.kinds.base import ColumnSource, ColumnStats, Feature, Kind, Markers, TableColumn
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.data.stats.quantiles import compute_bin_edges, hide_rare_numbers
from sparkdl.errors import DataError, InvalidValueError
from sparkdl.read.io.arrow import is_number, is_text
from sparkdl.read.io.normalize import (
    parse_floats,
    parse_times,
    record_unparsable_rows,
    standardize_strings,
    trim_and_mask_missing,
)
from sparkdl.read.io.periods import find_period_starts
from sparkdl.read.io.values import ISO, SERIAL, TIME_FORMATS, is_time_format
from sparkdl.read.io.zones import attach_zone, normalize_zone, to_naive_local_time

TIME_PARTS = ("minute", "hour", "weekday", "monthday", "yearday", "month")
NO_TIME = np.iinfo(np.int64).min  # a missing time
TREND_BOUND = 3**0.5  # ranks within this bound have variance 1
LATER_OFFSET = 8.0  # by which the caller of an ONNX model moves the trend of a later row, beyond all ranks
DEFAULT_PARTS = (("hour", "weekday", "yearday"), ("weekday", "yearday"))  # of timestamps and of dates
MINUTE = 60_000_000  # microseconds
DAY = 1440 * MINUTE
YEAR = 365.25 * DAY
SERIAL_EPOCH = 25_569  # 1 January 1970 in a spreadsheet
MAX_SERIAL = 3_000_000  # days, which reach beyond the year 9999
PLACEHOLDERS = 129 * YEAR  # times from 2099 on, such as 9999-12-31, stand for "never"
MAX_BLUR = 91 * DAY
SEASON_BLUR = 21 * DAY  # if each season occurs twice
ROUNDS = {"minute": 60.0, "hour": 24.0, "weekday": 7.0, "monthday": 31.0, "yearday": 365.25, "month": 12.0}
LOCAL_TIME = re.compile(r"(19|20)\d\d-\d\d-\d\d([T ]\d\d:\d\d:\d\d(\.\d{1,6})?)?", re.ASCII)


@dataclass(frozen=True)
class Time(Kind):
    """A date or timestamp. Each cyclical part is encoded as (sin, cos), so that hour 23 is close to hour 0.

    Args:
        parts: Any of "minute", "hour", "weekday", "monthday", "yearday" and "month".
        zone: Time zone to convert to, in any form that Spark accepts. Defaults to the zone of the training data, and is
            saved with the model. Naive timestamps are used as they are.
        trend: Add the time's rank among the training rows, so that years differ. Times outside the training period get
            the rank of its nearest end. The "tabular" model can also get an indicator for times after that period. By
            default, the rank is added unless `parts` is customized.
        format: How strings write the times, besides ISO 8601: "day-first", "month-first", "year-first", or a Java
            pattern such as "dd/MM/yyyy". A final "*", as in "iso*", ignores any text after the time. "serial" reads
            the day numbers of a spreadsheet. It is detected for a column without a declared kind.
        period: The frequency of pandas periods, such as "M". A period is read as its start, and so is its ordinal,
            which is the integer that Spark reads from Parquet. It is detected for a column of periods.
    """

    parts: tuple[str, ...] = ("hour", "weekday", "yearday")
    zone: str = ""
    trend: bool | None = field(default=None, kw_only=True)
    format: str = field(default="", kw_only=True)
    period: str = field(default="", kw_only=True)

    stored_dtype = "i8"
    statistic = "sample"
    noun = "time"

    def __post_init__(self) -> None:
        super().__post_init__()
        object.__setattr__(self, "parts", tuple(self.parts))
        unknown = [part for part in self.parts if part not in TIME_PARTS]
        if unknown or not self.parts:
            raise InvalidValueError(f"Time(parts={self.parts!r}): parts must be among {', '.join(TIME_PARTS)}.")
        object.__setattr__(self, "zone", self.zone and normalize_zone(self.zone))
        if self.format not in ("", SERIAL) and not is_time_format(self.format):
            raise InvalidValueError(
                f"Time(format={self.format!r}): format must be one of {', '.join(TIME_FORMATS)}, {SERIAL}, or a Java "
                'pattern with a year, a month and a day, such as "dd/MM/yyyy".'
            )

    def resolve_column(self, name: str, arrow_type: pa.DataType) -> TableColumn:
        if pa.types.is_floating(arrow_type) and self.format != SERIAL:  # pandas types an empty column as float64
            return TableColumn(name, self, "nothing")
        column = super().resolve_column(name, arrow_type)
        zone = arrow_type.tz if pa.types.is_timestamp(arrow_type) else None
        return replace(column, kind=replace(self, zone=self.zone or zone)) if zone else column

    def infer_source(self, name: str, arrow_type: pa.DataType) -> ColumnSource:
        is_ordinal = bool(self.period) and pa.types.is_integer(arrow_type)
        is_ordinal |= self.format == SERIAL and is_number(arrow_type)
        if pa.types.is_timestamp(arrow_type) or pa.types.is_date(arrow_type) or is_text(arrow_type) or is_ordinal:
            return "date" if pa.types.is_date(arrow_type) else "time"
        raise DataError(
            f"column {name!r} has type {arrow_type}, not a time. Convert it to dates, timestamps or ISO 8601 strings, "
            'for example with Spark\'s to_timestamp or pandas.to_datetime. A time of day has the kind "number".'
        )

    def align_source(self, trained: ColumnSource, new: TableColumn, phrase: str, has_digits: bool) -> ColumnSource:
        lost = [part for part in ("hour", "minute") if part in self.parts]
        if lost and (trained, new.source) == ("time", "date"):
            raise DataError(
                f"column {new.name!r} holds dates, but {phrase} timestamps, and the model uses their "
                f"{' and '.join(lost)}. Pass the column as timestamps."
            )
        return new.source

    def choose_role(self, trained: ColumnSource | None) -> base.Role:
        if self.format:
            return "verbatim"
        return "time" if self.zone or trained is None else "clock"

    def with_format(self, value_format: str) -> Self:
        return replace(self, format=value_format) if is_time_format(value_format) and not self.format else self

    def inherit(self, trained: Self) -> Self:
        return replace(self, zone=self.zone or trained.zone, period=trained.period).with_format(trained.format)

    def read(self, column: TableColumn, values: pa.Array, missing: Markers, problems: InvalidRowCollector) -> Array:
        """Convert the values to microseconds since 1970 in local time."""
        if self.format == SERIAL and (is_text(values.type) or is_number(values.type)):
            texts = trim_and_mask_missing(values.cast(pa.string()), (*missing, "nan"))
            days = parse_floats(texts).to_numpy(zero_copy_only=False) - SERIAL_EPOCH
            is_serial = np.abs(days) < MAX_SERIAL
            times = replace(self, format=ISO).read(column, pc.if_else(is_serial, None, texts), missing, problems)
            return np.where(is_serial, np.rint(np.where(is_serial, days, 0) * DAY).astype(np.int64), times)
        if is_text(values.type):
            texts = trim_and_mask_missing(values, (*missing, "NaT"))
            texts = standardize_strings(column.name, texts, self.format, problems)
            times = parse_times(texts, self.zone)
            reason = "not an ISO 8601 time" if self.format in ("", ISO) else f"not a {self.format} or ISO 8601 time"
            values = record_unparsable_rows(column.name, reason, texts, times, problems)
        elif pa.types.is_integer(values.type):
            values = find_period_starts(values, self.period)
        elif pa.types.is_timestamp(values.type) and values.type.tz is not None:
            values = to_naive_local_time(values, self.zone or values.type.tz)
        values = values.cast(pa.timestamp("us"), safe=False).cast(pa.int64()).fill_null(NO_TIME)
        return np.asarray(values.to_numpy(zero_copy_only=False))

    def find_missing(self, stored: Array) -> Array:
        return np.asarray(stored == NO_TIME)

    def fit(self, column: TableColumn, stats: ColumnStats) -> Feature:
        return TimeFeatureEncoder.fit(column, stats.sample, stats.has_fixed_encodings, stats.min_stored_rows)

    def restore(self, column: TableColumn, state: base.State) -> Feature:
        knots = tuple(map(float, state.get("knots", ())))
        is_daily = state.get("is_daily", _are_midnights(knots))
        end = state.get("marks_after")
        return TimeFeatureEncoder(column, knots=knots, is_daily=is_daily, marks_later=end is not None, end=end or 0.0)


@dataclass(frozen=True, eq=False)
class TimeFeatureEncoder(Feature):
    """Encodes a timestamp's hour, weekday and other calendar cycles as (sin, cos) pairs, or zeros if it is missing.

    Attributes:
        knots: Quantiles of the training times, in microseconds. If there are any, the time's rank is appended.
        is_daily: Whether the sampled training times were all midnights, so that dates lose nothing. It is stored only
            if the knots suggest otherwise.
        appends_time: Whether the microseconds themselves come last, for target statistics. It is not stored.
        marks_later: Whether an input before the trend is 1 for times after `end`. The network learns to predict
            such rows without knowing their day, from training rows that `blur_dates` has changed.
        end: The last sampled training time that is no placeholder. It is stored only with `marks_later`.
    """

    knots: tuple[float, ...] = field(default=(), kw_only=True)
    is_daily: bool = field(default=False, kw_only=True)
    appends_time: bool = field(default=False, kw_only=True)
    marks_later: bool = field(default=False, kw_only=True)
    end: float = field(default=0.0, kw_only=True)

    @classmethod
    def fit(
        cls, column: TableColumn, times: Array, has_fixed_encodings: bool = False, min_rows: int = 1
    ) -> TimeFeatureEncoder:
        """Fit a time column's encoder to a sample (N,) of training timestamps.

        The sample's quantiles define an optional trend feature: a time's rank within the training period. If
        `has_fixed_encodings` is true, the trend feature is off by default. No quantile is the time of fewer than
        `min_rows` rows.
        """
        kind = cast(Time, column.kind)
        trend = kind.parts in DEFAULT_PARTS and not has_fixed_encodings if kind.trend is None else kind.trend
        real = times[times < PLACEHOLDERS]
        varies = len(real) >= min_rows and times.min() < times.max()
        is_daily = _are_midnights(times)
        unit = DAY if is_daily else 1
        stored = np.append(np.rint(hide_rare_numbers(real, min_rows) / unit) * unit, times[times >= PLACEHOLDERS])
        knots = compute_bin_edges(stored, base.COARSE_BINS).tolist() if trend and varies else ()
        end = float(real.max()) if len(real) else 0.0
        return cls(column, knots=tuple(knots), is_daily=is_daily, end=end)

    @property
    def observed_column(self) -> TableColumn:
        return replace(self.column, source="date") if self.is_daily else self.column

    @property
    def trend_values_at_quantiles(self) -> Array:
        """The values of the time trend feature at the quantiles of the training timestamps.

        The trend feature tells the network how early or late a timestamp is in the training period. It is interpolated
        between these evenly spaced values.
        """
        return np.linspace(-TREND_BOUND, TREND_BOUND, len(self.knots))

    def estimate_times(self, values: Array) -> Array:
        """Return the microseconds (N,) of encoded times (N, width), or NaN for a missing time or a placeholder."""
        values = values.astype(np.float64)  # beside events, they are objects
        times = np.interp(values[:, -1], self.trend_values_at_quantiles, self.knots)
        return np.where(values.any(axis=1) & (times < PLACEHOLDERS), times, np.nan)

    @property
    def input_spec(self) -> Input:
        width = 2 * len(cast(Time, self.column.kind).parts) + self.marks_later + bool(self.knots) + self.appends_time
        return Input(self.column.name, (width,))

    def encode(self, stored: Array) -> Array:
        null = stored == NO_TIME
        times = np.where(null, 0, stored).astype("datetime64[us]")
        turns = [_compute_cycle_position(times, part) / ROUNDS[part] for part in cast(Time, self.column.kind).parts]
        angles = 2 * np.pi * np.stack(turns, axis=1)
        x = np.stack([np.sin(angles), np.cos(angles)], axis=2).reshape(len(stored), -1)
        if self.knots:
            marks = [stored > self.end] if self.marks_later else []
            x = np.column_stack([x, *marks, np.interp(stored, self.knots, self.trend_values_at_quantiles)])
        x = np.where(null[:, None], 0.0, x)
        return np.column_stack([x, stored]) if self.appends_time else x

    def blur_dates(self, values: Array, shifts: Array) -> Array:
        """Move encoded times (N, width) by `shifts` (N,) in [-1, 1] times half the training period, or MAX_BLUR.

        The hour, the weekday and roughly the season remain, but the values no longer tell a day. This needs a trend.
        If marked times span two years, the trend instead hides the year, and the season moves little. If they span
        under eight months, they lack the season of later rows, so the season becomes random.
        """
        values = values.astype(np.float64) if values.dtype.hasobject else values
        half = np.ptp(np.quantile(self.knots, [0.25, 0.75]))
        offsets = season_offsets = shifts * min(MAX_BLUR, half)
        independent = 2 * (1024 * shifts % 1) - 1
        if self.marks_later and half >= YEAR:
            offsets = shifts * YEAR
            season_offsets = independent * SEASON_BLUR
        elif self.marks_later and half < YEAR / 3:
            season_offsets = independent * YEAR / 2
        ranks = self.trend_values_at_quantiles
        blurred = values.copy()
        blurred[:, -1] = np.interp(np.interp(values[:, -1], ranks, self.knots) + offsets, self.knots, ranks)
        if self.marks_later:
            blurred[:, -2] = 1
        for i, part in enumerate(cast(Time, self.column.kind).parts):
            if part in ("yearday", "month"):
                turned = (values[:, 2 * i + 1] + 1j * values[:, 2 * i]) * np.exp(2j * np.pi * season_offsets / YEAR)
                blurred[:, 2 * i] = turned.imag
                blurred[:, 2 * i + 1] = turned.real
        return np.where(values.any(axis=1, keepdims=True), blurred, values)  # a missing time stays missing

    def describe(self) -> str:
        return f"time, by {', '.join(cast(Time, self.column.kind).parts)}{' and trend' if self.knots else ''}"

    def export_fitted_state(self) -> dict[str, Any]:
        state: dict[str, Any] = {"knots": list(self.knots)} if self.knots else {}
        if self.column.source == "time" and self.is_daily != _are_midnights(self.knots):
            state["is_daily"] = self.is_daily
        if self.marks_later:
            state["marks_after"] = self.end
        return state

    def _decode(self, values: Array) -> pa.Array:
        """Estimate times from encoded values (N, width): the trend, moved to the nearest encoded hour.

        The times are null without a trend, which alone tells the date.
        """
        dtype = pa.date32() if self.column.source == "date" else pa.timestamp("us")
        if not self.knots:
            return pa.nulls(len(values), dtype)
        times = np.interp(values[:, -1], self.trend_values_at_quantiles, self.knots)
        parts = cast(Time, self.column.kind).parts
        if dtype == pa.date32():
            return pa.array(np.rint(times / DAY).astype(np.int32)).cast(dtype)
        if "hour" in parts:
            at = 2 * parts.index("hour")
            turn = np.arctan2(values[:, at], values[:, at + 1]) / (2 * np.pi)
            times = (np.rint(times / DAY - turn) + turn) * DAY
        local = pa.array(np.rint(times).astype(np.int64)).cast(dtype)
        zone = cast(Time, self.column.kind).zone
        return attach_zone(local, zone) if zone else local

    def build_value_encoder(self, fallback: base.ValueEncoder, missing: Markers) -> base.ValueEncoder:
        return partial(self._encode_value, fallback, missing)

    def _encode_value(self, fallback: base.ValueEncoder, missing: Markers, value: Any) -> Sequence[float]:
        is_iso = isinstance(value, str) and LOCAL_TIME.fullmatch(value) and value not in missing
        is_iso = is_iso and cast(Time, self.column.kind).format in ("", *TIME_FORMATS)  # a pattern may swap the fields
        if is_iso or (type(value) is datetime and value.tzinfo is None):
            return list(self.encode(np.array([value], "datetime64[us]").view(np.int64))[0])
        return fallback(value)

    def describe_onnx_input(self) -> dict[str, Any]:
        kind = cast(Time, self.column.kind)
        times = np.array(self.knots)
        values = self.trend_values_at_quantiles
        if self.marks_later:  # the trend carries the mark, so callers encode all times in one way
            times = np.union1d(times, [self.end, self.end + 1])
            values = np.interp(times, self.knots, values) + LATER_OFFSET * (times > self.end)
        trend = {"microseconds": times.tolist(), "values": values.tolist()}
        cycles = {"parts": list(kind.parts), "periods": [ROUNDS[p] for p in kind.parts], "zone": kind.zone or None}
        return {"trend": trend, **cycles} if self.knots else cycles

    def emit_onnx(self, graph: base.OnnxColumn) -> Any:
        (width,) = self.input_spec.shape
        x = graph.add_input((width - self.marks_later,))
        if not self.marks_later:
            return x
        # Only a moved trend exceeds the bound. The products insert the mark, and move that trend back.
        is_moved = graph.cast_mask(graph.emit("Greater", x, LATER_OFFSET / 2))
        spread = np.delete(np.eye(width), -2, axis=0)
        marks = np.zeros_like(spread)
        marks[-1, -2:] = 1, -LATER_OFFSET
        return graph.matmul(graph.concatenate(x, is_moved), np.vstack([spread, marks]))


def _are_midnights(times: Array | Sequence[float]) -> bool:
    """Return whether there are times, in microseconds, and all of them are midnights."""
    return len(times) > 0 and not np.mod(times, DAY).any()


def _compute_cycle_position(times: Array, cycle_name: str) -> Array:
    """Return each timestamp's position within a calendar cycle, such as hours since midnight for "hour"."""
    day = times.astype("datetime64[D]")
    minutes = (times - day).astype(np.int64) / MINUTE
    if cycle_name == "minute":
        return np.asarray(minutes % 60)
    if cycle_name == "hour":
        return np.asarray(minutes / 60)
    days = day.astype(np.int64)
    if cycle_name == "weekday":  # 1 January 1970 was a Thursday
        return np.asarray((days + 3) % 7 + minutes / 1440)
    start = day.astype("datetime64[Y]" if cycle_name == "yearday" else "datetime64[M]")
    elapsed = (day - start.astype("datetime64[D]")).astype(np.int64)
    if cycle_name == "month":
        return np.asarray(start.astype(np.int64) % 12 + elapsed / 31)
    return np.asarray(elapsed + minutes / 1440)
