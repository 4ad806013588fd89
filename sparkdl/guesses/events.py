"""The choice of the fields of an events column, and of the row's columns that they are compared with."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.logs import inform
from sparkdl._base.text import format_names
from sparkdl._base.typing import Array
from sparkdl.columns.column_types import describe_parsing
from sparkdl.columns.events.fields import UNIX_TIME, Field, find_zone, flatten_events, match_fields, place_in_zone
from sparkdl.columns.events.kind import Events, holds_events
from sparkdl.columns.identifiers import IDENTIFIER_NAME
from sparkdl.columns.kinds.categories import Category
from sparkdl.columns.kinds.numeric import Number
from sparkdl.columns.kinds.times import Time
from sparkdl.columns.text.detection import SAMPLE_ROWS
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError, DataError
from sparkdl.read.io.arrow import get_logical_type, is_integral_type, is_list, is_number, is_text
from sparkdl.read.io.normalize import decode_arrow_encodings, normalize_string_array
from sparkdl.read.io.quantities import is_time_span
from sparkdl.read.io.values import ISO
from sparkdl.read.source.base import Source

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
GROUPS = {"number": "numbers", "category": "categories", "time": "times"}

Guess = Callable[[pa.Table, DataSpec], DataSpec]  # see `guess_columns`


def infer_event_fields(spec: DataSpec, source: Source, guess: Guess | None) -> DataSpec:
    """Return `spec` with the fields of each events column inferred.

    The rows are sampled uniformly, because the first rows often have no events yet. Without `guess`, a field's kind
    follows from its type and its name, and times without a zone are in UTC.
    """
    lists = [f for f in source.get_fields(spec.features) if is_list(f.type) and pa.types.is_struct(f.type.value_type)]
    kinds = {name: kind for name, kind in spec.columns.items() if isinstance(kind, Events)}
    undeclared = [field.name for field in lists if field.name not in spec.columns]
    names = [name for name in spec.required_columns if name in (*spec.features, spec.valid_time)]
    if not (kinds or undeclared) or not (batches := source.sample_uniformly(names, SAMPLE_ROWS)):
        return spec
    sample = pa.Table.from_batches(batches).select(names)
    kinds |= {name: Events() for name in undeclared if holds_events(sample[name].type, guess and sample[name])}
    inferred = {name: _infer_events(name, kind, sample, spec, guess) for name, kind in kinds.items()}
    return replace(spec, columns={**spec.columns, **inferred})


def infer_event_zones(spec: DataSpec, source: Source) -> DataSpec:
    """Fill in the time zone of each `Events` column from the new rows, if the parent model has none."""
    kinds = {name: kind for name, kind in spec.columns.items() if isinstance(kind, Events) and _lacks_zone(kind)}
    if not kinds or not (batches := source.sample_uniformly(spec.features, SAMPLE_ROWS)):
        return spec
    sample = pa.Table.from_batches(batches)
    return replace(spec, columns={**spec.columns, **{name: _add_zone(name, kinds[name], sample) for name in kinds}})


def _lacks_zone(kind: Events) -> bool:
    return bool(kind.time and kind.times and not kind.zone)


def _add_zone(name: str, kind: Events, sample: pa.Table) -> Events:
    """Return `kind` with the zone of the row's time or else of the events, unless it has a zone or they have none."""
    if not (_lacks_zone(kind) and is_list(sample[name].type)):
        return kind
    events, _ = flatten_events(sample[name].combine_chunks())
    now = decode_arrow_encodings(sample[kind.time].combine_chunks())
    return replace(kind, zone=find_zone(now, *match_fields(events, kind.times[:1]).values()))


def _infer_events(name: str, given: Events, sample: pa.Table, spec: DataSpec, guess: Guess | None) -> Events:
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
    Events(age=AGE).resolve_column(name, sample[name].type)  # checks the type
    events, row = flatten_events(sample[name].combine_chunks())
    named = [*given.fields, *(key for key, _ in given.matches), *(key for key in given.kinds if key != given.time)]
    if unknown := [key for key in named if key not in match_fields(events, named)]:
        raise ConfigError(
            f"The events in column {name!r} have the fields {format_names(events)}; got {unknown[0]!r} in "
            "data.columns. Correct the name."
        )
    kind = given if guess else replace(given, zone=given.zone or "UTC")
    columns = {each: decode_arrow_encodings(sample[each].combine_chunks()) for each in sample.column_names}
    if not (given.numbers or given.categories or given.times):
        # Fields whose names differ only in letter case are one field, unless an event has both.
        spellings = {key.lower(): key for key in (*reversed(events), *named)}
        matched = match_fields(
            events, [k if not guess or _has_twin(k, events) else spellings[k.lower()] for k in events]
        )
        encoded = {key: values for key, values in events.items() if key in matched and _is_encoded(values.type)}
        kind = _guess_kinds(name, kind, matched | encoded, spec, guess) if guess else _list_by_type(kind, matched)
        kind = _choose_fields(name, kind, matched, row, spec)
        if kind.times and not (kind.time or kind.age):
            kind = _find_row_time(name, kind, spec, columns, matched[kind.times[0]], row)
        matches = _find_matches(kind, matched, {each: columns[each] for each in spec.features}, by_type=not guess)
        kind = replace(kind, matches=given.matches or tuple(matches)[:MAX_MATCHES])
    kind = _add_zone(name, kind, sample) if guess else replace(kind, zone=given.zone)
    if guess and kind.time and kind.time not in kind.kinds and is_text(columns[kind.time].type):
        found = guess(sample.select([kind.time]), spec).columns[kind.time]
        if isinstance(found, Time) and found.format not in ("", ISO):
            kind = replace(kind, kinds={**kind.kinds, kind.time: describe_parsing(found)})
    if kind.time and not kind.age_fields:
        raise ConfigError(
            f"The events in column {name!r} need a time field to compare with column {kind.time!r}; got the fields "
            f"{format_names(events)}. In data.columns, name it in times, or remove time."
        )
    return kind


def _has_twin(key: str, events: Mapping[str, pa.Array]) -> bool:
    others = (values for other, values in events.items() if other != key and other.lower() == key.lower())
    return any(pc.and_(values.is_valid(), events[key].is_valid()).true_count for values in others)


def _is_encoded(dtype: pa.DataType) -> bool:
    return bool(pa.types.is_dictionary(dtype) or isinstance(dtype, pa.BaseExtensionType))


def _find_row_time(
    name: str, kind: Events, spec: DataSpec, columns: Mapping[str, pa.Array], times: pa.Array, row: Array
) -> Events:
    """Return the events kind with `spec.valid_time` as its `time` if that is a feature, so later events are dropped.

    Raises:
        ConfigError: If `valid_time` is no feature, and an event is not before it. Without `valid_time`, if a column
            seems to be the time of prediction, and a row has events before and after it.
    """
    is_split = spec.valid_time in columns
    for column, now in columns.items():
        if not (column == spec.valid_time if is_split else ROW_TIME_NAME.fullmatch(column)):
            continue
        if not _holds_times(column, now):
            continue
        if is_split and column in spec.features:
            return replace(kind, time=column)
        zone = kind.zone or find_zone(now, times)
        days, _ = place_in_zone(kind.get_field(kind.times[0]).read_days(times), times, zone)
        ages = place_in_zone(Field(column, Time()).read_days(now), now, zone)[0][row] - days
        if is_split and (ages <= 0).any():
            raise ConfigError(
                f"The events in column {name!r} must precede their row's {column!r}; got a {kind.times[0]!r} that does "
                f"not. Add {column!r} to the features, which leaves such events out, or list the fields in "
                "data.columns."
            )
        if np.isin(row[ages < 0], row[ages > 0]).any():
            raise ConfigError(
                f"The events in column {name!r} must precede the time of prediction; got some after their row's "
                f'{column!r}. To drop those, set data.columns.{name} = {{kind = "events", time = "{column}"}}. '
                "To keep them, list the fields there instead."
            )
    return kind


def _guess_kinds(name: str, given: Events, events: Mapping[str, pa.Array], spec: DataSpec, guess: Guess) -> Events:
    """List each field by the kind that a column of its values would get. Unix times are times too."""
    fields = {key: values for key, values in events.items() if _is_scalar(get_logical_type(values.type))}
    if unused := [key for key in events if key not in fields]:
        inform(log, "column %r: the fields %s are not used, because of their types", name, format_names(unused))
    if not fields:
        raise DataError(
            f"The events in column {name!r} must have numbers, strings, Booleans or times as fields; got "
            f"{format_names(events) or 'no field'}. Convert the fields, or exclude the column."
        )
    times = [key for key in fields if key not in given.kinds and _holds_times(key, fields[key])]
    declared = {key: given.get_field(key).kind for key in fields if key in given.kinds}
    for key in times:
        values = decode_arrow_encodings(fields[key])
        is_iso = is_text(values.type) and not Field(key, Time(), spec.missing).holds_numbers(values)
        declared[key] = Time(format=ISO if is_iso else "")
    ambiguous = tuple(key for key, kind in declared.items() if getattr(kind, "amounts", ""))
    own = DataSpec(tuple(fields), columns=declared, missing=spec.missing, ambiguous=ambiguous)
    try:
        found = guess(pa.table(fields), replace(own, min_category_count=spec.min_category_count))
    except DataError as e:
        example = f'data.columns.{name} = {{kind = "events", kinds = {{FIELD = KIND}}}}'
        raise DataError(f"{e} It is a field of the events in {name!r}, so set its kind with {example}.") from None
    lists: dict[str, list[str]] = {group: [] for group in (*GROUPS.values(), "caseless")}
    kinds: dict[str, Any] = dict(given.kinds)
    for key, guessed in found.columns.items():
        values = decode_arrow_encodings(fields[key])
        kind = guessed if type(guessed) in (Number, Time, Category) else Category()  # as free text must be here
        options = describe_parsing(kind)
        groups = {GROUPS[options["kind"]]}
        # Ids, times and formatted numbers gain too little from a second reading.
        if key in found.ambiguous and isinstance(kind, Category if is_text(values.type) else Number):
            groups = {"numbers", "categories"}
        if key not in kinds and (len(options) > 1 or (len(groups) > 1 and isinstance(kind, Number))):
            kinds[key] = options
        if isinstance(kind, Category) and is_text(values.type) and _has_one_case(values):
            groups.add("caseless")
        for group in groups:
            lists[group].append(key)
    lists["caseless"] += given.caseless
    lists["lenient"] = [*given.lenient, *found.lenient, *(key for key in times if key in kinds)]
    listed: dict[str, Any] = {group: sorted({*keys}) for group, keys in lists.items()}
    return replace(given, kinds=kinds, **listed)


def _list_by_type(given: Events, events: Mapping[str, pa.Array]) -> Events:
    groups = {key: _classify(key, events[key]) for key in sorted(events)}
    listed: dict[str, Any] = {group: [key for key in groups if groups[key] == group] for group in GROUPS.values()}
    return replace(given, **listed)


def _classify(name: str, values: pa.Array) -> str:
    """Return the list of `Events` that a field's type and name suggest, or "" if its type is unsupported."""
    if _holds_times(name, values) and not (is_text(values.type) and Field(name, Time()).holds_numbers(values)):
        return "times"
    if is_text(values.type) or (is_integral_type(values.type) and IDENTIFIER_NAME.search(name)):
        return "categories"
    return "numbers" if is_number(values.type) or is_time_span(values.type) else ""


def _is_scalar(dtype: pa.DataType) -> bool:
    return bool(is_number(dtype) or is_text(dtype) or pa.types.is_temporal(dtype))


def _has_one_case(values: pa.Array) -> bool:
    """Return whether no two strings differ only in letter case."""
    texts = normalize_string_array(values.drop_null().unique().cast(pa.string())).unique()
    return len(pc.utf8_lower(texts).unique()) == len(texts)


def _holds_times(name: str, values: pa.Array) -> bool:
    """Return whether most values are dates, timestamps, ISO 8601 strings, or Unix times with the name of a time."""
    values = decode_arrow_encodings(values.drop_null()[:CLASSIFIED_VALUES])
    if pa.types.is_timestamp(values.type) or pa.types.is_date(values.type):
        return True
    if is_text(values.type) and not TIME_NAME.fullmatch(name):
        values = pc.if_else(pc.match_substring_regex(values, UNIX_TIME), None, values)
    elif not ((is_number(values.type) or is_text(values.type)) and TIME_NAME.fullmatch(name)):
        return False
    days = Field(name, Time()).read_days(values)
    return bool(np.count_nonzero((days > EPOCH_DAYS[0]) & (days < EPOCH_DAYS[1])) > len(days) / 2)


def _choose_fields(name: str, kind: Events, events: Mapping[str, pa.Array], row: Array, spec: DataSpec) -> Events:
    """Drop the numbers of too few rows, order the times, and find the age."""
    numbers = {key: kind.get_field(key, spec.missing).read_numbers(events[key]) for key in kind.numbers}
    # The scaling of a number would reveal the values of its few rows.
    if rare := [key for key, x in numbers.items() if len(np.unique(row[~np.isnan(x)])) < spec.min_stored_rows]:
        inform(log, "column %r: the fields %s are not used, because too few rows have them", name, format_names(rare))
        numbers = {key: x for key, x in numbers.items() if key not in rare}
    # A kind needs a field, and rare categories are not stored.
    categories = kind.categories if numbers or kind.categories or kind.times else rare
    # An event happens at the time that is most often present, and before its other times, such as a delivery.
    days = {key: kind.get_field(key, spec.missing).read_days(events[key]) for key in kind.times}
    times = sorted(days, key=lambda key: (np.isnan(days[key]).sum(), np.nansum(days[key]), key))
    age = kind.age
    first, second, *_ = *events, ""
    candidate = second if first in days and ATTACHED_AGE.fullmatch(second) else AGE
    if not age and candidate in numbers:
        ages = numbers[candidate]
        # Unlike a person's age, that of an event falls as its time rises.
        trends = {key: (np.sign(np.diff(ages)) * np.sign(np.diff(days[key])))[np.diff(row) == 0] for key in times}
        agreeing = [key for key in times if not (trends[key] > 0).any()]
        attached = first if candidate == second else ""
        agreeing.sort(key=lambda key: (np.isnan(days[key]).sum(), -(trends[key] < 0).sum(), key != attached))
        is_elapsed = np.count_nonzero(ages < 0) <= np.count_nonzero(ages > 0) and (agreeing or not times)
        age = candidate if is_elapsed else ""
        times = list(dict.fromkeys([*agreeing, *times])) if is_elapsed else times
    kinds = {key: each for key, each in kind.kinds.items() if key not in rare}
    kept = [tuple(key for key in keys if key != age) for keys in (numbers, categories)]
    return replace(kind, numbers=kept[0], categories=kept[1], times=tuple(times), age=age, kinds=kinds)


def _find_matches(
    kind: Events, events: Mapping[str, pa.Array], columns: Mapping[str, pa.Array], *, by_type: bool
) -> Iterator[tuple[str, str]]:
    """Yield the pairs (event field, row column) that have the same name and type, or largely the same strings."""
    for key in dict.fromkeys(key for key in (*kind.categories, *kind.numbers) if key in columns):
        field, values = kind.get_field(key), columns[key]
        if by_type:
            is_alike = _classify(key, values) == _classify(key, events[key])
        elif _holds_times(key, values):
            continue
        elif isinstance(field.kind, Category):
            is_alike = is_text(values.type) or is_integral_type(values.type)
        elif is_text(values.type):
            is_alike = bool(np.count_nonzero(~np.isnan(field.read_numbers(values))) > len(values.drop_null()) / 2)
        else:
            is_alike = (is_number(values.type) or is_time_span(values.type)) and not IDENTIFIER_NAME.search(key)
        if is_alike:
            yield key, key
    read = Field("", Category()).read_codes
    codes = {name: read(values) for name, values in columns.items() if is_text(values.type)}
    for key in (key for key in kind.categories if is_text(events[key].type)):
        own = read(events[key].drop_null())
        for name, values in codes.items():
            shared = own[np.isin(own, values)]
            if name != key and len(shared) > MIN_SHARED * len(own) and len(np.unique(shared)) >= MIN_SHARED_VALUES:
                yield key, name
