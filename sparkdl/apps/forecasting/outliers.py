"""Removing isolated spikes from the past values of a window."""

from __future__ import annotations

import numpy as np

from sparkdl._base.typing import Array

DISTANCE = 2  # to the neighbors, which is the widest spike that is found
USUAL_QUANTILE = 0.8  # of the absolute changes between consecutive values
MARGIN = 5.0  # in usual changes, which for normal noise is 9 standard deviations
RECURRING_SHARE = 0.3  # of a peak that the same phase of an adjacent season must reach
MIN_CHANGES = 8


def remove_spikes(values: Array, season: int) -> Array:
    """Turn values (N, T) into gaps if they lie far outside their neighbors and the same phase of adjacent seasons.

    A step and a peak that recurs are kept. So are rare sales, since their usual change is 0.
    """
    changes = np.sort(np.abs(np.diff(values, axis=1)), axis=1)
    counts = (~np.isnan(changes)).sum(axis=1, keepdims=True)
    usual = np.take_along_axis(changes, (USUAL_QUANTILE * counts).astype(np.intp), axis=1)
    is_idle = (changes == 0).sum(axis=1, keepdims=True) > counts / 4
    margin = np.where((counts >= MIN_CHANGES) & ~is_idle, MARGIN * usual, np.inf)
    rows = np.flatnonzero(np.fmax.reduce(changes, axis=1, keepdims=True) > margin)
    if not len(rows):
        return values
    own = values[rows]
    after = _shift(own, -DISTANCE)
    after[:, -2:] = own[:, :-3:-1]  # so that two values at the end count as a step
    near = np.array([_shift(own, DISTANCE), after])
    seasonal = np.array([_shift(own, season), _shift(own, -season)]) if season > DISTANCE else near
    is_spike = np.zeros(own.shape, bool)
    for sign in (1, -1):
        height = sign * own - np.fmax.reduce(sign * near)
        recurs = sign * own - np.fmax.reduce(sign * seasonal) < (1 - RECURRING_SHARE) * height
        is_spike |= (height > margin[rows]) & ~recurs
    cleaned = values.copy()
    cleaned[rows] = np.where(is_spike, np.nan, own)
    return cleaned


def _shift(values: Array, steps: int) -> Array:
    """Move the columns to the right, or with negative `steps` to the left, and fill with NaN."""
    shifted = np.roll(values, steps, axis=1)
    shifted[:, slice(steps) if steps > 0 else slice(steps, None)] = np.nan
    return shifted
