"""The seasonal trend forecast: exponential smoothing with a damped drift, around a seasonal profile.

It generalizes the Theta method. Instead of fitting one smoothing rate, each series backtests a grid of rates and drifts
on its own past, and averages their forecasts with weights that fall with their errors.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.apps.forecasting.seasons import TINY, estimate_chance_share, estimate_profile

HALF_LIVES = np.array([0.2, 0.8, 2, 5, 12, 30, 100])  # of the level, in steps
DRIFTS = np.array([0, 0.5, 1])  # fractions of the long-run slope; the Theta method has 0.5
PRIORS = np.array([1, 2, 1])  # of the drifts
DAMPING = 0.99  # per step
ORIGINS = 48
LEADS = 4  # steps of the horizon that are backtested; the weights of the others are interpolated
MIN_PAST = 4  # values before a backtested origin
MIN_IDLE_SHARE = 0.3
MIN_CHANCE = 0.003  # that a series which has sold before sells again
SIZES = 21
SHARPNESS = 1.5  # of the weights, per independent error
FIRST_LEAD_SHARE = 0.5  # of the evidence one step ahead, that also counts for the later steps
IDLE_SHARPNESS = 0.15  # a few sales decide the errors, and favor smoothers that lag behind a falling demand


class TrendForecast(NamedTuple):
    """The forecast of N series. A series is idle at a step if it has its lowest value, such as no sales.

    Attributes:
        mean: The mean (N, H).
        median: The median (N, H).
        idle: The recent share (N, 1) of idle steps, or 0 if they are too rare to matter.
        chance: In a series with such steps, the probability (N, H) that a step is not idle, and otherwise 0.
        sizes: Evenly spaced quantiles (N, SIZES) of the values that were not idle.
    """

    mean: Array
    median: Array
    idle: Array
    chance: Array
    sizes: Array

    def compute_floor(self, level: float) -> Array:
        """Return the quantile (N, H) of intermittent series at the steps where it is not idle, and elsewhere -inf."""
        within = 1 - (1 - level) / (self.chance + TINY)
        at = np.ceil(within.clip(0) * (SIZES - 1)).astype(np.intp)
        return np.where(within > 0, np.take_along_axis(self.sizes, at, axis=1), -np.inf)


def choose_history_length(season: int, horizon: int) -> int:
    """Return how many past steps the forecast reads."""
    return max(min(16 * season, max(4 * season, 1000)), min(12 * horizon, 2000), 120)


def forecast_trend(history: Array, season: int, horizon: int, *, expects_walks: bool = True) -> TrendForecast:
    """Forecast the steps after each row of `history` (N, T), which has at least one value and NaN in gaps.

    `expects_walks` guards against the seasons and reversions that a random walk shows by chance.
    """
    lowest = np.nanmin(history, axis=1, keepdims=True)
    history = history - lowest
    idle = _measure_idle_share(history, max(2 * horizon, 12, season))
    adjusted = history
    if season > 1:
        padded = np.pad(history, ((0, 0), (-history.shape[1] % season, 0)), constant_values=np.nan)
        profile = estimate_profile(padded.reshape(len(history), -1, season))
        effects = np.tile(profile.values, padded.shape[1] // season) * profile.scale(profile.levels)
        if expects_walks:
            kept = 1 - estimate_chance_share(history, padded - profile.levels - effects, season)
            profile.values[:] *= kept
            effects *= kept
        adjusted = (padded - effects)[:, -history.shape[1] :]
    sharpness = np.where(idle > 0, IDLE_SHARPNESS, SHARPNESS)
    mean, residuals = _combine_smoothers(adjusted, horizon, sharpness, FIRST_LEAD_SHARE * expects_walks)
    if season > 1:
        mean += profile.values[:, np.arange(horizon) % season] * profile.scale(mean)
    active = np.sort(np.where(history > 0, history, np.nan), axis=1)
    counts = (history > 0).sum(axis=1, keepdims=True)
    mean = np.where(idle > 0, mean.clip(0), mean)
    typical = np.nansum(active, axis=1, keepdims=True) / counts.clip(1) + TINY
    chance = np.where(idle > 0, (mean / typical).clip(MIN_CHANCE * (counts > 0), 1), 0)
    sizes = np.take_along_axis(active, (np.linspace(0, 1, SIZES) * (counts - 1).clip(0)).astype(np.intp), axis=1)
    median = np.where((idle > 0) & (chance < 0.5), 0, mean - _estimate_skew(residuals))
    return TrendForecast(lowest + mean, lowest + median, idle, chance, lowest + np.nan_to_num(sizes))


def _measure_idle_share(values: Array, steps: int) -> Array:
    """Return the share (N, 1) of zeros in the last steps, or 0 if they are rare."""
    recent = values[:, -steps:]
    share = (recent == 0).sum(axis=1) / (~np.isnan(recent)).sum(axis=1).clip(1)
    return np.where((share >= MIN_IDLE_SHARE) & ((values == 0).sum(axis=1) >= MIN_PAST), share, 0)[:, None]


def _combine_smoothers(values: Array, horizon: int, sharpness: Array, first_share: float) -> tuple[Array, Array]:
    """Return the combined forecast (N, H), and its errors (N, origins) one step ahead, with NaN where unknown."""
    length = values.shape[1]
    stride = max(1, horizon // 6) | 1
    origins = np.arange(length, 0, -stride)[: ORIGINS + 1 + horizon // stride]  # the first is the present
    levels, ages = (each.repeat(len(DRIFTS), axis=2) for each in _smooth(values, origins))
    slopes = _fit_slopes(values, origins)[..., None] * np.tile(DRIFTS, len(HALF_LIVES))

    def forecast(leads: Array, at: slice) -> Array:
        """Return (N, origins, leads, candidates)."""
        reach = (1 - DAMPING ** (leads + 1)) / (1 - DAMPING)
        return np.asarray(levels[:, at, None] + slopes[:, at, None] * (ages[:, at, None] + reach[:, None]))

    leads = np.unique(np.geomspace(1, horizon, LEADS).round().astype(np.intp)) - 1
    actual = np.pad(values, ((0, 0), (0, horizon)), constant_values=np.nan)[:, origins[:, None] + leads]
    actual[(~np.isnan(values)).cumsum(axis=1)[:, origins - 1] < MIN_PAST] = np.nan
    errors = actual[..., None] - forecast(leads, slice(None))
    counts = (~np.isnan(actual)).sum(axis=1)
    squares = np.square(errors)
    squares[np.isnan(actual)] = 0
    losses = np.sqrt(squares.sum(axis=1)) + TINY
    independent = counts * np.minimum(1, np.sqrt(stride / (leads + 1)))
    excess = np.log(losses / losses.min(axis=2, keepdims=True))
    penalties = (sharpness * independent)[..., None] * excess
    # Errors far ahead overlap, so those few favor a slow smoother by chance.
    penalties[:, 1:] += first_share * penalties[:, :1]
    weights = np.tile(PRIORS, len(HALF_LIVES)) * np.exp(penalties.min(axis=2, keepdims=True) - penalties)
    weights /= weights.sum(axis=2, keepdims=True)
    steps = np.arange(horizon)
    interpolation = np.array([np.interp(steps, leads, row) for row in np.eye(len(leads))]).T
    combined = (forecast(steps, slice(1))[:, 0] * (interpolation @ weights)).sum(axis=2)
    return combined, (errors[:, :, 0] * weights[:, None, 0]).sum(axis=2)


def _smooth(values: Array, origins: Array) -> tuple[Array, Array]:
    """Return the weighted means (N, origins, half-lives) of the values before each origin, and their mean ages."""
    steps = np.arange(values.shape[1])[:, None]
    ages = origins[:, None] - 1 - steps[:, None]
    # The floor lets the last value stand in after a gap of any length.
    by_age = 0.5 ** np.minimum(steps / HALF_LIVES, 250 + steps * 1e-3)
    weights = np.pad(by_age, ((0, 1), (0, 0))).take(ages[..., 0].clip(-1), axis=0)
    is_known = (~np.isnan(values)).astype(np.float64)
    if (is_known == is_known[0]).all():  # series with the same gaps share their totals and ages
        is_known = is_known[:1]
    totals = np.tensordot(is_known, weights, 1) + TINY
    return np.tensordot(np.nan_to_num(values), weights, 1) / totals, np.tensordot(is_known, weights * ages, 1) / totals


def _fit_slopes(values: Array, origins: Array) -> Array:
    """Return the least-squares slopes (N, origins) of the values before each origin."""
    is_known = ~np.isnan(values)
    t = is_known * np.arange(values.shape[1], dtype=np.float64)
    y = np.nan_to_num(values)
    n, sum_t, sum_y, sum_tt, sum_ty = (each.cumsum(axis=1)[:, origins - 1] for each in (is_known, t, y, t * t, t * y))
    return np.asarray((n * sum_ty - sum_t * sum_y) / np.where(n >= MIN_PAST, n * sum_tt - sum_t**2, np.inf))


def _estimate_skew(residuals: Array) -> Array:
    """Return how far the mean of the residuals (N, R) exceeds their median (N, 1), shrunk by its sampling error."""
    counts = (~np.isnan(residuals)).sum(axis=1, keepdims=True)
    mean = np.nansum(residuals, axis=1, keepdims=True) / counts.clip(1)
    ordered = np.nan_to_num(np.sort(residuals, axis=1))
    middle = np.take_along_axis(ordered, np.hstack([(counts - 1).clip(0) // 2, counts // 2]), axis=1)
    skew = mean - middle.mean(axis=1, keepdims=True)
    variance = 0.57 * np.nansum((residuals - mean) ** 2, axis=1, keepdims=True) / counts.clip(1) ** 2  # pi / 2 - 1
    return np.asarray(skew * (1 - variance / (skew**2 + TINY)).clip(0))
