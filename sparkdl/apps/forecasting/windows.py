"""Scaled windows: the network's inputs, and the simple forecast that its outputs correct."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.apps.forecasting.calendar_effects import CalendarEffects, list_cycles
from sparkdl.apps.forecasting.outliers import remove_spikes
from sparkdl.apps.forecasting.panel import Panel, take
from sparkdl.apps.forecasting.trend import TrendForecast, choose_history_length, forecast_trend

BLOCK_VALUES = 1 << 18  # per array of a block of windows, which then stays in the CPU cache
MASK_STRIDE = 4  # steps per input that reports the share of gaps
CONSTANT = 1e-12  # standard deviation, relative to the level, up to which a window counts as constant
MIN_CHANGE = 0.02  # in standard deviations; bounds the weight of a window that repeats almost exactly
VOLATILITY_PARTS = 6
RIDGE = 0.02
BASE_SHARPNESS = 4  # the two parts of the base are weighted by this power of their inverse errors


class Windows(NamedTuple):
    """N windows for a horizon H. A forecast is `base + scale * output`.

    Attributes:
        series: Index (N,) of each window's series.
        origins: Position (N,) of its first forecast step.
        x: Network inputs (N, D).
        naive: The seasonal naive forecast (N, H).
        base: The same, without spikes and adjusted for the calendar and the covariates. It moves toward `last` as far
            as the window does not repeat.
        last: The last value (N, H), adjusted likewise.
        scale: Standard deviation (N,) of the past values, or 0 if they are constant.
        change: Their mean absolute seasonal difference (N,), divided by `scale`.
        lowest: The least past value (N,).
        actual: The values (N, H) that followed, or NaN.
        trend: The seasonal trend forecast, if it was asked for.
    """

    series: Array
    origins: Array
    x: Array
    naive: Array
    base: Array
    last: Array
    scale: Array
    change: Array
    lowest: Array
    actual: Array
    trend: TrendForecast | None

    def select(self, chosen: Array) -> Windows:
        """Keep the windows of a mask."""
        trend = None if self.trend is None else TrendForecast(*(part[chosen] for part in self.trend))
        return Windows._make([*(part[chosen] for part in self[:-1]), trend])


def is_robust(state: Mapping[str, Any]) -> bool:
    """Return whether a forecaster uses calendar effects, spike removal and baseline forecasts, as new fits do."""
    return bool(state.get("is_robust"))


def expects_walks(state: Mapping[str, Any]) -> bool:
    """Return whether a forecaster's baseline forecasts account for series that are random walks."""
    return bool(state.get("expects_walks"))


def cut_windows(
    panel: Panel, state: Mapping[str, Any], series: Array, origins: Array, *, is_training: bool = False
) -> Iterator[Windows]:
    """Cut the windows at these origins in blocks, except for those without any past value.

    Training windows have no trend, and take the calendar's effects from all values. Other windows take them from the
    values before their series' first origin.
    """
    length = state["window"]
    season = state["season"]
    horizon = panel.spec.horizon
    limits = panel.ends.copy()
    if not is_training:
        np.minimum.at(limits, series, origins)
    calendar = CalendarEffects(panel, list_cycles(panel.frequency, season) if is_robust(state) else [], season, limits)
    history = length
    if not is_training:
        history = max(length, min(choose_history_length(season, horizon), origins.max(initial=0)))
    steps = np.arange(-history, horizon)
    known = panel.encode(panel.spec.future, state["encodings"])
    static = panel.find_latest_values(panel.encode(panel.spec.static, state["encodings"]), series, origins)
    size = max(1, BLOCK_VALUES // (len(steps) * max(1, known.shape[1])))
    for start in range(0, len(series), size):
        block = np.arange(start, min(start + size, len(series)))
        rows = panel.find_rows(series[block], origins[block, None] + steps)
        values = take(panel.values, rows)
        has_past = ~np.isnan(values[:, history - length : history]).all(axis=1)
        if not has_past.any():
            continue
        block = block[has_past]
        rows = rows[has_past]
        raw, actual = np.split(values[has_past], [history], axis=1)
        past = raw - calendar.of_rows[rows[:, :history]]
        ahead = calendar.look_up(series[block], origins[block, None] + steps[history:])
        covariates = take(known, rows)
        trend = None if is_training else _forecast_trend(past, covariates, ahead, state)
        past = remove_spikes(past[:, -length:], season) if is_robust(state) else past[:, -length:]
        x, base, last, scale, change = _scale(past, covariates[:, history - length :], static[block], state)
        naive = _fill_last_season(raw[:, -length:], season)[:, np.arange(horizon) % season]
        lowest = np.nanmin(raw if is_robust(state) else raw[:, -length:], axis=1)
        yield Windows(
            series[block], origins[block], x, naive, base + ahead, last + ahead, scale, change, lowest, actual, trend
        )


def _forecast_trend(past: Array, known: Array, ahead: Array, state: Mapping[str, Any]) -> TrendForecast:
    """Forecast past (N, T) without the effect of known (N, T + H, C), and add that and the effects `ahead` (N, H)."""
    length = past.shape[1]
    season = state["season"]
    if known.shape[2]:
        effect = _estimate_effect(past, known, season)
        past = past - effect[:, :length]
        ahead = ahead + effect[:, length:]
    trend = forecast_trend(remove_spikes(past, season), season, ahead.shape[1], expects_walks=expects_walks(state))
    return trend._replace(mean=trend.mean + ahead, median=trend.median + ahead)


def _scale(past: Array, known: Array, static: Array, state: Mapping[str, Any]) -> tuple[Array, ...]:
    """Compute `x`, `base`, `last`, `scale` and `change` from past (N, L), known (N, L + H, C) and static (N, S)."""
    count, length = past.shape
    season = state["season"]
    ahead = np.arange(known.shape[1] - length) % season
    shift = np.zeros(len(ahead))
    if known.shape[2]:
        effect = _estimate_effect(past, known, season)
        past = past - effect[:, :length]
        shift = effect[:, length:]
    last_season = _fill_last_season(past, season)
    is_gap = np.isnan(past)
    center = last_season.mean(axis=1)
    centered = past - center[:, None]
    scale = np.sqrt(_average(np.square(centered - _average(centered)[:, None])))
    scale[scale <= CONSTANT * np.abs(center)] = 0
    divisor = np.where(scale > 0, scale, np.inf)[:, None]
    scaled = (centered / divisor).astype(np.float32)
    changes = np.abs(scaled[:, season:] - scaled[:, :-season])
    change = _average(changes, empty=1.0).clip(MIN_CHANGE)
    # The width of an interval depends on magnitudes, which a shallow network derives poorly from signed values.
    parts = [_average(part) for part in np.array_split(changes, VOLATILITY_PARTS, axis=1)]
    volatility = np.log(np.column_stack([change, np.column_stack(parts) / change[:, None] + 0.1]))
    scaled[is_gap] = 0
    scaled[:, -season:] = (last_season - center[:, None]) / divisor
    gaps = np.add.reduceat(is_gap, np.arange(0, length, MASK_STRIDE), axis=1, dtype=np.float32) / MASK_STRIDE
    recent = np.nan_to_num(known[:, length - min(season, len(ahead)) :]).reshape(count, -1)
    x = np.concatenate([scaled, gaps, volatility, recent, static], axis=1, dtype=np.float32)
    base = last_season[:, ahead]
    last = _find_latest(past)[:, None]
    if expects_walks(state):
        base = base + _weigh_last_value(centered / divisor, season, len(ahead)) * (last - base)
    return x, base + shift, last + shift, scale, change


def _weigh_last_value(past: Array, season: int, horizon: int) -> Array:
    """Return the share (N, 1) of the last value in the base, by its errors in past (N, L) against the last season's."""
    reach = min(horizon, season)
    lags = math.ceil(reach / 4), math.ceil(reach / 2)
    # Where gaps leave an error unknown, the last season is preferred.
    recent = sum(_average(np.abs(past[:, lag:] - past[:, :-lag]), empty=np.inf) for lag in lags) / len(lags)
    seasonal = _average(np.abs(past[:, season:] - past[:, :-season]))
    odds = (seasonal / (recent + CONSTANT)) ** BASE_SHARPNESS
    return np.asarray(odds / (1 + odds))[:, None]


def _average(values: Array, empty: float = 0.0) -> Array:
    """Average each row's values that are not NaN."""
    is_known = ~np.isnan(values)
    counts = is_known.sum(axis=1)
    return np.where(counts > 0, np.where(is_known, values, 0).sum(axis=1) / counts.clip(1), empty)


def _fill_last_season(past: Array, season: int) -> Array:
    """Return the last season (N, season). A gap takes the value of an earlier season, or else the latest value."""
    filled = past[:, -season:].copy()
    rows = np.flatnonzero(np.isnan(filled).any(axis=1))
    padded = np.pad(past[rows], ((0, 0), (-past.shape[1] % season, 0)), constant_values=np.nan)
    same_phase = _find_latest(padded.reshape(len(rows), padded.shape[1] // season, season))
    filled[rows] = np.where(np.isnan(same_phase), _find_latest(padded)[:, None], same_phase)
    return filled


def _find_latest(values: Array) -> Array:
    """Return the last value along axis 1 that is not NaN, or NaN."""
    backward = values[:, ::-1]
    return np.take_along_axis(backward, np.isnan(backward).argmin(axis=1, keepdims=True), axis=1)[:, 0]


def _estimate_effect(past: Array, known: Array, season: int) -> Array:
    """Estimate the covariates' effect (N, L + H) in each window, by ridge regression on seasonal differences.

    A dense network would have to learn this effect separately for every step, and could not adapt it to the series.
    """
    length = past.shape[1]
    dy = past[:, season:] - past[:, :-season]
    dx = known[:, season:length] - known[:, : length - season]
    dx = np.where(np.isnan(dx) | np.isnan(dy)[..., None], 0, dx).astype(np.float64)
    gram = dx.transpose(0, 2, 1) @ dx
    # The penalty grows with the covariate's range, so that a slope seen on tiny changes is not applied to a large one.
    filled = np.where(np.isnan(known), _average(known)[:, None], known)
    penalty = RIDGE * np.diagonal(gram, axis1=1, axis2=2) + 0.25 * np.ptp(filled, axis=1) ** 2 + 1e-12
    moments = dx.transpose(0, 2, 1) @ np.nan_to_num(dy)[..., None]
    slopes = np.linalg.solve(gram + penalty[..., None] * np.eye(known.shape[2]), moments)
    return np.asarray((filled @ slopes)[..., 0])
