"""The time column of series and events: finding its format in the whole table, and converting it in a chunk.

A format is "" for typed times, plain integers and ISO 8601, or one of `FORMATS`. Models store these strings.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.typing import Array
from sparkdl.errors import ConfigError, DataError
from sparkdl.read.io.arrow import is_text
from sparkdl.read.io.normalize import parse_times
from sparkdl.read.io.periods import write_periods_like
from sparkdl.read.io.values import DAY_FIRST, ISO, MONTH_FIRST, TIME_FORMATS, normalize_number_or_date_strings
from sparkdl.tasks.groups import (
    Frame,
    drop_nulls,
    get_schema,
    is_spark,
    select_columns,
    summarize_groups,
)

LOCAL_DAYS = "local-days"  # midnights with UTC offsets, which stand for the dates as written
# For integers: what they must match, how they become ISO 8601, and the pattern of `strftime` that writes them.
NUMBERED = {
    "yyyyMMdd": (r"^((?:19|2[01])\d\d)(0[1-9]|1[0-2])([0-3]\d)$", r"\1-\2-\3", "%Y%m%d"),
    "yyyyMM": (r"^((?:19|2[01])\d\d)(0[1-9]|1[0-2])$", r"\1-\2", "%Y%m"),
    "yyyyww": (r"^((?:19|2[01])\d\d)([0-4]\d|5[0-3])$", r"\1-W\2", "%G%V"),
}
FORMATS = (*TIME_FORMATS[1:], *NUMBERED)
OFFSET = r"(?i):\d\d(\.\d+)? ?([AP]M)? ?(Z|UTC|GMT|[+-][\d:]+)$"
PLAUSIBLE = np.array(["1000-01-01", "9000-01-01"], "datetime64[us]").astype(np.int64)


def check_time_format(time_format: str | None) -> None:
    """Raise ConfigError unless a format that the user has set is known."""
    if time_format not in (None, *FORMATS):
        raise ConfigError(f"time_format must be one of {', '.join(FORMATS)}; got {time_format!r}.")


def detect_time_format(data: Frame, name: str) -> str:
    """Find the format of all values of a column of strings or integers. Raise DataError if it is ambiguous."""
    kind = get_schema(data).field(name).type
    if not (is_text(kind) or pa.types.is_integer(kind)):
        return ""
    times = drop_nulls(select_columns(data, [name]), name)
    times = times.distinct() if is_spark(times) else pa.table({name: times[name].unique()})
    findings = summarize_groups(times, _examine_chunk, group=name, order=None, columns=())
    return _choose_format(findings, name)


def _examine_chunk(rows: pa.Table, starts: Array) -> dict[str, Any]:
    return _examine(rows[0].chunk(0))


def _examine(values: pa.Array) -> dict[str, Any]:
    """List the formats that fit distinct values, and those of them in which all values are the first of a month."""
    texts = pc.utf8_trim_whitespace(values.cast(pa.string()))
    fits = [name for name, (regex, *_) in NUMBERED.items() if pc.all(pc.match_substring_regex(texts, regex)).as_py()]
    monthly = []
    for time_format in TIME_FORMATS if is_text(values.type) else ():
        if (times := _parse(texts, time_format, "")).null_count:
            continue
        if time_format == ISO:
            are_days = pc.all(pc.equal(pc.floor_temporal(times, unit="day"), times)).as_py()
            has_offsets = not times.equals(_parse(texts, ISO, "UTC"))
            return {"fits": TIME_FORMATS, "monthly": TIME_FORMATS, "days": are_days, "offsets": has_offsets}
        fits.append(time_format)
        monthly += [time_format] * (pc.max(pc.day(times)).as_py() == 1)
    return {"fits": fits, "monthly": monthly, "example": texts[0].as_py()}


def _choose_format(findings: Sequence[dict[str, Any]], name: str) -> str:
    fitting = [each for each in (ISO, *FORMATS) if all(each in part["fits"] for part in findings)]
    if not findings or not fitting:
        return ""
    if fitting[0] == ISO:
        are_local = all(part["days"] for part in findings) and any(part["offsets"] for part in findings)
        return LOCAL_DAYS if are_local else ""
    if len(fitting) == 1 or fitting[0] in NUMBERED:
        return fitting[0]
    if monthly := [each for each in fitting if all(each in part["monthly"] for part in findings)]:
        return monthly[0]
    example = next(part["example"] for part in findings if "example" in part)
    raise DataError(
        f"column {name!r} is ambiguous: dates such as {example!r} could be {' or '.join(fitting)}. Set time_format to "
        "one of these, or convert the column to dates."
    )


def _parse(texts: pa.Array, time_format: str, zone: str) -> pa.Array:
    """Parse strings in a format or in ISO 8601 as naive timestamps, with null for others."""
    if time_format in NUMBERED:
        texts = pc.replace_substring_regex(texts, *NUMBERED[time_format][:2])
    elif time_format in FORMATS:
        texts = pc.coalesce(normalize_number_or_date_strings(texts, time_format), texts)
    return parse_times(texts, zone)


def convert_times(column: pa.Array, name: str, time_format: str) -> pa.Array:
    """Convert strings and numbered dates to timestamps, which are in UTC if they had offsets. Keep other columns.

    Strings in another format than that of the training data are accepted if they are unambiguous.
    """
    if not (is_text(column.type) or (pa.types.is_integer(column.type) and time_format in NUMBERED)):
        return column
    coded = column.dictionary_encode()
    texts = pc.utf8_trim_whitespace(coded.dictionary.cast(pa.string()))
    has_offset = pc.match_substring_regex(texts, OFFSET)
    zone = "UTC" if has_offset.true_count and time_format != LOCAL_DAYS else ""
    if zone and has_offset.false_count:
        raise DataError(
            f"column {name!r} must have a UTC offset in every time or in none; got "
            f"{texts.filter(has_offset)[0].as_py()!r} and {texts.filter(pc.invert(has_offset))[0].as_py()!r}. Convert "
            "it to timestamps."
        )
    times = _parse(texts, time_format, zone)
    if times.null_count and time_format not in (DAY_FIRST, MONTH_FIRST):
        times = _parse(texts, _choose_format([_examine(texts)], name), zone)
    if times.null_count:
        raise DataError(
            f"column {name!r} must hold times in one format, such as 2024-01-31 08:00, 31/01/2024 or 2024Q1; got "
            f"{texts.filter(times.is_null())[0].as_py()!r}. Correct it, or convert the column to timestamps."
        )
    return times.cast(pa.timestamp("us", zone or None)).take(coded.indices)


def restore_times(times: pa.Array, like: pa.Array, time_format: str) -> pa.Array:
    """Give timestamps the type of the column `like`. Strings are in ISO 8601, except for quarters and weeks."""
    if pa.types.is_timestamp(times.type) and time_format in NUMBERED and not pa.types.is_temporal(like.type):
        times = pc.strftime(times, NUMBERED[time_format][2])
    elif pa.types.is_timestamp(times.type) and is_text(like.type):
        periods = write_periods_like(times.cast(pa.date32(), safe=False), like[0].as_py().strip())
        text = pc.replace_substring(times.cast(pa.string()), ".000000", "")
        if time_format == LOCAL_DAYS or not pc.match_substring(like, ":").true_count:
            text = pc.replace_substring_regex(text, " 00:00:00$", "")
        times = text if periods is None else periods
    return times.cast(like.type)


def find_placeholders(times: pa.Array) -> Array:
    """Return the positions of the times such as 9999-12-31 or 0001-01-01, which stand for "unknown"."""
    if not (pa.types.is_timestamp(times.type) or pa.types.is_date(times.type)):
        return np.zeros(0, np.int64)
    micros = times.cast(pa.timestamp("us", getattr(times.type, "tz", None)), safe=False).cast(pa.int64())
    values = micros.fill_null(0).to_numpy()
    return np.flatnonzero((values < PLAUSIBLE[0]) | (values > PLAUSIBLE[1]))
