"""Finding the hours and weekdays at which a series never has a value, such as the nights of a shop."""

from __future__ import annotations

import numpy as np

from sparkdl._typing import Array
from sparkdl.tasks._forecasting.frequency import DAY, WEEK
from sparkdl.tasks._forecasting.panel import Panel

RECENT = 8 * WEEK
MIN_STEP = 60_000_000  # a minute
MAX_CHANCE = 1e-3  # that gaps at random explain a closed step
MIN_CYCLES = 2


def find_closed_steps(panel: Panel, series: Array, positions: Array) -> Array:
    """Return whether each of N series has recently always been closed at the local times of its positions (N, H)."""
    is_closed = np.zeros(positions.shape, bool)
    step = panel.frequency.count
    if panel.frequency.unit != "microsecond" or step < MIN_STEP or DAY % step:
        return is_closed
    ends = panel.ends[panel.owner]
    is_recent = ~np.isnan(panel.values) & (panel.position >= ends - RECENT // step)
    rows = np.flatnonzero(is_recent & np.isin(panel.owner, series))
    index = np.searchsorted(series, panel.owner[rows])
    counts = np.bincount(index, minlength=len(series))
    spans = panel.ends[series] - panel.position[rows[np.cumsum(counts) - counts]]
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
