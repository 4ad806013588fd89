"""The column kind of event histories: lists of structs, such as a customer's orders.

A history is stored as a float32 matrix with one row per event, oldest first. Its columns are the ages in days, the
numbers, the differences from the row's own values, 24-bit hashes of the categories, and for each of those whether the
event is the latest with its value. NaN is a missing value.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import cache
from typing import Self

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.fields import COUNT
from sparkdl._base.inputs import split_histories
from sparkdl._base.typing import Array
from sparkdl.data.conventions.chats import CONTENT_KEYS, ROLE_KEYS
from sparkdl.data.event_join.plan import ISO_DATE
from sparkdl.data.io.arrow import get_logical_type, is_list, is_number, is_text
from sparkdl.data.io.normalize import decode_arrow_encodings, measure_lists
from sparkdl.data.io.quantities import count_time_units, is_time_span
from sparkdl.data.io.zones import to_naive_local_time
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.data.tabular.event_encoder import EventsFeatureEncoder
from sparkdl.data.tabular.kinds import base
from sparkdl.data.tabular.kinds.base import ColumnStats, Feature, Markers, TableColumn
from sparkdl.data.tabular.kinds.categories import Category
from sparkdl.data.tabular.kinds.numeric import Number
from sparkdl.data.tabular.kinds.times import DAY, NO_TIME, Time
from sparkdl.data.tabular.vocabulary import hash_categories
from sparkdl.data.text.values import Payloads, VariableLengthKind
from sparkdl.errors import ConfigError, InvalidValueError

CODE_BITS = 24  # of a hash, which float32 holds exactly
MAX_EPOCH_SECONDS = 1e11  # larger numbers count milliseconds, microseconds or nanoseconds
LARGEST = 1e30  # magnitude of a stored number, which leaves float32 room for scaling
TIME_TOLERANCE = 1e-5  # days, by which an age may be rounded
WRITTEN_OFFSET = r":\d\d(?:\.\d+)? ?(?P<hours>[+-]\d\d):?(?P<minutes>(?:\d\d)?)$"  # of an ISO 8601 time
MIN_EVENTS = 20  # fewer may all lack a field by chance

Reader = Callable[[str, pa.Array, Markers, InvalidRowCollector], Array]


@dataclass(frozen=True)
class Events(VariableLengthKind):
    """A history of events: a list of structs whose fields are numbers, Booleans, categories or times.

    Lists may be null or empty, and fields may be null. Events are sorted by `age`, or else by the first of `times`.
    With neither, the lists must be oldest first. Times without a zone count as UTC, and a date is past only when its
    day has ended in the zone of the row's time. Timestamps are dates if all the past ones of a history's field are
    midnights. If no field is listed, `fit` infers the fields and the matches.

    Args:
        time: The feature column with the time at which the row is predicted. Events that may be at or after that time
            are dropped with a warning. In an event's other time fields, later times become missing values. Defaults to
            `data.valid_time` if that column is a feature, and `fit` infers the fields and finds no `age`.
        length: Number of latest events to keep.
        numbers: The fields that hold numbers, Booleans or durations.
        categories: The fields that hold strings or integer codes.
        times: The fields that hold times, also as ISO 8601 strings or Unix times. Each becomes an age at `time`, or
            else at the latest event.
        age: A numeric field with the event's age in days, as `attach_events` adds it: the time from the first field of
            `times` to the row's time. If that field holds Unix times, the age is in their unit. Events with a negative
            age are dropped with a warning. In the other time fields, times after the row's time become missing values.
        matches: Pairs of an event field and a feature column with the same meaning, such as a past and the current
            merchant. The network gets whether the two categories are equal, or the difference of the two numbers.
    """

    time: str = ""
    length: int = field(default=256, metadata=COUNT)
    numbers: tuple[str, ...] = field(default=(), kw_only=True)
    categories: tuple[str, ...] = field(default=(), kw_only=True)
    times: tuple[str, ...] = field(default=(), kw_only=True)
    age: str = field(default="", kw_only=True)
    matches: tuple[tuple[str, str], ...] = field(default=(), kw_only=True)

    noun = "list of events"

    def __post_init__(self) -> None:
        super().__post_init__()
        for name in ("numbers", "categories", "times"):
            if not _are_names(given := getattr(self, name)):
                raise InvalidValueError(f"Events({name}={given!r}): {name} must be a list of field names.")
            object.__setattr__(self, name, tuple(given))
        known = (*self.numbers, *self.categories) if self.fields else None
        for pair in self.matches:
            if not _are_names(pair) or len(pair) != 2 or (known is not None and pair[0] not in known):
                raise InvalidValueError(
                    f"Events(matches={self.matches!r}): each match must be a pair [field, column], whose field is "
                    "among the numbers or the categories."
                )
        object.__setattr__(self, "matches", tuple(map(tuple, self.matches)))

    @property
    def list_length(self) -> None:
        return None

    @property
    def fields(self) -> tuple[str, ...]:
        """The names of all event fields that the model reads."""
        return (*self.age_fields, *self.numbers, *self.categories)

    @property
    def age_fields(self) -> tuple[str, ...]:
        """The names of the event fields that are converted to ages. Events are sorted by the first one."""
        return (self.age, *self.times) if self.age else self.times

    @property
    def stored_width(self) -> int:
        """The number of values that are stored per event."""
        return len(self.fields) + len(self.matches) + len(self.categories)

    @property
    def row_columns(self) -> tuple[str, ...]:
        """The names of the row's other columns that encoding its events needs: `time` and the matched columns."""
        return tuple(dict.fromkeys(name for name in (self.time, *(column for _, column in self.matches)) if name))

    def inherit(self, trained: Self) -> Self:
        return self if self.fields else replace(trained, time=self.time or trained.time)

    def infer_source(self, name: str, arrow_type: pa.DataType) -> base.ColumnSource:
        element = get_logical_type(arrow_type.value_type) if is_list(arrow_type) else None
        if element is None or not (pa.types.is_struct(element) or pa.types.is_null(element)):
            raise base.build_type_error(name, arrow_type, "lists of structs")
        if not self.fields:
            raise ConfigError(f"The events in column {name!r} need fields. List them in data.columns.")
        return "number"

    def _select_values(self, rows: pa.RecordBatch, name: str) -> pa.Array:
        names = [name, *self.row_columns]
        return pa.StructArray.from_arrays([decode_arrow_encodings(rows.column(each)) for each in names], names)

    def _serialize(self, name: str, values: pa.Array, missing: Markers, problems: InvalidRowCollector) -> Payloads:
        events, row = flatten_events(values.field(name))
        absent = [each for each in self.fields if each not in events]
        if absent and len(row) >= MIN_EVENTS:
            problems.truncated[f"the events in column {name!r} lack the field {absent[0]!r}"] += len(values)

        @cache
        def read(key: str, reader: Reader) -> Array:
            found = InvalidRowCollector(len(row))
            x = reader(f"{name}.{key}", events.get(key, pa.nulls(len(row))), missing, found)
            for (title, reason), problem in found.found.items():
                problems.add(title, reason, np.unique(row[found.bad]), problem.text)
            return x

        ages = [read(key, read_days) for key in self.times]
        now = read_days(self.time, values.field(self.time), missing, problems) if self.time else None
        if self.time and self.times and _mixes_zones(values.field(self.time), events.get(self.times[0])):
            notice = f"only one of {self.time!r} and the events in {name!r} has a time zone. The other is read as UTC."
            problems.truncated[notice] += len(values)
        if now is None and ages:
            now = np.full(len(values), np.nan)
            np.fmax.at(now, row, ages[0])
        ages = [] if now is None else [now[row] - days for days in ages]

        def hide_later(present: Array | float, offsets: Array, tolerance: float, first: int) -> None:
            # `present` is the age of the row's own time, on the scale of `ages`, and `offsets` are those of its zone.
            for key, age in zip(self.times[first:], ages[first:], strict=True):
                written = events.get(key, pa.nulls(len(row)))
                spans = _measure_spans(written, read(key, read_days), age > present + tolerance, row, offsets)
                age[~(age > present + np.maximum(spans, tolerance))] = np.nan

        if self.time:
            hide_later(0.0, _read_utc_offsets(values.field(self.time))[row], tolerance=0.0, first=0)
        is_late = np.isnan(ages[0]) if self.time and ages else np.zeros(len(row), bool)
        if self.age:
            elapsed = read(self.age, read_numbers)
            if len(ages) > 1:
                own = events.get(self.times[0], pa.nulls(len(row)))
                hide_later(ages[0] - _count_days(elapsed, own), _read_utc_offsets(own), TIME_TOLERANCE, first=1)
            ages.insert(0, elapsed)
            is_late |= elapsed < 0
        if is_late.any():
            notice = f"column {name!r} has events that are not known to precede the row's time. They are left out."
            problems.truncated[notice] += len(np.unique(row[is_late]))
        columns = [*ages, *(read(key, read_numbers) for key in self.numbers)]
        for key, other in self.matches:
            reader = read_codes if key in self.categories else read_numbers
            # The column reports its own invalid values.
            own = reader(other, values.field(other), missing, InvalidRowCollector(len(values)))
            columns.append(read(key, reader) - own[row])
        kept = np.flatnonzero(~is_late)
        kept = _sort_events(kept, row, ages[0]) if ages else kept
        lengths = np.bincount(row[kept], minlength=len(values))
        problems.count_truncated(name, lengths, self.length, "last", "its length in data.columns")
        kept = kept[lengths.cumsum().repeat(lengths) - np.arange(len(kept)) <= self.length]
        numbers = [column[kept].clip(-LARGEST, LARGEST) for column in columns]
        codes = [read(key, read_codes)[kept] for key in self.categories]
        x = np.stack([*numbers, *codes, *(_mark_latest(each, row[kept]) for each in codes)], axis=1, dtype=np.float32)
        x[np.isnan(x)] = np.nan  # equal rows need equal bytes
        cells = split_histories(x, np.minimum(lengths, self.length))
        return Payloads(cells, cells)

    def fit(self, column: TableColumn, stats: ColumnStats) -> Feature:
        return EventsFeatureEncoder.fit(column, stats)

    def restore(self, column: TableColumn, state: base.State) -> Feature:
        return EventsFeatureEncoder.restore(column, state)


def holds_events(arrow_type: pa.DataType) -> bool:
    """Return whether an Arrow type is a list of structs other than chat messages."""
    if not (is_list(arrow_type) and pa.types.is_struct(arrow_type.value_type)):
        return False
    names = {each.name for each in arrow_type.value_type if not is_number(each.type)}
    return names.isdisjoint(ROLE_KEYS) or names.isdisjoint(CONTENT_KEYS)


def flatten_events(lists: pa.Array) -> tuple[dict[str, pa.Array], Array]:
    """Return the fields (M,) of all events that are not null, by dotted name, and the row (M,) of each event."""
    events = lists.flatten()
    row: Array = np.repeat(np.arange(len(lists)), measure_lists(lists))
    if events.null_count:
        row = row[events.is_valid().to_numpy(zero_copy_only=False)]
        events = events.drop_null()
    return _flatten_fields(events), row


def _flatten_fields(structs: pa.Array) -> dict[str, pa.Array]:
    fields: dict[str, pa.Array] = {}
    for each, values in zip(structs.type, structs.flatten(), strict=True) if pa.types.is_struct(structs.type) else ():
        if pa.types.is_struct(each.type):
            fields |= {f"{each.name}.{name}": inner for name, inner in _flatten_fields(values).items()}
        else:
            fields[each.name] = decode_arrow_encodings(values)
    return fields


def read_numbers(name: str, values: pa.Array, missing: Markers, problems: InvalidRowCollector) -> Array:
    """Convert numbers, Booleans or durations to float64 (M,). Durations count days."""
    if is_time_span(values.type):
        values = pc.divide(count_time_units(values, "h"), 24.0)
    return base.read_floats(Number().resolve_column(name, values.type), values, missing, problems)


def read_codes(name: str, values: pa.Array, missing: Markers, problems: InvalidRowCollector) -> Array:
    """Hash an event field's categories to float64 codes (M,). An integer and its string, 7 and "7", hash alike."""
    kind = Category()
    column = kind.resolve_column(name, values.type)
    if column.source == "nothing":
        return np.full(len(values), np.nan)
    distinct, which = kind.read(column, values, missing, problems)
    codes: Array = np.append(hash_categories(distinct.cast(pa.string())) >> np.uint64(64 - CODE_BITS), np.nan)
    return np.asarray(codes.take(which))


def read_days(name: str, values: pa.Array, missing: Markers, problems: InvalidRowCollector) -> Array:
    """Convert times to float64 days (M,) since 1970, or NaN. Times without a zone count as UTC.

    Numbers are Unix times, whose unit from seconds to nanoseconds follows from their size.
    """
    if is_number(values.type) or pa.types.is_null(values.type):
        seconds = read_numbers(name, values, missing, problems)
        for _ in range(3):
            seconds = np.where(np.abs(seconds) > MAX_EPOCH_SECONDS, seconds / 1000, seconds)
        return seconds * 1e6 / DAY
    kind = Time(zone="UTC")
    times = kind.read(kind.resolve_column(name, values.type), values, missing, problems)
    return np.where(times == NO_TIME, np.nan, times / DAY)


def _read_utc_offsets(times: pa.Array) -> Array:
    """Return the days (M,) by which the local clock of each time is ahead of UTC, or 0 if the time has no zone."""
    if is_text(times.type):
        parts = pc.extract_regex(times.cast(pa.large_string()), WRITTEN_OFFSET)
        digits = (pc.utf8_lpad(pc.struct_field(parts, [i]), 1, "0") for i in (0, 1))
        hours, minutes = (np.asarray(each.cast(pa.float64()).fill_null(0)) for each in digits)
        return np.asarray((hours + np.copysign(minutes / 60, hours)) / 24)
    if not getattr(times.type, "tz", None):
        return np.zeros(len(times))
    offsets = pc.subtract(to_naive_local_time(times, times.type.tz), to_naive_local_time(times, "+00:00"))
    return np.asarray(offsets.cast(pa.int64()).fill_null(0)) / DAY


def _measure_spans(written: pa.Array, days: Array, is_past: Array, row: Array, row_offsets: Array) -> Array:
    """Return how long each time (M,) may last in days: until the day ends on the row's clock for a date, otherwise 0.

    `written` has the times as the user gave them, and `days` as numbers. A history holds dates if all its past times
    are midnights on one clock, because pandas and JSON write dates as timestamps.
    """
    offsets = _read_utc_offsets(written)
    is_date = np.zeros(len(row), bool)
    for clock in (days, days + offsets):
        is_date |= np.bincount(row, is_past & (np.abs(clock - clock.round()) > TIME_TOLERANCE))[row] == 0
    if is_text(written.type):
        is_date |= np.asarray(pc.match_substring_regex(written.cast(pa.large_string()), ISO_DATE).fill_null(False))
    # A day is shortened only by daylight saving time, since a row in UTC may be a converted local time.
    shifts = offsets - row_offsets
    return np.where(is_date, 1 - TIME_TOLERANCE + shifts * (shifts > -1 / 24 - TIME_TOLERANCE), 0.0)


def _count_days(ages: Array, times: pa.Array) -> Array:
    """Convert the events' ages to days. If `times` holds Unix times, the ages are given in the same unit as those."""
    if not is_number(times.type):
        return ages
    unread = InvalidRowCollector(len(times))
    return read_days("", pc.add(times.cast(pa.float64(), safe=False), ages), (), unread) - read_days(
        "", times, (), unread
    )


def _mixes_zones(*columns: pa.Array | None) -> bool:
    """Return whether some of the dates and timestamps have a time zone, and others have none."""
    types = [each.type for each in columns if each is not None and pa.types.is_temporal(each.type)]
    return len({getattr(each, "tz", None) is None for each in types}) > 1


def _sort_events(kept: Array, row: Array, ages: Array) -> Array:
    """Sort the event indices `kept` by row, then oldest first. Events without an age come first. The sort is stable."""
    row = row[kept]
    times = np.nan_to_num(-ages[kept], nan=-np.inf)
    is_sorted = ((times[1:] >= times[:-1]) | (row[1:] != row[:-1])).all()
    return kept if is_sorted else kept[np.lexsort((times, row))]


def _mark_latest(codes: Array, row: Array) -> Array:
    """Return a mask (M,) of the last event with each value in each history. Its sum counts the distinct values."""
    keys = row << CODE_BITS | np.nan_to_num(codes).astype(np.int64)
    is_latest: Array = np.zeros(len(row), bool)
    is_latest[::-1][np.unique(keys[::-1], return_index=True)[1]] = True
    return is_latest


def _are_names(value: object) -> bool:
    return isinstance(value, list | tuple) and all(isinstance(name, str) for name in value)
