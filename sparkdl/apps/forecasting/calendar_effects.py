"""Seasons that are longer than the window, such as the year in daily data."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.apps.forecasting.frequency import DAY, WEEK, Frequency
from sparkdl.apps.forecasting.outliers import remove_spikes
from sparkdl.apps.forecasting.panel import Panel
from sparkdl.apps.forecasting.seasons import estimate_profile

MAX_WEEK_STEPS = 2016  # five minutes each
MIN_CYCLES = 1.5  # that a series must cover for a cycle to be fitted
MIN_ACTIVE_SHARE = 0.25  # of a series' values that exceed its lowest; rarer sales show no calendar
MAX_DEVIATIONS = 5  # mean absolute deviations; bounds what a spike adds to the short season
DAYS_BEFORE_MONTH = np.cumsum([0, 31, 28, 31, 30, 31, 30, 31, 31, 30, 31, 30])


class Cycle(NamedTuple):
    """A calendar cycle. `count_cells` maps a clock reading to `cycle * period + phase`, and `cycles` are used."""

    period: int
    cycles: int
    count_cells: Callable[[Array], Array]
    is_smooth: bool = True


def list_cycles(frequency: Frequency, season: int) -> list[Cycle]:
    """List the cycles that the season of `season` steps does not cover."""
    step = {"microsecond": frequency.count, "weekday": frequency.count * DAY}.get(frequency.unit, WEEK)
    cycles = []
    if step < DAY and not WEEK % step and season < WEEK // step <= MAX_WEEK_STEPS:
        cycles.append(Cycle(WEEK // step, 16, lambda clock: clock // step))
    if step <= DAY and season * step < 300 * DAY:
        cycles.append(Cycle(31, 36, partial(_count_by_day, _count_days_of_months)))
        cycles.append(Cycle(365, 10, partial(_count_by_day, _count_days_of_years)))
        cycles.append(Cycle(12 * 35, 10, partial(_count_by_day, _count_weekdays_of_months), is_smooth=False))
    return cycles


def _count_by_day(count_cells: Callable[[Array], Array], clock: Array) -> Array:
    """Return `count_cells(clock)`, computed once per day, because calendar arithmetic is slow and days repeat."""
    days = clock // DAY
    if not days.size or np.ptp(days) >= days.size:
        return count_cells(clock)
    return np.asarray(count_cells(np.arange(days.min(), days.max() + 1) * DAY)[days - days.min()])


def _split_months(clock: Array) -> tuple[Array, Array]:
    """Return the months since 1970, and the 0-based day of the month."""
    days = (clock // DAY).astype("datetime64[D]")
    months = days.astype("datetime64[M]")
    return months.astype(np.int64), (days - months).astype(np.int64)


def _count_days_of_years(clock: Array) -> Array:
    """February 29 shares the cell of March 1."""
    months, day = _split_months(clock)
    return np.asarray(months // 12 * 365 + DAYS_BEFORE_MONTH[months % 12] + day)


def _count_days_of_months(clock: Array) -> Array:
    """The second half of a month is counted back from its end, so that all last days share a phase."""
    months, day = _split_months(clock)
    length = Frequency("month", 1).shift(clock - day * DAY, np.ones(1, np.int64), np.zeros(1, np.int64)) - clock
    return np.asarray(months * 31 + np.where(day < 15, day, 31 - length // DAY))


def _count_weekdays_of_months(clock: Array) -> Array:
    """A phase is a day such as the fourth Thursday of November."""
    months, day = _split_months(clock)
    return np.asarray(months * 35 + day // 7 * 7 + clock // DAY % 7)


class _Effect(NamedTuple):
    """A cycle's effects (1 + N, cycles * period) in N series. Row 0 is zero, and `rows` maps each series to its row."""

    cycle: Cycle
    rows: Array
    first_cycles: Array
    values: Array

    def look_up(self, series: Array, clock: Array) -> Array:
        """Return the effects at these times. Those outside the fitted cycles take the nearest one's."""
        period = self.cycle.period
        cycles, phases = np.divmod(self.cycle.count_cells(clock), period)
        cycles = (cycles - self.first_cycles[series]).clip(0, self.values.shape[1] // period - 1)
        return np.asarray(self.values[self.rows[series], cycles * period + phases])


class CalendarEffects:
    """The additive effects of the calendar on each series, estimated from its values before the position in `limits`.

    Attributes:
        of_rows: The effect on each row of the panel.
    """

    def __init__(self, panel: Panel, cycles: list[Cycle], season: int, limits: Array) -> None:
        self._panel = panel
        self._effects = list[_Effect]()
        self.of_rows = np.zeros(len(panel.values))
        if not cycles:
            return
        rows = _select_active_rows(panel, limits)
        owner = panel.owner[rows]
        phases = owner * season + panel.position[rows] % season
        if len(limits) * season > len(rows):  # most numbers would be unused
            phases = np.unique(phases, return_inverse=True)[1]
        clock = panel.clock[rows]
        for cycle in cycles if len(rows) else ():
            cells = cycle.count_cells(clock)
            if np.ptp(cells) + 1 < MIN_CYCLES * cycle.period:
                continue
            adjusted = _remove_season(phases, panel.values[rows] - self.of_rows[rows])
            effect = _fit_effect(cycle, len(limits), owner, cells, adjusted)
            if effect is not None:
                self._effects.append(effect)
                self.of_rows += effect.look_up(panel.owner, panel.clock)

    def look_up(self, series: Array, positions: Array) -> Array:
        """Return the effects at the positions (N, T) of N series."""
        total = np.zeros(positions.shape)
        if self._effects:
            clock = self._panel.to_clock(series[:, None], positions)
            for effect in self._effects:
                total += effect.look_up(series[:, None], clock)
        return total


def _select_active_rows(panel: Panel, limits: Array) -> Array:
    rows = np.flatnonzero((panel.position < limits[panel.owner]) & ~np.isnan(panel.values))
    owner = panel.owner[rows]
    lowest = np.full(len(limits), np.inf)
    np.minimum.at(lowest, owner, panel.values[rows])
    return rows[_average_by(owner, panel.values[rows] > lowest[owner]) >= MIN_ACTIVE_SHARE]


def _average_by(groups: Array, values: Array) -> Array:
    """Return the mean of each value's group."""
    return np.asarray((np.bincount(groups, values) / np.bincount(groups).clip(1))[groups])


def _remove_season(phases: Array, values: Array) -> Array:
    """Subtract the short season, which the network models, so that it does not count as noise."""
    rest = values - _average_by(phases, values)
    limit = MAX_DEVIATIONS * _average_by(phases, np.abs(rest))
    return np.asarray(rest + _average_by(phases, rest - rest.clip(-limit, limit)))


def _fit_effect(cycle: Cycle, count: int, owner: Array, cells: Array, values: Array) -> _Effect | None:
    """Fit the series in which at least half of the phases recur. Rows are sorted by series and time."""
    period = cycle.period
    last_cycles = np.zeros(count, np.int64)
    numbers = cells // period
    last_cycles[owner] = numbers
    ages = last_cycles[owner] - numbers
    is_new_cell = (np.diff(cells, prepend=0) != 0) | (np.diff(owner, prepend=-1) != 0)
    is_fitted = np.bincount(owner, is_new_cell & (ages < cycle.cycles), count) >= MIN_CYCLES * period
    if not is_fitted.any():
        return None
    is_used = is_fitted[owner] & (ages < cycle.cycles)
    cycles = int(ages[is_used].max()) + 1
    rows = np.cumsum(is_fitted) * is_fitted
    at = ((rows[owner] * cycles - 1 - ages) * period + cells - numbers * period)[is_used]
    size = rows.max() * cycles * period
    counts = np.bincount(at, minlength=size)
    means = np.bincount(at, values[is_used], size) / np.where(counts > 0, counts, np.nan)
    cleaned = remove_spikes(means.reshape(-1, cycles * period), period)
    profile = estimate_profile(cleaned.reshape(-1, cycles, period), is_smooth=cycle.is_smooth)
    effects = np.tile(profile.values, cycles) * profile.scale(profile.levels)
    return _Effect(cycle, rows, last_cycles + 1 - cycles, np.pad(effects, ((1, 0), (0, 0))))
