"""Seasonal profiles: the part of a series that repeats in every cycle, shrunk to what the cycles agree on."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from sparkdl._base.typing import Array

HALF_LIFE = 4.0  # in cycles, of a cycle's weight
FIRST_BAND = 6  # the widest moving average spans this fraction of a cycle
BAND_RATIO = 3
CLEAR_SIGNAL = 6.0  # a squared mean of this many variances is kept in part, even if most phases are noise
MAX_SIGNAL = 20.0  # in variances; bounds what one phase adds to the signal of its band
AMPLITUDES = (0.2, 4.0)
CLEAR_RECURRENCE = 2.0  # standard errors by which the changes of different cycles correlate in a certain season
PERSISTENCES = (0.2, 0.5)  # autocorrelations of the residuals: the most by chance, and that of a monthly random walk
CHANGES_PER_CYCLE = 12  # in a longer cycle, a change spans several steps
TINY = 1e-100


class Profile(NamedTuple):
    """The seasons of N series with P phases. The amplitude changes by `growth` per unit of the level.

    Attributes:
        values: The effect (N, P) of each phase at the level `center` (N, 1).
        growth: (N, 1). It is 0 for an additive season, and the inverse of `center` for a multiplicative one.
        levels: The trend (N, C * P) around which the series varies.
    """

    values: Array
    center: Array
    growth: Array
    levels: Array

    def scale(self, levels: Array) -> Array:
        """Return the amplitudes (N, T) at these levels."""
        return np.asarray((1 + self.growth * (levels - self.center)).clip(*AMPLITUDES))


def estimate_profile(cells: Array, *, is_smooth: bool = True) -> Profile:
    """Estimate the season of values (N, cycles, P), in which NaN is a gap. The last cycle is the latest.

    If `is_smooth`, neighboring phases are similar. The values are then split into bands by moving averages, so that a
    broad wave is found in few noisy cycles, and a sharp peak is still kept if it recurs.
    """
    count, cycles, period = cells.shape
    flat = cells.reshape(count, -1)
    levels = _estimate_levels(flat, period)
    weights = np.where(np.isnan(cells), 0, 0.5 ** (np.arange(cycles)[::-1, None] / HALF_LIFE))
    profile = Profile(np.zeros((count, period)), *_estimate_growth(flat - levels, levels, weights), levels)
    rest = (flat - levels) / profile.scale(levels)
    width = period / FIRST_BAND if is_smooth else 0
    is_gap = np.isnan(rest)
    effective = weights.sum(axis=1) ** 2 / ((weights**2).sum(axis=1) + TINY)
    while width >= 2:
        band = average_around(rest, int(width) | 1)
        profile.values[:] += _shrink_means(np.where(is_gap, 0, band).reshape(cells.shape), weights, effective)
        rest -= band
        width /= BAND_RATIO
    profile.values[:] += _shrink_means(_fill_gaps(rest).reshape(cells.shape), weights, effective)
    return profile


def estimate_chance_share(values: Array, residuals: Array, period: int) -> Array:
    """Estimate the spurious fraction (N, 1) of the seasonal profile of the series `values` (N, T).

    A random walk can look seasonal, but its differences are uncorrelated between cycles. The fraction is 0 if the
    `residuals` around the level and the season have no autocorrelation, or if the series is too short for the test.
    """
    squares, differences = (_average_known(each**2) for each in (residuals, np.diff(residuals, axis=1)))
    persistence = np.where(differences > 0, 1 - differences / (2 * squares + TINY), 0)
    correlation, error = _correlate_cycles(values, period)
    recurrence = (correlation / (CLEAR_RECURRENCE * error)).clip(0, 1)
    power = (2 - 2 * CLEAR_RECURRENCE * error).clip(0, 1)
    return np.asarray(np.interp(persistence, PERSISTENCES, (0, 1)) * power * (1 - recurrence))


def _correlate_cycles(values: Array, period: int) -> tuple[Array, Array]:
    """Return the mean correlation (N, 1) of the differenced series between seasonal cycles, and its standard error."""
    lag = max(1, period // CHANGES_PER_CYCLE)
    changes = values[:, lag:] - values[:, :-lag]
    changes = np.pad(changes, ((0, 0), (-changes.shape[1] % period, 0)), constant_values=np.nan)
    cells = (changes - _average_known(changes)).reshape(len(values), -1, period)
    counts = (~np.isnan(cells)).sum(axis=1)
    # Each cycle gets the same variance, so that a few volatile cycles do not decide.
    cells = _fill_gaps(cells) / (np.sqrt(_average_known(cells**2)) + TINY)
    pairs = (counts * (counts - 1)).sum(axis=1, keepdims=True).clip(1)
    products = (cells.sum(axis=1) ** 2 - (cells**2).sum(axis=1)).sum(axis=1, keepdims=True)
    overlap = (1 + 2 * lag**2) / (3 * lag)  # changes that share steps raise the variance by this factor
    return products / pairs, np.sqrt(2 * overlap / pairs)


def _fill_gaps(values: Array) -> Array:
    return np.where(np.isnan(values), 0, values)


def _average_known(values: Array) -> Array:
    """Average the values that are not NaN along the last axis, which is kept. Without any, the result is 0."""
    counts = (~np.isnan(values)).sum(axis=-1, keepdims=True)
    return np.asarray(np.nansum(values, axis=-1, keepdims=True) / counts.clip(1))


def average_around(values: Array, width: int) -> Array:
    """Compute the centered moving average of values (N, T) over `width` steps, ignoring NaN."""
    length = values.shape[1]
    is_known = ~np.isnan(values)
    first = width // 2 + 1
    totals = []
    for terms in (np.where(is_known, values, 0), is_known.astype(np.int32)):
        sums = np.zeros((len(values), length + width), terms.dtype)
        sums[:, first : first + length] = terms
        np.cumsum(sums, axis=1, dtype=sums.dtype, out=sums)
        totals.append(sums[:, width:] - sums[:, :length])
    with np.errstate(invalid="ignore"):  # 0 / 0 where all values are gaps
        return np.asarray(totals[0] / totals[1])


def _estimate_levels(values: Array, period: int) -> Array:
    """Average over one cycle. At both ends, continue with the slope of the whole series."""
    is_known = ~np.isnan(values)
    steps = np.arange(values.shape[1])
    low = is_known.argmax(axis=1, keepdims=True) + period // 2
    high = np.maximum(len(steps) - is_known[:, ::-1].argmax(axis=1, keepdims=True) - period + period // 2, low)
    centers = steps.clip(low, high)
    # A center lies beyond the end if the values start less than half a cycle before it.
    padded = np.pad(values, ((0, 0), (0, period // 2)), constant_values=np.nan)
    offsets = padded.shape[1] * np.arange(len(values))[:, None]
    levels = _fill_gaps(average_around(padded, period).take(offsets + centers))
    slope = (levels[:, -1:] - levels[:, :1]) / np.maximum(high - low, period)
    return np.asarray(levels + slope * (steps - centers + 0.5 * (1 - period % 2)))


def _estimate_growth(rest: Array, levels: Array, weights: Array) -> tuple[Array, Array]:
    """Regress the amplitude on the level. Return the mean level and the slope, each (N, 1)."""
    levels = levels.reshape(weights.shape)
    rest = _fill_gaps(rest).reshape(weights.shape)

    def add_up(values: Array) -> Array:
        return np.asarray(np.einsum("ncp,ncp->n", weights, values)[:, None, None])

    total = weights.sum(axis=(1, 2), keepdims=True) + TINY
    center = add_up(levels) / total
    means = _average_cycles(rest, weights)[:, None]
    x = means * (levels - center)
    x -= _average_cycles(x, weights)[:, None]
    squares = add_up(x**2) + TINY
    slope = add_up(x * (rest - means)) / squares
    noise = add_up((rest - means - slope * x) ** 2) / total
    explained = slope**2 * squares
    return center[:, 0], (slope * (1 - 4 * noise / (explained + TINY)).clip(0))[:, 0].clip(0)


def _average_cycles(cells: Array, weights: Array) -> Array:
    return np.asarray(np.einsum("ncp,ncp->np", weights, cells) / (weights.sum(axis=1) + TINY))


def _shrink_means(cells: Array, weights: Array, effective: Array) -> Array:
    """Average each phase (N, P) over the cycles, and shrink the mean by its share of noise.

    A value that occurs in only one cycle raises its phase's variance as much as its mean, so it leaves no trace.
    `effective` is each phase's effective number of cycles.
    """
    means = _average_cycles(cells, weights)
    is_repeated = effective > 1.01
    spread = _average_cycles((cells - means[:, None]) ** 2, weights)
    local = spread / np.where(is_repeated, effective - 1, np.inf)
    typical = _estimate_typical_variance(local * effective, effective, is_repeated) / effective.clip(1)
    noise = np.maximum(typical, local - 2 * typical) + TINY
    excess = np.minimum(means**2 - np.where(is_repeated, local, typical), MAX_SIGNAL * typical)
    signal = (np.maximum(excess, -MAX_SIGNAL * typical).sum(axis=1) / (effective > 0).sum(axis=1).clip(1)).clip(0)
    kept = np.maximum(signal[:, None] / (signal[:, None] + noise), 1 - CLEAR_SIGNAL * noise / (means**2 + TINY))
    return np.asarray(means * kept * is_repeated.any(axis=1, keepdims=True))


def _estimate_typical_variance(variances: Array, counts: Array, is_used: Array) -> Array:
    """Estimate the common variance (N, 1) from the median of sample variances (N, P), each of `counts` values."""
    medians = (1 - 2 / (9 * (counts - 1).clip(1))) ** 3  # of a chi-squared variable over its degrees of freedom
    ordered = np.sort(np.where(is_used, variances / medians, np.inf), axis=1)
    middle = np.take_along_axis(ordered, is_used.sum(axis=1, keepdims=True) // 2, axis=1)
    return np.where(np.isfinite(middle), middle, 0)
