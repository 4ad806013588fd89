"""The join in memory: one sort of the events, and a binary search for each row."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.limits import check_memory
from sparkdl._base.typing import Array
from sparkdl.data.schema import require_columns_exactly_once
from sparkdl.errors import DataError
from sparkdl.read.event_join import plan
from sparkdl.read.event_join.plan import DAY, HOUR, EventJoin
from sparkdl.read.io.arrow import is_text
from sparkdl.read.io.in_memory import to_arrow_table
from sparkdl.read.io.normalize import decode_arrow_encodings, null_mask, parse_times, trim_and_mask_missing
from sparkdl.read.io.zones import attach_zone, normalize_zone, to_naive_local_time

CHUNK_EVENTS = 1 << 18  # per chunk of the result, which bounds the temporary arrays
UTC_NAMES = ("UTC", "Etc/UTC", "GMT", "+00:00")


def collect_histories(join: EventJoin, row_data: Any, event_data: Any) -> pa.ChunkedArray:
    """Return the list of events of each row. `row_data` and `event_data` are pandas DataFrames or Arrow tables."""
    rows, _ = _read_columns(row_data, join.time, join.key)
    names = [*join.event_key, *(join.fields or ())]
    events, categoricals = _read_columns(event_data, join.event_time, names, join.fields is None)
    types = [{name: values.type for name, values in each.items()} for each in (rows, events)]
    fields = join.select_fields(types[1])
    if not events.keys() >= {*fields}:
        events, categoricals = _read_columns(event_data, join.event_time, [*join.event_key, *fields])
    clock, delay = join.choose_clock(*types)
    codes = _encode_keys(join, rows, events, join.choose_key_forms(*types))
    now, stamps = rows[join.time], events[join.event_time]
    row_codes, event_codes = np.split(codes, [len(now)])  # views
    _check_keys(join, row_codes, event_codes, rows, events)
    if clock == "time":
        zones = [each for each in (join.zone, getattr(now.type, "tz", ""), getattr(stamps.type, "tz", "")) if each]
        zone = normalize_zone(zones[0]) if zones else "UTC"
        written = {"rows": now, "events": stamps}
        kinds = {name: events[name].type for name in fields}
        if not zones and join.compares_local_clocks(lambda table, pattern: _holds(written[table], pattern), kinds):
            now, stamps = _drop_offsets(now), _drop_offsets(stamps)
            events |= {name: _drop_offsets(events[name]) for name in fields}
        now, _, _ = _read_times(join.time, now, zone)
        times, stamps, lags = _read_times(join.event_time, stamps, zone)
        has_zone = zones and (plan.list_zoned(kinds) or any(_holds(events[name], plan.ANY_OFFSET) for name in kinds))
        if stamps.type.tz or has_zone:
            # The model compares the fields with this time plus the age, and ends their dates in its zone.
            local = join.zone or next((each for each in zones if each not in UTC_NAMES), "UTC")
            stamps = times.cast(pa.timestamp("us", local))
        lags = np.where(_find_dates(times, event_codes, zone), DAY - 1, lags)
    else:
        now, times, lags = now.cast(clock, safe=False), stamps.cast(clock, safe=False), 0
        join.check_units(*([*pc.min_max(each).as_py().values()] for each in (now, times)))
    codes[pa.concat_arrays([now, times]).is_null(nan_is_null=True).to_numpy(zero_copy_only=False)] = -1
    now, times = now.fill_null(0).to_numpy(), times.fill_null(0).to_numpy()
    known = times + lags

    ties = [events[name] for name in fields if not pa.types.is_null(events[name].type)]
    sortable = pa.table({str(i): values for i, values in enumerate([event_codes, known, *ties])})
    order = pc.sort_indices(sortable, [(name, "ascending") for name in sortable.column_names]).to_numpy()
    event_codes = event_codes[order]
    first = np.searchsorted(event_codes, row_codes, "left")
    last = np.where(row_codes < 0, first, np.searchsorted(event_codes, row_codes, "right"))
    stops = _bisect(known[order], now - delay, first, last)
    counts = np.minimum(stops - first, join.latest)
    width = 16 + sum(events[name].nbytes for name in fields) // max(len(times), 1)
    check_memory(int(counts.sum()) * width, f"{counts.sum():,} attached events", "Lower latest, or join on Spark.")

    # A categorical keeps its type, which tells `fit` that its numbers are codes.
    attached = [_shrink(events[name]).dictionary_encode() if name in categoricals else events[name] for name in fields]
    chunks = []
    bounds = np.flatnonzero(np.diff(np.cumsum(counts) // CHUNK_EVENTS)) + 1
    for chunk in np.split(np.arange(len(now)), bounds):
        offsets = np.concatenate([[0], np.cumsum(counts[chunk])])
        taken = order[np.arange(offsets[-1]) + np.repeat(stops[chunk] - offsets[1:], counts[chunk])]
        ages = (np.repeat(now[chunk], counts[chunk]) - times[taken]) / (DAY if clock == "time" else 1)
        members = [stamps.take(taken), pa.array(ages), *(_shrink(each.take(taken)) for each in attached)]
        structs = pa.StructArray.from_arrays(members, [join.event_time, join.name_age(fields), *fields])
        chunks.append(pa.ListArray.from_arrays(offsets, structs))
    return pa.chunked_array(chunks)


def _read_columns(
    data: Any, time: str, names: Sequence[str], reads_all: bool = False
) -> tuple[dict[str, pa.Array], list[str]]:
    """Read the time and the named columns, and optionally all others, as plain arrays. Also list the categoricals."""
    names = [time, *names]
    present = data.column_names if isinstance(data, pa.Table) else list(getattr(data, "columns", ()))
    others = [name for name in present if isinstance(name, str) and name.lower() not in map(str.lower, names)]
    names = list(dict.fromkeys([*names, *(others if reads_all else ())]))
    table = to_arrow_table(data, names)
    require_columns_exactly_once(names, table.column_names)
    if getattr(table[time].type, "extension_name", "") == "pandas.period":
        raise DataError(f"column {time!r} holds periods. Use dt.start_time for rows, and dt.end_time for events.")
    columns = {}
    for name in names:
        values = table[name].cast(pa.large_string()) if is_text(table[name].type) else table[name]
        values = decode_arrow_encodings(values.combine_chunks())
        if pa.types.is_timestamp(values.type):  # Spark's precision
            values = values.cast(pa.timestamp("us", values.type.tz), safe=False)
        columns[name] = values
    if pa.types.is_floating(table[time].type) and table[time].null_count == len(table):  # as pandas types no values
        columns[time] = pa.nulls(len(table))
    categoricals = [name for name in names if pa.types.is_dictionary(table[name].type) and not table[name].type.ordered]
    return columns, categoricals


def _shrink(values: pa.Array) -> pa.Array:
    return values.cast(pa.string()) if is_text(values.type) else values


def _read_times(name: str, values: pa.Array, zone: str) -> tuple[pa.Array, pa.Array, Any]:
    """Parse a time column. Return its microseconds in UTC, its timestamps, and its uncertainty in microseconds.

    The uncertainty is how much later the true time may be, such as almost a day for a date.
    """
    if getattr(values.type, "tz", None):
        return values.cast(pa.int64()), values, 0
    if not is_text(values.type):
        local = values.cast(pa.timestamp("us"))
        return attach_zone(local, zone).cast(pa.int64()), local, (DAY - 1) * pa.types.is_date(values.type)
    texts = trim_and_mask_missing(values, plan.NO_TIME)
    parsed = parse_times(pc.if_else(pc.match_substring_regex(texts, plan.ISO_TIME), texts, None), "UTC")
    if parsed.null_count > texts.null_count:
        raise DataError(plan.BAD_TIME.format(name) + repr(texts.filter(parsed.is_null()).drop_null()[0].as_py()))
    has_offset = pc.match_substring_regex(texts, plan.UTC_OFFSET)
    micros = pc.if_else(has_offset, parsed.cast(pa.int64()), attach_zone(parsed, zone).cast(pa.int64()))
    is_date = pc.match_substring_regex(texts, plan.ISO_DATE).fill_null(False).to_numpy(zero_copy_only=False)
    return micros, pc.if_else(has_offset, to_naive_local_time(parsed, zone), parsed), (DAY - 1) * is_date


def _holds(values: pa.Array, pattern: str) -> bool:
    return is_text(values.type) and pc.match_substring_regex(values, pattern).true_count > 0


def _drop_offsets(values: pa.Array) -> pa.Array:
    return pc.replace_substring_regex(values, plan.ANY_OFFSET, r"\1") if is_text(values.type) else values


def _find_dates(micros: pa.Array, codes: Array, zone: str) -> Array:
    """Return a mask (M,) of the events whose timestamp may stand for a date. `codes` are their keys.

    These are the midnights in `zone` or in UTC, unless over a third of the key's earlier events on a full hour are at
    other hours. Later events play no part, so they cannot change a history.
    """
    micros = micros.fill_null(1)
    times, local = micros.to_numpy(), to_naive_local_time(micros, zone).cast(pa.int64()).to_numpy()
    is_date, is_hour = ((times % unit == 0) | (local % unit == 0) for unit in (DAY, HOUR))
    if is_date.any() and (is_hour & ~is_date).any():
        at = np.flatnonzero(is_hour)[np.lexsort((times[is_hour], codes[is_hour]))]
        votes = np.cumsum(np.append(0, np.where(is_date[at], -1, 2)))
        first, last = (np.searchsorted(codes[at], codes[is_date], side) for side in ("left", "right"))
        is_date[np.flatnonzero(is_date)] = votes[_bisect(times[at], times[is_date], first, last)] <= votes[first]
    return np.asarray(is_date)


def _check_keys(
    join: EventJoin, row_codes: Array, event_codes: Array, rows: dict[str, pa.Array], events: dict[str, pa.Array]
) -> None:
    """Raise DataError if the rows have many keys, and none of them is the key of an event."""
    keys = np.flatnonzero(np.bincount(row_codes[row_codes >= 0]))
    if len(keys) >= plan.MIN_UNMATCHED_KEYS and (event_codes >= 0).any() and not np.isin(keys, event_codes).any():
        row_key = [rows[name][np.argmax(row_codes >= 0)].as_py() for name in join.key]
        join.refuse_unmatched_keys(
            row_key, [events[name][np.argmax(event_codes >= 0)].as_py() for name in join.event_key]
        )


def _encode_keys(
    join: EventJoin, rows: dict[str, pa.Array], events: dict[str, pa.Array], forms: Sequence[str]
) -> Array:
    """Return a key code for each row and then each event. Equal keys share a code, and missing ones get -1."""
    codes: Any = None
    for name, event_name, form in zip(join.key, join.event_key, forms, strict=True):
        both = [each if form == "same" else _format_key(each, form) for each in (rows[name], events[event_name])]
        own = _encode(pa.concat_arrays(both))
        if codes is not None:
            own = _encode(pa.array(codes * len(own) + own, mask=(codes < 0) | (own < 0)))
        codes = own
    return np.asarray(codes)


def _encode(values: pa.Array) -> Array:
    if is_text(values.type):
        values = pc.if_else(pc.equal(pc.utf8_trim(values, " "), ""), None, values)
    return np.where(null_mask(values), -1, values.dictionary_encode().indices.fill_null(0)).astype(np.int64)


def _format_key(values: pa.Array, form: str) -> pa.Array:
    texts = values.cast(pa.large_string())
    if pa.types.is_floating(values.type):  # pandas stores integers with nulls as floats
        is_whole = pc.and_(pc.equal(pc.floor(values), values), pc.less(pc.abs(values), 2.0**63))
        digits = values.cast(pa.int64(), safe=False).cast(pa.large_string())
        texts = pc.if_else(pc.is_nan(values), None, pc.if_else(is_whole, digits, texts))
    return pc.replace_substring_regex(texts, plan.WHOLE_NUMBER, r"\1") if form == "number" else texts


def _bisect(times: Array, cutoffs: Array, low: Array, high: Array) -> Array:
    """Return the first position (N,) in each sorted range `times[low:high]` that is at or after its cutoff."""
    while (is_open := low < high).any():
        middle = (low + high) // 2
        is_before = is_open & (times.take(middle, mode="clip") < cutoffs)
        low, high = np.where(is_before, middle + 1, low), np.where(is_before, high, middle)
    return low
