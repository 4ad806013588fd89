"""The choice of the fields of an events column, and of the row's columns that they are compared with."""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator, Mapping
from dataclasses import replace

import numpy as np
import pyarrow as pa

from sparkdl._base.logs import inform
from sparkdl._base.text import format_names
from sparkdl._base.typing import Array
from sparkdl.data.io.arrow import is_integral_type, is_number, is_text
from sparkdl.data.io.normalize import decode_arrow_encodings
from sparkdl.data.io.quantities import is_time_span
from sparkdl.data.spec import DataSpec
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.data.tabular.identifiers import IDENTIFIER_NAME
from sparkdl.data.tabular.kinds.events import Events, Reader, flatten_events, read_codes, read_days, read_numbers
from sparkdl.errors import ConfigError, DataError

log = logging.getLogger(__name__)

AGE = "age"
# The events of `attach_events` start with their time and their age, which gains underscores if a field has its name.
ATTACHED_AGE = re.compile(r"age_*")
TIME_NAME = re.compile(r"(?i)(.*[_ .])?(time|timestamp|ts|t|date|datetime|epoch)(_[mun]?s)?|.*_at")
ROW_TIME_NAME = re.compile(
    r"(?i)date|datetime|day|ds|dt|month|now|time|timestamp|ts|week|(as_?of|cutoff|prediction|reference|snapshot).*"
)
EPOCH_DAYS = (3650, 47500)  # from 1980 to 2100, the range of numbers that may be Unix times
MIN_SHARED = 0.5  # of a field's events, whose category must occur in a column of another name
MIN_SHARED_VALUES = 3  # flags such as "yes" and "no" are shared by chance
MAX_MATCHES = 6
CLASSIFIED_VALUES = 1000


def infer_events(name: str, given: Events, sample: pa.Table, spec: DataSpec) -> Events:
    """Complete the `Events` kind of the column `name`, from a sample of all features and of any `valid_time` column.

    Raises:
        ConfigError: If the kind names a column that is not a feature, or a field that the events lack. Also if some
            events are later than their row's time, and the kind does not name that time column.
        DataError: If no field can be read.
    """
    for other in given.row_columns:
        if other not in spec.features or other == name:
            raise ConfigError(
                f"The events in column {name!r} need column {other!r}, which must be another feature; got the features "
                f"{format_names(spec.features)}. Add it to them, or correct data.columns."
            )
    replace(given, age=AGE).resolve_column(name, sample[name].type)  # checks the type
    events, row = flatten_events(sample[name].combine_chunks())
    if unknown := [key for key in (*given.fields, *(key for key, _ in given.matches)) if key not in events]:
        raise ConfigError(
            f"The events in column {name!r} have the fields {format_names(events)}; got {unknown[0]!r} in "
            "data.columns. Correct the name."
        )
    kind = given
    if not (given.numbers or given.categories or given.times):
        columns = {each: decode_arrow_encodings(sample[each].combine_chunks()) for each in sample.column_names}
        kind = _choose_fields(name, given, events, row, spec.min_stored_rows)
        is_unanchored = bool(kind.times) and not (kind.time or kind.age)
        if is_unanchored and spec.valid_time in columns:
            kind = _limit_to_row_time(name, kind, spec, columns[spec.valid_time], events[kind.times[0]], row)
        elif is_unanchored:
            _reject_later_events(name, columns, events[kind.times[0]], row)
        columns = {each: columns[each] for each in spec.features}
        kind = replace(kind, matches=given.matches or tuple(_find_matches(kind, events, columns))[:MAX_MATCHES])
    if kind.time and not kind.age_fields:
        raise ConfigError(
            f"The events in column {name!r} need a time field to compare with column {kind.time!r}; got the fields "
            f"{format_names(events)}. In data.columns, name it in times, or remove time."
        )
    return kind


def _limit_to_row_time(name: str, kind: Events, spec: DataSpec, now: pa.Array, times: pa.Array, row: Array) -> Events:
    """Return the events kind with `spec.valid_time` as its `time`, so that later events are dropped.

    That requires `valid_time` to be a feature. If it is not, raise ConfigError if any event is at or after its row's
    time in `now` (N,).
    """
    column = spec.valid_time or ""
    if _classify(column, now) != "times":
        return kind
    if column in spec.features:
        return replace(kind, time=column)
    if (_read(read_days, times) >= _read(read_days, now)[row]).any():
        raise ConfigError(
            f"The events in column {name!r} must precede their row's {column!r}; got a {kind.times[0]!r} that does "
            f"not. Add {column!r} to the features, which leaves such events out, or list the fields in data.columns."
        )
    return kind


def _reject_later_events(name: str, columns: Mapping[str, pa.Array], times: pa.Array, row: Array) -> None:
    """Raise ConfigError if a column seems to be the time of prediction, and a row has events before and after it."""
    for column, now in columns.items():
        if ROW_TIME_NAME.fullmatch(column) and _classify(column, now) == "times":
            ages = _read(read_days, now)[row] - _read(read_days, times)
            if np.isin(row[ages < 0], row[ages > 0]).any():
                raise ConfigError(
                    f"The events in column {name!r} must precede the time of prediction; got some after their row's "
                    f'{column!r}. To drop those, set data.columns.{name} = {{kind = "events", time = "{column}"}}. '
                    "To keep them, list the fields there instead."
                )


def _choose_fields(name: str, given: Events, events: Mapping[str, pa.Array], row: Array, min_rows: int) -> Events:
    groups: dict[str, list[str]] = {"numbers": [], "categories": [], "times": [], "": []}
    for key, values in events.items():
        groups[_classify(key, values)].append(key)
    if unused := groups.pop(""):
        inform(log, "column %r: the fields %s are not used, because of their types", name, format_names(unused))
    if len(unused) == len(events):
        raise DataError(
            f"The events in column {name!r} must have numbers, strings, Booleans or times as fields; got "
            f"{format_names(events) or 'no field'}. Convert the fields, or exclude the column."
        )
    # The scaling of a number would reveal the values of its few rows.
    holders = {key: np.unique(row[np.asarray(events[key].is_valid())]) for key in groups["numbers"]}
    if rare := [key for key, rows in holders.items() if len(rows) < min_rows]:
        inform(log, "column %r: the fields %s are not used, because too few rows have them", name, format_names(rare))
        groups["numbers"] = [key for key in holders if key not in rare]
        if not any(groups.values()):  # a kind needs a field, and rare categories are not stored
            groups["categories"] = rare
    # An event happens at the time that is most often present, and before its other times, such as a delivery.
    days = {key: _read(read_days, events[key]) for key in groups["times"]}
    times = sorted(days, key=lambda key: (np.isnan(days[key]).sum(), np.nansum(days[key]), key))
    age = given.age
    first, second, *_ = *events, ""
    candidate = second if first in days and ATTACHED_AGE.fullmatch(second) else AGE
    if not age and candidate in groups["numbers"]:
        ages = _read(read_numbers, events[candidate])
        # Unlike a person's age, that of an event falls as its time rises.
        trends = {key: (np.sign(np.diff(ages)) * np.sign(np.diff(days[key])))[np.diff(row) == 0] for key in times}
        agreeing = [key for key in times if not (trends[key] > 0).any()]
        attached = first if candidate == second else ""
        agreeing.sort(key=lambda key: (np.isnan(days[key]).sum(), -(trends[key] < 0).sum(), key != attached))
        is_elapsed = np.count_nonzero(ages < 0) <= np.count_nonzero(ages > 0) and (agreeing or not times)
        age = candidate if is_elapsed else ""
        times = list(dict.fromkeys([*agreeing, *times])) if is_elapsed else times
    numbers, categories = (tuple(sorted(set(groups[group]) - {age})) for group in ("numbers", "categories"))
    return replace(given, numbers=numbers, categories=categories, times=tuple(times), age=age)


def _classify(name: str, values: pa.Array) -> str:
    """Infer an event field's type: "times", "categories" or "numbers", as in `Events`, or "" if it is unsupported."""
    dtype = values.type
    if pa.types.is_timestamp(dtype) or pa.types.is_date(dtype):
        return "times"
    if is_text(dtype) or (is_number(dtype) and TIME_NAME.fullmatch(name)):
        days = _read(read_days, values.drop_null()[:CLASSIFIED_VALUES])
        if np.count_nonzero((days > EPOCH_DAYS[0]) & (days < EPOCH_DAYS[1])) > len(days) / 2:
            return "times"
    if is_text(dtype) or (is_integral_type(dtype) and IDENTIFIER_NAME.search(name)):
        return "categories"
    return "numbers" if is_number(dtype) or is_time_span(dtype) else ""


def _find_matches(
    kind: Events, events: Mapping[str, pa.Array], columns: Mapping[str, pa.Array]
) -> Iterator[tuple[str, str]]:
    """Yield the pairs (event field, row column) that have the same name and type, or largely the same strings."""
    groups = {name: _classify(name, values) for name, values in columns.items()}
    yield from ((key, key) for key in kind.categories if groups.get(key) == "categories")
    yield from ((key, key) for key in kind.numbers if groups.get(key) == "numbers")
    codes = {name: _read(read_codes, values) for name, values in columns.items() if is_text(values.type)}
    for key in (key for key in kind.categories if is_text(events[key].type)):
        own = _read(read_codes, events[key].drop_null())
        for name, values in codes.items():
            shared = own[np.isin(own, values)]
            if name != key and len(shared) > MIN_SHARED * len(own) and len(np.unique(shared)) >= MIN_SHARED_VALUES:
                yield key, name


def _read(reader: Reader, values: pa.Array) -> Array:
    return reader("", values, (), InvalidRowCollector(len(values)))
