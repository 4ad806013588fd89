"""The options of the join, and the decisions that its local and Spark implementations share."""

from __future__ import annotations

import logging
import math
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, Literal, NoReturn

import pyarrow as pa

from sparkdl._base.fields import COUNT, NON_NEGATIVE, check_fields
from sparkdl._base.logs import inform
from sparkdl.errors import DataError, InvalidValueError
from sparkdl.read.io.arrow import is_number, is_text
from sparkdl.read.io.zones import normalize_zone

log = logging.getLogger(__name__)

HOUR = 3_600_000_000  # microseconds
DAY = 24 * HOUR
# Arrow and Java read these patterns alike.
ISO_TIME = r"^\d{4}-\d\d-\d\d([T ]\d\d:\d\d.*)?$"
ISO_DATE = r"^\d{4}-\d\d-\d\d$"
UTC_OFFSET = r":\d\d(\.\d+)? ?(Z|UTC|[+-]\d\d(:?\d\d)?)$"
LOCAL_OFFSET = r"^ *(\d{4}-\d\d-\d\d[T ][\d:]+:\d\d(?:\.\d+)?) ?[+-](?:0[1-9]|1\d|00:?[1-5])[\d:]* *$"  # other than UTC
ANY_OFFSET = r"^ *(\d{4}-\d\d-\d\d[T ][\d:]+:\d\d(?:\.\d+)?) ?(?:Z|UTC|[+-][\d:]+) *$"  # its group is the local time
WHOLE_NUMBER = r"^0*(\d+)(\.0*)?$"
NO_TIME = ("", "?", "NA", "N/A", "NaN", "NaT", "null")
BAD_TIME = "column {!r} must hold ISO 8601 times such as 2024-01-31 09:30, or be converted to timestamps; got "
DIGIT_DATE = re.compile(r"(19|20)\d\d(0[1-9]|1[0-2])(0[1-9]|[12]\d|3[01])(\d{4}|\d{6})?")
MIN_UNIX_TIME = 1e8  # 1973 in seconds
MIN_UNIT_RATIO = 300  # between two Unix times, from which they have different units
MIN_UNMATCHED_KEYS = 10  # fewer keys without any event may all be new

Types = Mapping[str, pa.DataType]


@dataclass(frozen=True, kw_only=True)
class EventJoin:
    """The options of a point-in-time join of events to rows. See `sparkdl.attach_events` for the fields."""

    key: Sequence[str]
    time: str
    latest: int = field(default=100, metadata=COUNT)
    delay: float | timedelta = 0.0
    column: str = "events"
    event_key: Sequence[str] = ()
    event_time: str = ""
    fields: Sequence[str] | None = None
    zone: str = ""

    def __post_init__(self) -> None:
        check_fields(self)
        if self._days not in NON_NEGATIVE["within"]:
            raise InvalidValueError(f"delay must be a number of days or a timedelta, at least 0; got {self.delay!r}.")
        for name in ("key", "event_key", "fields"):
            if (names := getattr(self, name)) is not None:
                object.__setattr__(self, name, (names,) if isinstance(names, str) else tuple(names))
        object.__setattr__(self, "event_key", self.event_key or self.key)
        object.__setattr__(self, "event_time", self.event_time or self.time)
        object.__setattr__(self, "zone", self.zone and normalize_zone(self.zone))
        if not self.key or len(self.key) != len(self.event_key):
            raise InvalidValueError(
                f"key must name at least one column, and event_key as many; got {self.key} and {self.event_key}."
            )

    @property
    def _days(self) -> float:
        return self.delay / timedelta(days=1) if isinstance(self.delay, timedelta) else self.delay

    def select_fields(self, events: Types) -> list[str]:
        """List the event columns to attach besides the time and the age. They also break ties between equal times.

        A struct gives its members, by their dotted names.
        """
        names = [name for name in events if name not in self.event_key] if self.fields is None else self.fields
        members = dict(member for name in names for member in _list_members(name, events[name]))
        nested = [name for name, kind in members.items() if pa.types.is_nested(kind)]
        if nested and self.fields is not None:
            raise DataError(f"fields must hold single values or structs of them; {nested[0]!r} is nested. Remove it.")
        if nested:
            inform(log, "The events leave out the lists and maps %s", ", ".join(nested))
        unused = (self.event_time, *nested, *(self.event_key if self.fields is None else ()))
        return [name for name in members if name not in unused]

    def name_age(self, fields: Sequence[str]) -> str:
        """Return "age", with underscores appended until no field has that name in any letter case."""
        name = "age"
        while name in map(str.lower, (self.event_time, *fields)):
            name += "_"
        return name

    def choose_clock(self, rows: Types, events: Types) -> tuple[Literal["time", "int64", "double"], float]:
        """Return the type in which row and event times are compared, and the delay (in microseconds for "time")."""
        both = rows[self.time], events[self.event_time]
        kinds = [kind for kind in both if not pa.types.is_null(kind)]
        if all(is_text(kind) or pa.types.is_timestamp(kind) or pa.types.is_date(kind) for kind in kinds):
            return "time", round(self._days * DAY)
        if isinstance(self.delay, timedelta):
            raise DataError(
                f"A timedelta as delay needs dates or timestamps; got {both[0]} and {both[1]}. Pass a number."
            )
        if all(map(pa.types.is_integer, kinds)):  # a double would round nanoseconds since 1970
            return "int64", math.floor(self.delay)
        if all(map(_is_quantity, kinds)):
            return "double", self.delay
        raise DataError(
            f"The times must both be dates, timestamps or ISO 8601 strings, or both be numbers; {self.time!r} of the "
            f"rows has type {both[0]}, and {self.event_time!r} of the events has type {both[1]}. Convert one of them."
        )

    def check_units(self, rows: Sequence[Any], events: Sequence[Any]) -> None:
        """Raise DataError if numeric times are dates or differ in their unit. Each argument is (minimum, maximum)."""
        if None in (*rows, *events):
            return
        got = f"{self.time!r} of the rows holds {rows[0]}, and {self.event_time!r} of the events {events[0]}"
        are_dates = [all(DIGIT_DATE.fullmatch(f"{time:.0f}") for time in side) for side in (rows, events)]
        if all(are_dates) or (any(are_dates) and max(*rows, *events) > MIN_UNIX_TIME):
            raise DataError(
                f"Numeric times must count a unit, and not spell dates as YYYYMMDD; {got}. Convert them with "
                "pandas.to_datetime or Spark's to_date."
            )
        pairs = (rows[0], events[1]), (events[0], rows[1])
        if any(earliest > MIN_UNIT_RATIO * latest and latest > MIN_UNIX_TIME for earliest, latest in pairs):
            raise DataError(f"Unix times must have one unit, such as seconds; {got}. Convert one of them.")

    def compares_local_clocks(self, holds: Callable[[str, str], bool], fields: Types) -> bool:
        """Return whether one table's times have UTC offsets and the other's have none. Both are then local times.

        `holds(table, pattern)` tells whether a time of "rows" or "events" matches.

        Raises:
            DataError: If a field holds instants, whose local time is unknown.
        """
        pairs = ("events", "rows"), ("rows", "events")
        is_local = any(holds(one, LOCAL_OFFSET) and not holds(other, ANY_OFFSET) for one, other in pairs)
        if is_local and (zoned := list_zoned(fields)):
            raise DataError(
                f"Times without a UTC offset need a zone beside the timestamps in {zoned[0]!r}; got none. Set zone, as "
                'in zone="Europe/Paris".'
            )
        return is_local

    def refuse_unmatched_keys(self, row_key: Any, event_key: Any) -> NoReturn:
        """Raise the DataError for a join in which no row has the key of any event. The arguments are examples."""
        raise DataError(
            f"Some row must have the key of an event; got none. The rows have keys such as {row_key!r} in "
            f"{', '.join(self.key)}, and the events {event_key!r}. Write the keys alike, or set event_key. If all "
            "these keys are new, pass the events without their rows: events[:0], or events.limit(0) on Spark."
        )

    def choose_key_forms(self, rows: Types, events: Types) -> list[Literal["same", "text", "number"]]:
        """Return how each key column is compared: as it is, as text, or as text without padding zeros."""
        forms: list[Literal["same", "text", "number"]] = []
        for name, event_name in zip(self.key, self.event_key, strict=True):
            both = rows[name], events[event_name]
            if both[0] == both[1] and not (pa.types.is_nested(both[0]) or pa.types.is_floating(both[0])):
                forms.append("same")
            elif all(_is_quantity(k) or is_text(k) or pa.types.is_date(k) or pa.types.is_null(k) for k in both):
                forms.append("number" if any(map(_is_quantity, both)) else "text")
            else:
                raise DataError(
                    f"The keys must be single values of comparable types; {name!r} of the rows has type {both[0]}, "
                    f"and {event_name!r} of the events has type {both[1]}. Cast them to the same type."
                )
        return forms

    def require_new_column(self, names: Sequence[object]) -> None:
        """Raise DataError if the rows have the output column already."""
        if self.column.lower() in (str(name).lower() for name in names):
            raise DataError(f"The rows already have a column {self.column!r}. Drop it, or set column to another name.")


def list_zoned(types: Types) -> list[str]:
    """List the columns of timestamps with a time zone."""
    return [name for name, kind in types.items() if getattr(kind, "tz", None)]


def _list_members(name: str, kind: pa.DataType) -> Iterator[tuple[str, pa.DataType]]:
    if not pa.types.is_struct(kind):
        yield name, kind
    for member in kind if pa.types.is_struct(kind) else ():
        yield from _list_members(f"{name}.{member.name}", member.type)


def _is_quantity(kind: pa.DataType) -> bool:
    return is_number(kind) and not pa.types.is_boolean(kind)
