"""The regular grid of times on which series are observed: inferring it, and stepping along it."""

from __future__ import annotations

import datetime as dt
import re
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple
from zoneinfo import ZoneInfo, available_timezones

import numpy as np
import pyarrow as pa

from sparkdl._base.limits import MAX_INTEGER, check_limit
from sparkdl._base.typing import Array
from sparkdl.errors import ConfigError, DataError
from sparkdl.read.io.zones import to_naive_local_time
from sparkdl.tasks.history_spec import HistorySpec
from sparkdl.tasks.time_columns import convert_times, find_placeholders, restore_times

SECOND = 10**6
HOUR = 3600 * SECOND
DAY = 24 * HOUR
WEEK = 7 * DAY
ALIASES = {
    "": ("integer", 1),
    "s": ("microsecond", SECOND),
    "min": ("microsecond", 60 * SECOND),
    "h": ("microsecond", HOUR),
    "D": ("microsecond", DAY),
    "W": ("microsecond", WEEK),
    "B": ("weekday", 1),
    "M": ("month", 1),
    "Q": ("month", 3),
    "Y": ("month", 12),
}
# Other names that pandas has or had. An anchor, as in "W-SUN", follows from the times.
SPELLINGS = {"S": "s", "T": "min", "Min": "min", "H": "h", "d": "D", "w": "W", "b": "B", "A": "Y"}
FREQUENCY = re.compile(r"([1-9]\d*)?(?:B?([MQYA])[SE]?(?:-[A-Z]{3})?|([Ww])(?:-[A-Z]{3})?|([mM]in|[sSThHDdBb]))?")
# Units, and whether they follow the local clock.
CANDIDATES = tuple((unit, is_local) for unit in ("month", "microsecond", "weekday") for is_local in (True, False))
# Among the counts of distances, the numbers of times that are not midnight in UTC and on the local clock.
AFTER_UTC_MIDNIGHT = ("", False, 0)
AFTER_LOCAL_MIDNIGHT = ("", True, 0)
ON_BUSINESS_DAYS = ("", False, 1)  # and the number of monthly steps that only business days explain
COMMON_ZONES = ("America/New_York", "America/Chicago", "America/Los_Angeles", "Europe/London", "Europe/Berlin")
# In place of a day of the month: its last and its first business day.
BUSINESS_END = 31
BUSINESS_START = -1
MAX_BUSINESS_SHIFT = 4  # days, by which a weekend and holidays may move them
MAX_SEASON = 1440
MAX_COUNTED_STEPS = 1000  # distinct distances per chunk of rows; regular series have only a few
MIN_REGULAR_SHARE = 0.1  # of the distances between consecutive rows that must be exactly one step


class Times(NamedTuple):
    """Integers, or microseconds since 1970. `zone` is empty unless they are instants."""

    values: Array
    zone: str
    is_integer: bool


def read_times(rows: pa.Table, spec: HistorySpec, time_format: str) -> Times:
    """Convert the time column. Raise DataError if it holds something else, or a placeholder such as 9999-12-31."""
    name = str(spec.order)
    column = convert_times(rows[name].chunk(0), name, time_format)
    if pa.types.is_integer(column.type):
        return Times(column.cast(pa.int64()).to_numpy(), "", True)
    if not (pa.types.is_timestamp(column.type) or pa.types.is_date(column.type)):
        raise DataError(f"column {name!r} must hold timestamps, dates or integers; got {column.type}. Convert it.")
    if len(placeholders := find_placeholders(column)):
        row = int(placeholders[0])
        owner = "".join(f" for {key} {rows[key][row].as_py()!r}" for key in spec.keys)
        raise DataError(
            f"column {name!r} must hold real times; got {column[row : row + 1].cast(pa.string())[0]}{owner}. Correct "
            "or drop the row."
        )
    zone = getattr(column.type, "tz", None)
    return Times(column.cast(pa.timestamp("us", zone), safe=False).cast(pa.int64()).to_numpy(), zone or "", False)


def write_times(times: Times, like: pa.Array, time_format: str) -> pa.Array:
    """Convert times to the type of the column that they were read from."""
    values = pa.array(times.values)
    if not times.is_integer:
        values = values.cast(pa.timestamp("us", times.zone or None))
    return restore_times(values, like, time_format)


@dataclass(frozen=True)
class Frequency:
    """A step of `count` units.

    Attributes:
        unit: "integer", "microsecond", "weekday" or "month".
        count: Number of units per step.
        is_local: Whether steps follow the local clock, so that a day has 23 hours when daylight saving time begins.
        zone: The time zone of that clock. If empty, it is the time column's.
        is_business: Whether a monthly series that fits both a fixed day and business days follows the latter.
    """

    unit: str
    count: int
    is_local: bool = False
    zone: str = ""
    is_business: bool = field(default=False, kw_only=True)

    def __str__(self) -> str:
        for alias, (unit, size) in reversed(ALIASES.items()):
            if unit == self.unit and self.count % size == 0:
                return f"{self.count // size}{alias}"
        return f"{self.count / SECOND:g}s"

    @property
    def season(self) -> int | None:
        """Steps in the shortest calendar cycle, 1 if there is none, or None for integer times."""
        if self.unit == "integer":
            return None
        cycles = {"month": [12], "weekday": [5], "microsecond": [DAY, HOUR, 60 * SECOND, WEEK, 52 * WEEK]}[self.unit]
        steps = (cycle // self.count for cycle in cycles if cycle % self.count == 0)
        return next((n for n in steps if 1 < n <= MAX_SEASON), 1)

    def count_days(self, steps: int) -> float:
        """Return the most days that this many steps span, or 0 for integer times."""
        units = steps * self.count
        days = {"integer": 0, "microsecond": units / DAY, "weekday": units + 2 * (units // 5), "month": 31 * units}
        return days[self.unit]

    def to_clock(self, times: Times) -> Array:
        """Convert times to the clock that the frequency uses: local time or UTC."""
        if not (self.is_local and times.zone):
            return times.values
        local = to_naive_local_time(pa.array(times.values), self.zone or times.zone)
        return np.asarray(local.cast(pa.int64()))

    def from_clock(self, clock: Array, like: Times) -> Times:
        """Invert `to_clock`."""
        times = like._replace(values=clock)
        for _ in range(2):  # the first estimate can be on the wrong side of a change of the UTC offset
            times = times._replace(values=times.values + clock - self.to_clock(times))
        return times

    def count_units(self, clock: Array) -> Array:
        """Count the whole units since 1970."""
        if self.unit == "month":
            return clock.astype("datetime64[us]").astype("datetime64[M]").astype(np.int64)
        if self.unit == "weekday":
            return np.busday_count(np.datetime64(0, "D"), (clock // DAY).astype("datetime64[D]"))
        return clock

    def shift(self, clock: Array, steps: Array, day: Array) -> Array:
        """Move by whole steps. Monthly steps land on the 0-based `day` of the month, or at the latest on its end."""
        units = self.count_units(clock) + steps * self.count
        if self.unit == "month":
            days = np.minimum(_find_first_days(units) + np.maximum(day, 0), _find_first_days(units + 1) - 1)
            weekday = _find_weekdays(days)
            days -= ((day == BUSINESS_END) & (weekday > 4)) * (weekday - 4)
            days += ((day == BUSINESS_START) & (weekday > 4)) * (7 - weekday)
        elif self.unit == "weekday":
            days = np.busday_offset(np.datetime64(0, "D"), units).astype(np.int64)
        else:
            return np.asarray(units)
        return np.asarray(days * DAY + clock % DAY)


def find_days_of_month(clock: Array) -> tuple[Array, Array]:
    """Return the 0-based day of the month, and whether it is the last."""
    months = Frequency("month", 1).count_units(clock)
    return clock // DAY - _find_first_days(months), clock // DAY + 1 == _find_first_days(months + 1)


def find_business_bounds(clock: Array) -> tuple[Array, Array]:
    """Return whether each time may be on the first, and on the last business day of its month."""
    months = Frequency("month", 1).count_units(clock)
    days = clock // DAY
    is_open = _find_weekdays(days) <= 4
    is_early = days - _find_first_days(months) <= MAX_BUSINESS_SHIFT
    return is_open & is_early, is_open & (_find_first_days(months + 1) - 1 - days <= MAX_BUSINESS_SHIFT)


def _find_weekdays(days: Array) -> Array:
    return np.asarray((days + 3) % 7)  # 0 is Monday


def _find_first_days(months: Array) -> Array:
    return months.astype("datetime64[M]").astype("datetime64[D]").astype(np.int64)


def parse_frequency(text: str) -> tuple[str, int]:
    """Return the unit and the count of a frequency such as "15min". Raise ConfigError if it is unknown."""
    match = FREQUENCY.fullmatch(text)
    if not text or match is None:
        raise ConfigError(
            f"frequency must be a multiple of {', '.join(filter(None, ALIASES))}, such as '15min', or a number for "
            f"integer times; got {text!r}."
        )
    alias = match[2] or match[3] or match[4] or ""
    unit, size = ALIASES[SPELLINGS.get(alias, alias)]
    multiple = int(match[1] or 1)
    check_limit("The number in frequency", multiple, MAX_INTEGER // size)
    return unit, size * multiple


def count_distances(times: Times, starts: Array) -> Counter[tuple[str, bool, int]]:
    """Count the distances between a series' consecutive rows, by candidate unit and clock.

    Distance 0 counts the pairs of rows that no whole number of units separates.
    """
    is_pair = np.ones(len(times.values) - 1, bool)
    is_pair[starts[1:-1] - 1] = False
    counts = Counter[tuple[str, bool, int]]()
    for unit, is_local in [("integer", False)] if times.is_integer else CANDIDATES:
        grid = Frequency(unit, 1, is_local)
        clock = grid.to_clock(times)
        counts[AFTER_LOCAL_MIDNIGHT if is_local else AFTER_UTC_MIDNIGHT] = int(np.count_nonzero(clock % DAY))
        distances = np.diff(grid.count_units(clock))
        if unit in ("month", "weekday"):
            distances[np.diff(clock % DAY) != 0] = 0
        if unit == "month":
            day, is_last = find_days_of_month(clock)
            is_first, is_final = find_business_bounds(clock)
            is_business = (is_first[1:] & is_first[:-1]) | (is_final[1:] & is_final[:-1])
            is_moved = (np.diff(day) != 0) & ~is_last[1:] & ~is_last[:-1]
            distances[is_moved & ~is_business] = 0
            counts[ON_BUSINESS_DAYS] += is_local * int(np.count_nonzero(distances[is_moved & is_pair]))
        values, found = np.unique(np.abs(distances[is_pair]), return_counts=True)
        for i in np.argsort(-found, kind="stable")[:MAX_COUNTED_STEPS]:
            counts[unit, is_local, int(values[i])] = int(found[i])
    return counts


def choose_frequency(
    counts: Mapping[tuple[str, bool, int], int], zone: str, given: str | None
) -> tuple[Frequency, bool]:
    """Choose the grid on which most consecutive rows are one step apart. Also return whether enough of them are."""
    wanted = None if given is None else parse_frequency(given)
    # UTC dates, seen from another time zone. London's dates in winter are midnight on both clocks, and are local.
    is_utc = bool(counts.get(AFTER_LOCAL_MIDNIGHT)) and not counts.get(AFTER_UTC_MIDNIGHT)
    options = []
    for unit, is_local in (("integer", False), *CANDIDATES):
        found = {key[2]: n for key, n in counts.items() if key[:2] == (unit, is_local) and key[2]}
        if wanted is not None and wanted[0] == unit:
            step = wanted[1]
        elif wanted is None and found and not (unit == "weekday" and counts.get((unit, is_local, 0))):
            # With many gaps, a multiple of the step can be the most frequent distance.
            mode = max(sorted(found), key=found.__getitem__)
            step = min(distance for distance, n in found.items() if mode % distance == 0 and 4 * n >= found[mode])
        else:
            continue
        is_usual = is_local == ((unit != "microsecond" or step >= DAY) and not is_utc)
        preference = (found.get(step, 0), unit == "month", unit != "weekday", is_usual)
        options.append((preference, Frequency(unit, step, is_local, zone)))
    if not options:
        raise DataError("Forecasting needs a series with at least two different times; got none. Check the columns.")
    (regular, *_), best = max(options, key=lambda option: option[0])
    if best.unit == "month" and (counts.get(ON_BUSINESS_DAYS) or "B" in (given or "").partition("-")[0]):
        best = replace(best, is_business=True)
    pairs = sum(n for key, n in counts.items() if key[:2] == (best.unit, best.is_local))
    return best, wanted is not None or regular >= MIN_REGULAR_SHARE * pairs


def find_zone_of_midnights(instants: Iterable[int]) -> str | None:
    """Return a time zone in which all these instants are midnight, if there is one."""
    times = [dt.datetime.fromtimestamp(0, dt.UTC) + dt.timedelta(microseconds=each) for each in instants]
    for name in (*COMMON_ZONES, *sorted(available_timezones())):
        if all(time.astimezone(ZoneInfo(name)).time() == dt.time() for time in times):
            return name
    return None


def sum_autocorrelations(series: Iterable[Array]) -> Array:
    """Sum the autocorrelations (MAX_SEASON + 2,) of the detrended series, with NaN in gaps. Entry 0 counts them."""
    total = np.zeros(MAX_SEASON + 2)
    for y in series:
        t = np.flatnonzero(~np.isnan(y))
        if len(t) < 8 or np.ptp(y[t]) == 0:
            continue
        residuals = np.nan_to_num(y - np.polyval(np.polyfit(t, y[t], 1), np.arange(len(y))))
        products = np.fft.irfft(np.abs(np.fft.rfft(residuals, 2 * len(y))) ** 2)[: min(len(y) // 2 + 2, len(total))]
        total[: len(products)] += products / (products[0] or 1)
    return total


def choose_season(autocorrelations: Array, values: int) -> int:
    """Return the first lag with about the highest peak of the autocorrelation, or 1 if no peak stands out."""
    r = autocorrelations / (autocorrelations[0] or 1)
    lags = np.arange(2, len(r) - 1)
    least = max(0.2, 3 / values**0.5)  # three standard errors of the autocorrelation of noise
    is_clear = (r[lags] > least) & (r[lags] - np.minimum.accumulate(r)[lags] > 0.2)
    peaks = lags[is_clear & (r[lags] > r[lags - 1]) & (r[lags] >= r[lags + 1])]
    return int(peaks[r[peaks] >= 0.9 * r[peaks].max()][0]) if len(peaks) else 1
