"""The fields of events, which are parsed like the columns of a table."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.typing import Array
from sparkdl.columns.companions import add_companions
from sparkdl.columns.kinds.base import EncodedCategories, Kind, Markers
from sparkdl.columns.kinds.categories import Category
from sparkdl.columns.kinds.numeric import Number
from sparkdl.columns.kinds.times import DAY, NO_TIME, Time
from sparkdl.columns.records import columns_to_structured_array
from sparkdl.columns.vocabulary import hash_categories
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.read.event_join.plan import UTC_OFFSET
from sparkdl.read.io.arrow import get_logical_type, is_number, is_text
from sparkdl.read.io.normalize import decode_arrow_encodings, measure_lists, trim_and_mask_missing
from sparkdl.read.io.quantities import count_time_units, is_time_span
from sparkdl.read.io.values import SERIAL
from sparkdl.read.io.zones import attach_zone, to_naive_local_time

CODE_BITS = 24  # of a hash, which float32 holds exactly
MAX_EPOCH_SECONDS = 1e11  # larger numbers count milliseconds, microseconds or nanoseconds
UNIX_TIME = r"^\d{9,}(\.\d+)?$"
WRITTEN_OFFSET = r":\d\d(?:\.\d+)? ?(?P<hours>[+-]\d\d):?(?P<minutes>(?:\d\d)?)$"  # of an ISO 8601 time
UTC_NAMES = ("", "UTC", "Etc/UTC", "GMT", "+00:00")


@dataclass(frozen=True)
class Field:
    """Converts the values (M,) of one field to float64 (M,), with NaN for missing ones.

    Attributes:
        name: The name in messages.
        kind: A `Number`, `Category` or `Time`.
        missing: The strings that mean a missing value.
        is_ambiguous: Whether the values are read both as numbers and as categories.
        is_lenient: Whether a few unparsable values are missing instead of invalid.
        is_caseless: Whether categories that differ only in letter case are equal.
    """

    name: str
    kind: Kind
    missing: Markers = ()
    is_ambiguous: bool = False
    is_lenient: bool = False
    is_caseless: bool = False

    def read_numbers(self, values: pa.Array, problems: InvalidRowCollector | None = None) -> Array:
        """Convert numbers, Booleans or durations. Without a unit, durations count days."""
        if is_time_span(values.type) and not getattr(self.kind, "unit", ""):
            values = pc.divide(count_time_units(values, "h"), 24.0)
        x, _ = self._parse(values, problems)
        return x["f1" if isinstance(self.kind, Category) else "f0"]

    def read_codes(self, values: pa.Array, problems: InvalidRowCollector | None = None) -> Array:
        """Hash categories. An integer and its string, 7 and "7", hash alike."""
        _, ((distinct, which), *_) = self._parse(values, problems)
        texts = distinct.cast(pa.string())
        codes = hash_categories(pc.utf8_lower(texts) if self.is_caseless else texts) >> np.uint64(64 - CODE_BITS)
        return np.asarray(np.append(codes, np.nan).take(which))

    def read_days(self, values: pa.Array, problems: InvalidRowCollector | None = None) -> Array:
        """Convert times to days since 1970. Times without a zone count as UTC.

        Numbers are Unix times, whose unit from seconds to nanoseconds follows from their size.
        """
        kind = self.kind if isinstance(self.kind, Time) else Time()
        may_be_unix = kind.format != SERIAL and not kind.period
        if may_be_unix and is_text(values.type):  # each value is read by its own form, whatever its neighbors are
            is_unix = pc.match_substring_regex(trim_and_mask_missing(values, self.missing), UNIX_TIME)
            if is_unix.true_count and is_unix.false_count:
                parts = (pc.if_else(mask, values, None) for mask in (is_unix, pc.invert(is_unix)))
                return np.asarray(np.fmin(*(self.read_days(part, problems) for part in parts)))
        if may_be_unix and self.holds_numbers(values):
            seconds = replace(self, kind=Number()).read_numbers(values, problems)
            for _ in range(3):
                seconds = np.where(np.abs(seconds) > MAX_EPOCH_SECONDS, seconds / 1000, seconds)
            return seconds * 1e6 / DAY
        x, _ = replace(self, kind=replace(kind, zone="UTC"))._parse(values, problems)
        return np.where(x["f0"] == NO_TIME, np.nan, x["f0"] / DAY)

    def holds_numbers(self, values: pa.Array) -> bool:
        """Return whether times are Unix times, also as strings, and not dates or timestamps."""
        if not is_text(values.type):
            return is_number(values.type) or pa.types.is_null(values.type)
        first = trim_and_mask_missing(values, self.missing).drop_null()[:8]
        return bool(pc.match_substring_regex(first, UNIX_TIME).true_count > len(first) / 2)

    def _parse(self, values: pa.Array, problems: InvalidRowCollector | None) -> tuple[Array, list[EncodedCategories]]:
        column = self.kind.resolve_column(self.name, get_logical_type(values.type))
        column = replace(column, is_lenient=self.is_lenient and problems is not None)
        columns = list(add_companions([column], [self.name] if self.is_ambiguous else [], None))
        problems = problems or InvalidRowCollector(len(values))
        x, coded = columns_to_structured_array(columns, pa.record_batch({self.name: values}), self.missing, problems)
        return x, list(coded.values())


def flatten_events(lists: pa.Array) -> tuple[dict[str, pa.Array], Array]:
    """Return the fields (M,) of all events that are not null, by dotted name, and the row (M,) of each event."""
    events = lists.flatten()
    row: Array = np.repeat(np.arange(len(lists)), measure_lists(lists))
    if events.null_count:
        row = row[events.is_valid().to_numpy(zero_copy_only=False)]
        events = events.drop_null()
    return dict(_flatten_fields(events)), row


def _flatten_fields(structs: pa.Array) -> Iterator[tuple[str, pa.Array]]:
    for each, values in zip(structs.type, structs.flatten(), strict=True) if pa.types.is_struct(structs.type) else ():
        if pa.types.is_struct(each.type):
            yield from ((f"{each.name}.{name}", inner) for name, inner in _flatten_fields(values))
        else:
            yield each.name, values


def match_fields(events: dict[str, pa.Array], names: Collection[str]) -> dict[str, pa.Array]:
    """Return the decoded values of those `names` that the events have, in any letter case."""
    spellings = {name.lower(): name for name in names}
    matched: dict[str, pa.Array] = {}
    for key, values in events.items():
        if name := key if key in names else spellings.get(key.lower()):
            both = [matched.get(name, pa.nulls(len(values))), decode_arrow_encodings(values)]
            both = [each for each in both if each.null_count < len(each)] or both[1:]
            is_mixed = both[0].type != both[-1].type  # as in a list of rows from two sources
            matched[name] = pc.coalesce(*(each.cast(pa.string()) if is_mixed else each for each in both))
        elif values.null_count == len(values):  # a struct that is always null has no members
            matched |= {each: pa.nulls(len(values)) for each in names if each.startswith(f"{key}.")} | matched
    return matched


def find_zone(*columns: pa.Array) -> str:
    """Return the first time zone of the columns other than UTC, or "". Of written offsets, it is the easternmost."""
    for times in columns:
        zone = getattr(times.type, "tz", None) or ""
        if is_text(times.type) and len(offsets := (offsets := read_utc_offsets(times))[offsets != 0]):
            hours, minutes = divmod(round(1440 * abs(offsets.max())), 60)
            zone = f"{'+' if offsets.max() > 0 else '-'}{hours:02}:{minutes:02}"
        if zone not in UTC_NAMES:
            return zone
    return ""


def place_in_zone(days: Array, written: pa.Array, zone: str) -> tuple[Array, Array]:
    """Correct the result of `read_days` for the times without a zone, which are in `zone`. Also return UTC offsets."""
    offsets = read_utc_offsets(written)
    if zone in UTC_NAMES or is_number(written.type) or getattr(written.type, "tz", None):
        return days, offsets
    local = pa.array((np.nan_to_num(days) * DAY).round().astype(np.int64), pa.timestamp("us"))
    shifts = read_utc_offsets(attach_zone(local, zone))
    if is_text(written.type):
        shifts *= ~np.asarray(pc.match_substring_regex(written.cast(pa.large_string()), UTC_OFFSET).fill_null(False))
    return days - shifts, offsets + shifts


def read_utc_offsets(times: pa.Array) -> Array:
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
