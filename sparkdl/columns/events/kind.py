"""The column kind of event histories: lists of structs, such as a customer's orders.

A history is stored as a float32 matrix with one row per event, oldest first. Its columns are the ages in days, the
numbers, the differences from the row's own values, 24-bit hashes of the categories, and for each of those whether the
event is the latest with its value. NaN is a missing value.
"""

from __future__ import annotations

import difflib
import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import cache
from typing import Any, Self

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.fields import COUNT
from sparkdl._base.inputs import split_histories
from sparkdl._base.text import format_names
from sparkdl._base.typing import Array
from sparkdl.columns.conventions.chats import CONTENT_KEYS, ROLE_KEYS, has_known_role
from sparkdl.columns.events.encoder import EventsFeatureEncoder
from sparkdl.columns.events.fields import CODE_BITS, Field, flatten_events, match_fields, place_in_zone
from sparkdl.columns.kinds import base
from sparkdl.columns.kinds.base import ColumnStats, Feature, Markers, TableColumn
from sparkdl.columns.kinds.categories import Category
from sparkdl.columns.kinds.numeric import Number
from sparkdl.columns.kinds.times import Time
from sparkdl.columns.text.values import Payloads, VariableLengthKind
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.errors import ConfigError, DataError, InvalidValueError
from sparkdl.read.event_join.plan import ISO_DATE
from sparkdl.read.io.arrow import get_logical_type, is_list, is_number, is_text
from sparkdl.read.io.normalize import decode_arrow_encodings
from sparkdl.read.io.zones import normalize_zone

MIN_CHECKED_EVENTS = 100
MIN_CHECKED_ROWS = 10
LARGEST = 1e30  # magnitude of a stored number, which leaves float32 room for scaling
TIME_TOLERANCE = 1e-5  # days, by which an age may be rounded
SAMPLED_MESSAGES = 100
MAX_VALUE_WORDS = 2  # as in "12.50 EUR"; longer contents are the messages of named speakers
MIN_VALUE_REPEATS = 5  # from which longer contents are categories
FIELD_KINDS: dict[str, type[base.Kind]] = {"number": Number, "category": Category, "time": Time}

Reader = Callable[[Field, pa.Array, InvalidRowCollector], Array]


@dataclass(frozen=True)
class Events(VariableLengthKind):
    """A history of events: a list of structs whose fields are numbers, Booleans, categories or times.

    Lists may be null or empty, and fields may be null. Events are sorted by `age`, or else by the first of `times`.
    With neither, the lists must be oldest first. A date is past only when its day has ended in the zone of the row's
    time. Timestamps are dates if all the past ones of a history's field are midnights.

    If no field is listed, `fit` infers the fields, their kinds and the matches. It reads a field as it would read a
    column with those values. The names of fields ignore letter case.

    Args:
        time: The feature column with the time at which the row is predicted. Events that may be at or after that time
            are dropped with a warning. In an event's other time fields, later times become missing values. Defaults to
            `data.valid_time` if that column is a feature, and `fit` infers the fields and finds no `age`.
        length: Number of latest events to keep.
        numbers: The fields that hold numbers, Booleans or durations.
        categories: The fields that hold strings or integer codes. A field may also be among the numbers.
        times: The fields that hold times, also as ISO 8601 strings or Unix times. Each becomes an age at `time`, or
            else at the latest event.
        age: A numeric field with the event's age in days, as `attach_events` adds it: the time from the first field of
            `times` to the row's time. If that field holds Unix times, the age is in their unit. Events with a negative
            age are dropped with a warning. In the other time fields, times after the row's time become missing values.
        matches: Pairs of an event field and a feature column with the same meaning, such as a past and the current
            merchant. The network gets whether the two categories are equal, or the difference of the two numbers.
        kinds: How fields are parsed, as in `data.columns`: for example {"weight": {"kind": "number", "unit": "kg"}}.
            The kinds are "number", "category" and "time". An entry also applies to the column `time` of that name.
        lenient: The fields in which a few unparsable values are missing. See `DataSpec.lenient`.
        caseless: The fields whose categories ignore letter case.
        zone: With `time`, the time zone of the times that have none. If it is omitted, a fit or a fine-tuning run
            sets the zone of that column, or else that of the events. Without any, it is UTC.
    """

    time: str = ""
    length: int = field(default=256, metadata=COUNT)
    numbers: tuple[str, ...] = field(default=(), kw_only=True)
    categories: tuple[str, ...] = field(default=(), kw_only=True)
    times: tuple[str, ...] = field(default=(), kw_only=True)
    age: str = field(default="", kw_only=True)
    matches: tuple[tuple[str, str], ...] = field(default=(), kw_only=True)
    kinds: Mapping[str, Any] = field(default_factory=dict, kw_only=True, hash=False)
    lenient: tuple[str, ...] = field(default=(), kw_only=True)
    caseless: tuple[str, ...] = field(default=(), kw_only=True)
    zone: str = field(default="", kw_only=True)

    noun = "list of events"

    def __post_init__(self) -> None:
        super().__post_init__()
        for name in ("numbers", "categories", "times", "lenient", "caseless"):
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
        object.__setattr__(self, "zone", self.zone and normalize_zone(self.zone))
        kinds = {key: {"kind": each} if isinstance(each, str) else each for key, each in dict(self.kinds).items()}
        for key, given in kinds.items():
            if not isinstance(given, Mapping) or given.get("kind") not in self._list_kind_names(key):
                names = ", ".join(self._list_kind_names(key))
                raise InvalidValueError(f"Events(kinds=...): the kind of {key!r} must be among {names}; got {given!r}.")
        object.__setattr__(self, "kinds", json.loads(json.dumps(kinds)))  # as a stored model has them
        for key in kinds:
            self.get_field(key)  # checks the arguments

    def _list_kind_names(self, key: str) -> list[str]:
        groups = {"time": self.times, "category": self.categories, "number": (*self.numbers, self.age)}
        return [name for name, keys in groups.items() if key in keys] or [*FIELD_KINDS]

    def get_field(self, key: str, missing: Markers = (), prefix: str = "") -> Field:
        """Return the parser of a field. `prefix` precedes its name in messages.

        :meta private:
        """
        options = dict(self.kinds.get(key, {}))
        kind = FIELD_KINDS[options.pop("kind", self._list_kind_names(key)[0])](**options)
        is_ambiguous = key in self.numbers and key in self.categories
        return Field(prefix + key, kind, missing, is_ambiguous, key in self.lenient, key in self.caseless)

    @property
    def list_length(self) -> None:
        return None

    @property
    def is_unstructured(self) -> bool:
        return False

    @property
    def fields(self) -> tuple[str, ...]:
        return (*self.age_fields, *self.numbers, *self.categories)

    @property
    def lenient_fields(self) -> Mapping[str, base.Kind]:
        return {key: self.get_field(key).kind for key in self.lenient if key in self.fields}

    @property
    def age_fields(self) -> tuple[str, ...]:
        """The names of the event fields that are converted to ages. Events are sorted by the first one."""
        return (self.age, *self.times) if self.age else self.times

    @property
    def stored_width(self) -> int:
        return len(self.fields) + len(self.matches) + len(self.categories)

    @property
    def row_columns(self) -> tuple[str, ...]:
        return tuple(dict.fromkeys(name for name in (self.time, *(column for _, column in self.matches)) if name))

    def inherit(self, trained: Self) -> Self:
        kind = self if self.fields else replace(trained, time=self.time or trained.time)
        return replace(kind, zone=self.zone or trained.zone)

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
        given, row = flatten_events(values.field(name))
        events = match_fields(given, self.fields)
        absent = [key for key in self.fields if key not in events] if len(row) else []
        if events and (len(row) < MIN_CHECKED_EVENTS or len(values) <= MIN_CHECKED_ROWS):
            # A few dicts may all omit an optional field, so only one that seems renamed is refused.
            absent = [key for key in absent if difflib.get_close_matches(key, given.keys() - events.keys())]
        if absent:
            raise DataError(
                f"The events in column {name!r} must have the field {absent[0]!r}; got "
                f"{format_names(given) or 'none'}. Add it, with null for a missing value."
            )
        events = dict.fromkeys(self.fields, pa.nulls(len(row))) | events

        @cache
        def read(key: str, reader: Reader) -> Array:
            found = InvalidRowCollector(len(row))
            x = reader(self.get_field(key, missing, f"{name}."), events[key], found)
            for (title, reason), problem in found.found.items():
                problems.add(title, reason, np.unique(row[found.bad]), problem.text)
            return x

        zone, now = self.zone, None
        if self.time:
            written = values.field(self.time)
            now, offsets = place_in_zone(self.get_field(self.time, missing).read_days(written, problems), written, zone)
        times = [place_in_zone(read(key, Field.read_days), events[key], zone) for key in self.times]
        ages = [days for days, _ in times]
        if now is None and ages:
            now = np.full(len(values), np.nan)
            np.fmax.at(now, row, ages[0])
        ages = [] if now is None else [now[row] - days for days in ages]

        def hide_later(present: Array | float, offsets: Array, tolerance: float, first: int) -> None:
            # `present` is the age of the row's own time, on the scale of `ages`, and `offsets` are those of its zone.
            for key, age, placed in zip(self.times[first:], ages[first:], times[first:], strict=True):
                spans = _measure_spans(events[key], *placed, age > present + tolerance, row, offsets)
                age[~(age > present + np.maximum(spans, tolerance))] = np.nan

        if self.time:
            hide_later(0.0, offsets[row], tolerance=0.0, first=0)
        is_late = np.isnan(ages[0]) if self.time and ages else np.zeros(len(row), bool)
        if self.age:
            elapsed = read(self.age, Field.read_numbers)
            if len(ages) > 1:
                hide_later(ages[0] - _count_days(elapsed, events[self.times[0]]), times[0][1], TIME_TOLERANCE, first=1)
            ages.insert(0, elapsed)
            is_late |= elapsed < 0
        if is_late.any():
            notice = f"column {name!r} has events that are not known to precede the row's time. They are left out."
            problems.truncated[notice] += len(np.unique(row[is_late]))
        columns = [*ages, *(read(key, Field.read_numbers) for key in self.numbers)]
        for key, other in self.matches:
            parser = self.get_field(key, missing)
            reader = Field.read_codes if isinstance(parser.kind, Category) else Field.read_numbers
            # The column reports its own invalid values.
            columns.append(read(key, reader) - reader(parser, values.field(other))[row])
        kept = np.flatnonzero(~is_late)
        kept = _sort_events(kept, row, ages[0]) if ages else kept
        lengths = np.bincount(row[kept], minlength=len(values))
        problems.count_truncated(name, lengths, self.length, "last", "its length in data.columns")
        kept = kept[lengths.cumsum().repeat(lengths) - np.arange(len(kept)) <= self.length]
        numbers = [column[kept].clip(-LARGEST, LARGEST) for column in columns]
        codes = [read(key, Field.read_codes)[kept] for key in self.categories]
        x = np.stack([*numbers, *codes, *(_mark_latest(each, row[kept]) for each in codes)], axis=1, dtype=np.float32)
        x[np.isnan(x)] = np.nan  # equal rows need equal bytes
        cells = split_histories(x, np.minimum(lengths, self.length))
        return Payloads(cells, cells)

    def fit(self, column: TableColumn, stats: ColumnStats) -> Feature:
        return EventsFeatureEncoder.fit(column, stats)

    def restore(self, column: TableColumn, state: base.State) -> Feature:
        return EventsFeatureEncoder.restore(column, state)


def holds_events(arrow_type: pa.DataType, sample: pa.ChunkedArray | None = None) -> bool:
    """Return whether a column holds lists of structs other than chat messages.

    Events may have the field names of messages, as transfers have "from" and "value". Only a `sample` can tell.
    """
    if not (is_list(arrow_type) and pa.types.is_struct(arrow_type.value_type)):
        return False
    names = {each.name for each in arrow_type.value_type if not is_number(each.type)}
    if names.isdisjoint(ROLE_KEYS) or names.isdisjoint(CONTENT_KEYS):
        return True
    items = [] if sample is None else pc.list_flatten(sample).drop_null()[:SAMPLED_MESSAGES].to_pylist()
    if 2 * sum(map(has_known_role, items)) >= len(items):
        return False
    texts = [str(item[min(names.intersection(CONTENT_KEYS))]) for item in items]
    is_short = np.median([len(text.split()) for text in texts]) <= MAX_VALUE_WORDS
    return bool(is_short) or len(texts) >= MIN_VALUE_REPEATS * len(set(texts))


def _measure_spans(
    written: pa.Array, days: Array, offsets: Array, is_past: Array, row: Array, row_offsets: Array
) -> Array:
    """Return how long each time (M,) may last in days: until the day ends on the row's clock for a date, otherwise 0.

    `written` has the times as the user gave them, and `days` and `offsets` as `place_in_zone` returns them. A
    history holds dates if all its past times are midnights on one clock, as pandas and JSON write dates as timestamps.
    """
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
    read = Field("", Time()).read_days
    return read(pc.add(times.cast(pa.float64(), safe=False), ages)) - read(times)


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
