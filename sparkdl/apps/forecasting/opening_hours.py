"""Finding the hours and weekdays at which a series never has a value other than 0, such as the nights of a shop."""

from __future__ import annotations

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.apps.forecasting.frequency import DAY, WEEK
from sparkdl.apps.forecasting.panel import Panel

RECENT = 8 * WEEK
MIN_STEP = 60_000_000  # a minute
MAX_CHANCE = 1e-3  # that gaps at random explain a closed step
MIN_CYCLES = 2


def find_closed_steps(panel: Panel, series: Array, origins: Array) -> Array:
    """Return whether each of N series was recently always closed at the local times of the H steps from its origin.

    `series` is increasing.
    """
    positions = origins[:, None] + np.arange(panel.spec.horizon)
    is_closed = np.zeros(positions.shape, bool)
    step = panel.frequency.count
    if panel.frequency.unit != "microsecond" or step < MIN_STEP or DAY % step:
        return is_closed
    rows = np.flatnonzero((np.abs(panel.values) > 0) & np.isin(panel.owner, series))
    index = np.searchsorted(series, panel.owner[rows])
    ages = origins[index] - panel.position[rows]
    is_recent = (ages > 0) & (ages <= RECENT // step)
    rows = rows[is_recent]
    index = index[is_recent]
    counts = np.bincount(index, minlength=len(series))
    spans = np.zeros(len(series), np.int64)
    np.maximum.at(spans, index, ages[is_recent])
    if (counts == spans).all():
        return is_closed
    past = panel.to_local_clock(panel.owner[rows], panel.position[rows]) // step
    future = panel.to_local_clock(series.repeat(positions.shape[1]), positions.ravel()).reshape(positions.shape) // step
    for period in (DAY // step, WEEK // step):
        seen = np.unique(index * period + past % period)
        cycles = spans // period
        open_steps = np.bincount(seen // period, minlength=len(series)) * spans / period
        gap_share = (1 - counts / (open_steps + 1)).clip(1 / (open_steps + 1))
        is_sure = (cycles >= MIN_CYCLES) & (gap_share**cycles < MAX_CHANCE)
        is_closed |= is_sure[:, None] & ~np.isin(np.arange(len(series))[:, None] * period + future % period, seen)
    return is_closed
