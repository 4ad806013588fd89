"""Periods: those of pandas, and months, quarters and ISO weeks as text, such as "2020-01", "2020Q1" and "2020-W05"."""

from __future__ import annotations

import datetime as dt
import json
import re
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl.errors import ConfigError
from sparkdl.read.io.values import MONTHS

PERIOD_KEY = b"sparkdl.period"  # field metadata, for ordinals that have lost the type of pandas


class _Period(NamedTuple):
    """`regex` has the groups "year" and "number". The functions convert these two to the first day, and back."""

    regex: str
    find_start: Callable[[int, str], dt.date]
    find_numbers: Callable[[dt.date], tuple[int, int]] | None = None


_YEAR = r"(?P<year>\d{4})"
_QUARTER = (lambda year, n: dt.date(year, 3 * int(n) - 2, 1), lambda day: (day.year, (day.month + 2) // 3))
_PERIODS = (
    _Period(rf"{_YEAR}[-/ ]?Q(?P<number>\d)", *_QUARTER),
    _Period(rf"Q(?P<number>\d)[-/ ]?{_YEAR}", *_QUARTER),
    _Period(
        rf"{_YEAR}[-/ ]?W(?P<number>\d\d?)",
        lambda year, n: dt.date.fromisocalendar(year, int(n), 1),
        lambda day: day.isocalendar()[:2],
    ),
    _Period(rf"{_YEAR}[-/M](?P<number>\d\d?)", lambda year, n: dt.date(year, int(n), 1)),
    _Period(rf"(?P<number>\d\d?)[-/.]{_YEAR}", lambda year, n: dt.date(year, int(n), 1)),
    _Period(
        rf"(?P<number>{'|'.join(MONTHS)})[a-z]*\.?[-/ ]{_YEAR}",
        lambda year, name: dt.date(year, MONTHS.index(name.lower()) + 1, 1),
    ),
)


def convert_periods(texts: pa.Array) -> pa.Array:
    """Rewrite periods as the ISO 8601 dates of their first days. Other strings become null."""
    starts = {}
    distinct = pc.unique(texts).drop_null()
    for period in _PERIODS:
        regex = f"(?i)^{period.regex}$"
        for text in distinct.filter(pc.match_substring_regex(distinct, regex)).to_pylist():
            if match := re.match(regex, text):
                with suppress(ValueError):
                    starts[text] = period.find_start(int(match["year"]), match["number"]).isoformat()
    return pa.array(starts.values(), pa.string()).take(pc.index_in(texts, pa.array(starts.keys(), pa.string())))


def write_periods_like(days: pa.Array, example: str) -> pa.Array | None:
    """Write dates in the style of `example`, or return None unless that is a quarter or a week."""
    for period in _PERIODS:
        if period.find_numbers and (match := re.fullmatch(period.regex, example, re.IGNORECASE)):
            template = example
            for name in sorted(("year", "number"), key=match.start, reverse=True):
                template = f"{template[: match.start(name)]}{{{name}:0{len(match[name])}}}{template[match.end(name) :]}"
            coded = days.dictionary_encode()
            numbers = map(period.find_numbers, coded.dictionary.to_pylist())
            return pa.array([template.format(year=year, number=n) for year, n in numbers]).take(coded.indices)
    return None


def get_period(field: pa.Field) -> str:
    """Return the frequency of a column of pandas periods, or "" for any other column."""
    metadata = field.metadata or {}
    if getattr(field.type, "extension_name", None) == "pandas.period":
        return str(field.type.freq)
    if metadata.get(b"ARROW:extension:name") == b"pandas.period":  # until pandas has registered its type
        return str(json.loads(metadata[b"ARROW:extension:metadata"])["freq"])
    return str(metadata.get(PERIOD_KEY, b"").decode())


def find_period_starts(ordinals: pa.Array, frequency: str) -> pa.Array:
    """Convert the integers in which pandas stores periods to the timestamps at which the periods start."""
    import pandas as pd

    stored = ordinals.cast(pa.int64()).fill_null(np.iinfo(np.int64).min).to_numpy()  # NaT
    try:
        periods = pd.PeriodIndex.from_ordinals(stored, freq=frequency)
    except ValueError as e:
        raise ConfigError(f'period must be a frequency of pandas periods, such as "M"; got {frequency!r}.') from e
    return pa.array(periods.asfreq("us", "start").asi8.view("datetime64[us]"), from_pandas=True)
