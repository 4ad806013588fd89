"""The options of the join, and the decisions that its local and Spark implementations share."""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Literal

import pyarrow as pa

from sparkdl._base.fields import COUNT, NON_NEGATIVE, check_fields
from sparkdl._base.logs import inform
from sparkdl.data.io.arrow import is_number, is_text
from sparkdl.data.io.zones import normalize_zone
from sparkdl.errors import DataError, InvalidValueError

log = logging.getLogger(__name__)

DAY = 86_400_000_000  # microseconds
# Arrow and Java read these patterns alike.
ISO_TIME = r"^\d{4}-\d\d-\d\d([T ]\d\d:\d\d.*)?$"
ISO_DATE = r"^\d{4}-\d\d-\d\d$"
UTC_OFFSET = r":\d\d(\.\d+)? ?(Z|UTC|[+-]\d\d(:?\d\d)?)$"
ZONED_TIME = r"^\d{4}-\d\d-\d\d[T ][\d:]+" + UTC_OFFSET
WHOLE_NUMBER = r"^0*(\d+)(\.0*)?$"
NO_TIME = ("", "?", "NA", "N/A", "NaN", "NaT", "null")
BAD_TIME = "column {!r} must hold ISO 8601 times such as 2024-01-31 09:30, or be converted to timestamps; got "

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
        """List the event columns to attach besides the time and the age. They also break ties between equal times."""
        names = [name for name in events if name not in self.event_key] if self.fields is None else self.fields
        nested = [name for name in names if pa.types.is_nested(events[name])]
        if nested and self.fields is not None:
            raise DataError(f"fields must hold single values; {nested[0]!r} is nested. Name a member, as in 'a.b'.")
        if nested:
            inform(log, "The events leave out the nested columns %s", ", ".join(nested))
        return [name for name in dict.fromkeys(names) if name not in (self.event_time, *nested)]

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


def _is_quantity(kind: pa.DataType) -> bool:
    return is_number(kind) and not pa.types.is_boolean(kind)
