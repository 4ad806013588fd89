"""Hyper-parameters that carry their own limits: `momentum: float = field(default=0.0, metadata=FRACTION)`."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, fields
from numbers import Integral, Real
from typing import Any

from sparkdl.errors import InvalidValueError

__all__ = [
    "COUNT",
    "FRACTION",
    "NATURAL",
    "NON_NEGATIVE",
    "OPEN_UNIT",
    "PATH",
    "POSITIVE",
    "UNIT",
    "DefaultFloat",
    "DefaultInt",
    "Interval",
    "check_fields",
    "listening_at",
]

LOOPBACK, MOST_PORT = "127.0.0.1", 65535
PATH = "path"  # mark of a string that names a file or folder: `Annotated[str, PATH]`


class DefaultInt(int):
    """A field's default that a network by name may replace: an integer, known by its type from one that was given."""


class DefaultFloat(float):
    """The same as a float."""


@dataclass(frozen=True)
class Interval:
    """The numbers, or with `integer` the integers, between low and high; `ends` says which ends belong to it."""

    low: float
    high: float
    ends: str = "[]"
    integer: bool = False

    def __contains__(self, value: object) -> bool:
        if isinstance(value, bool) or not isinstance(value, Integral if self.integer else Real):
            return False
        x = float(value)
        above = x >= self.low if self.ends[0] == "[" else x > self.low
        below = x <= self.high if self.ends[1] == "]" else x < self.high
        return above and below

    def __str__(self) -> str:
        kind = "an integer" if self.integer else "a number"
        return f"{kind} in {self.ends[0]}{self.low:g}, {self.high:g}{self.ends[1]}"


POSITIVE: Mapping[str, Any] = {"within": Interval(0, math.inf, "()")}
NON_NEGATIVE: Mapping[str, Any] = {"within": Interval(0, math.inf, "[)")}
FRACTION: Mapping[str, Any] = {"within": Interval(0, 1, "[)")}
OPEN_UNIT: Mapping[str, Any] = {"within": Interval(0, 1, "()")}
UNIT: Mapping[str, Any] = {"within": Interval(0, 1, "[]")}
NATURAL: Mapping[str, Any] = {"within": Interval(0, math.inf, "[)", integer=True)}
COUNT: Mapping[str, Any] = {"within": Interval(1, math.inf, "[)", integer=True)}


def check_fields(obj: Any) -> None:
    """Hold each field of a dataclass against the interval in its metadata; None passes where it is the default,
    and so does the `word` that the metadata may have, such as "auto".

    Accepted values become plain Python numbers, in place: a NumPy scalar would promote float32 arrays to float64.
    Raises ValueError naming class, field, value and interval.
    """
    for f in fields(obj):
        within, value = f.metadata.get("within"), getattr(obj, f.name)
        if within is None or (value is None and f.default is None):
            continue
        word = f.metadata.get("word")
        if isinstance(value, DefaultInt | DefaultFloat) or (word is not None and value == word):
            continue
        if value not in within:
            other = "" if word is None else f', or "{word}"'
            raise InvalidValueError(f"{type(obj).__name__}({f.name}={value!r}): {f.name} must be {within}{other}.")
        object.__setattr__(obj, f.name, int(value) if within.integer else float(value))


def listening_at(setting: bool | int | str) -> tuple[str, int] | None:
    """Where a server is to listen: (host, port), port 0 for any that is free; None for nowhere.

    setting: true for this machine alone, false, a port of this machine, or "HOST:PORT". Raises ValueError.
    """
    if isinstance(setting, bool):
        return (LOOPBACK, 0) if setting else None
    host, _, port = str(setting).rpartition(":")
    if not port.isdecimal() or int(port) > MOST_PORT or (isinstance(setting, str) and not host):
        raise InvalidValueError(f'true, false, a port up to {MOST_PORT}, or "HOST:PORT"; got {setting!r}')
    return host.strip("[]") or LOOPBACK, int(port)
