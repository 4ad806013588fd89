"""The loss and the metrics of the forecaster, and the calibration of its quantiles.

Outputs have the shape (N, 3, H): the median, and the distances to the 10 % and 90 % quantiles before a softplus.
Targets have the shape (N, 3 * H + 4): the scaled values, trend forecasts and last values, then the columns `IS_IDLE`,
`CHANGE`, `MASE_FACTOR` and `NAIVE_MASE`. Stored models without `is_robust` have only the values and three columns.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from statistics import NormalDist
from typing import Any

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.apps.forecasting.windows import Windows
from sparkdl.nn import Loss
from sparkdl.nn.losses.basic import resolve_sample_weights
from sparkdl.tasks.network_task import BASELINE_PREFIX
from sparkdl.train import Metric
from sparkdl.train.metrics.base import divide_or_zero
from sparkdl.train.metrics.regression import RowAveragedMetric

IS_IDLE = -4
CHANGE = -3
MASE_FACTOR = -2  # converts a scaled error to MASE; 0 if that is undefined
NAIVE_MASE = -1
MISSING = 2.0**100  # stands for a gap, since targets must be finite
MAX_TARGET = 1e12
NETWORK_ONLY = (1.0, 0.0, 0.0, 0.0)
TAIL = 0.1
TAIL_WEIGHT = 0.5
COVERAGES = np.array([0, 0.2, 0.4, 0.5, 0.6, 0.7, 0.8, 0.9, 0.95, 0.98, 0.99, 0.998])
NORMAL = np.array([NormalDist().inv_cdf(0.5 + p / 2) for p in COVERAGES]) / NormalDist().inv_cdf(1 - TAIL)
EDGES = np.geomspace(1e-3, 1e3, 1383)  # neighbors differ by 1 %
PRIOR_VALUES = 10  # errors expected beyond a quantile at which they count as much as the normal distribution
ENOUGH_HORIZONS = 100  # held out in all series, from which the errors are taken at face value
WIDENING = 0.5  # of the intervals if one horizon is held out; measured on single monthly and quarterly series


def build_targets(windows: Windows, naive_errors: Array | None = None, *, has_simple: bool = True) -> Array:
    """Build the targets. `naive_errors` (N,) are the denominators of MASE, by default those of the windows."""
    unit = windows.scale * windows.change if naive_errors is None else naive_errors
    per_unit = 1 / np.where(unit > 0, unit, np.inf)
    # The forecast of a constant window is exact, which a tiny scale approximates.
    scale = np.where(windows.scale > 0, windows.scale, np.where(unit > 0, 1e-6 * unit, 1.0))
    naive = np.nanmean(np.abs(windows.actual - windows.naive), axis=1) * per_unit
    is_varying = windows.scale > 0

    def to_scaled(values: Array) -> Array:
        return np.asarray(((values - windows.base) / scale[:, None]).clip(-MAX_TARGET, MAX_TARGET))

    columns = [np.nan_to_num(to_scaled(windows.actual), nan=MISSING)]
    if has_simple:
        trend = windows.trend
        simple = (windows.base if trend is None else trend.median, windows.last)
        columns += [to_scaled(each) * is_varying[:, None] for each in simple]
        columns.append(np.zeros(len(scale)) if trend is None else trend.idle > 0)
    return np.column_stack([*columns, windows.change * is_varying, scale * per_unit, naive]).astype(np.float32)


def has_simple(z: Array, y: Array) -> bool:
    """Return whether the targets also hold the simple forecasts: the trend and the last value."""
    return bool(y.shape[1] > z.shape[2] - CHANGE)


def compare(z: Array, y: Array, weights: Sequence[float] | Array = NETWORK_ONLY) -> tuple[Array, Array]:
    """Return the errors (N, H) of the combined median, and each step's share (N, H) of its window, 0 in gaps."""
    horizon = z.shape[2]
    median = z[:, 0]
    if tuple(weights) != NETWORK_ONLY and has_simple(z, y):
        trend, last = np.split(y[:, horizon:IS_IDLE], 2, axis=1)
        median = weights[0] * median + weights[1] * trend + weights[3] * last
    is_known = y[:, :horizon] != MISSING
    shares = is_known / is_known.sum(axis=1, keepdims=True).clip(1).astype(z.dtype)
    return np.where(is_known, y[:, :horizon] - median, 0), shares


def compute_mase(z: Array, y: Array, weights: Sequence[float]) -> Array:
    """Return each window's MASE (N,), or 0 where it is undefined."""
    errors, shares = compare(z, y, weights)
    return np.asarray((np.abs(errors) * shares).sum(axis=1) * y[:, MASE_FACTOR])


def compute_simple_mase(z: Array, y: Array) -> Array:
    """Return the MASE (3, N) of the seasonal naive forecast, the trend and the last value."""
    if not has_simple(z, y):
        return np.tile(y[:, NAIVE_MASE], (3, 1))
    return np.array([y[:, NAIVE_MASE], *(compute_mase(z, y, weights) for weights in ((0, 1, 0, 0), (0, 0, 0, 1)))])


def _softplus(z: Array) -> Array:
    return np.asarray(np.maximum(z, 0) + np.log1p(np.exp(-np.abs(z))))


@dataclass(frozen=True)
class ForecastLoss(Loss):
    """The absolute error of the median plus the pinball loss of two quantiles, relative to the seasonal naive error.

    Args:
        below: For each of `COVERAGES`, the factor from the predicted lower distance to that central interval's.
        above: The same for the upper distance.
        weights: The shares in a forecast of the network, the trend, the base that the network corrects, and the last
            value.
    """

    below: tuple[float, ...] = tuple(NORMAL.tolist())
    above: tuple[float, ...] = tuple(NORMAL.tolist())
    weights: tuple[float, ...] = field(default=NETWORK_ONLY, kw_only=True)

    def __call__(self, z: Array, y: Array, w: Array | None) -> tuple[float, float, Array]:
        y = y.astype(z.dtype, copy=False)
        errors, shares = compare(z, y)
        change = y[:, CHANGE, None]
        weights = resolve_sample_weights(w, len(z))
        shares *= (weights[:, None] / np.where(change > 0, change, np.inf)).astype(z.dtype)
        slopes = np.sign(errors) * shares
        total = float((slopes * errors).sum())
        dz = np.empty_like(z)
        dz[:, 0] = -slopes
        for side, sign in ((1, -1), (2, 1)):
            distance = _softplus(z[:, side])
            excess = sign * errors - change * distance
            slopes = 2 * TAIL_WEIGHT * shares * ((excess > 0).astype(z.dtype) - TAIL)
            total += float((slopes * excess).sum())
            dz[:, 0] -= sign * slopes
            dz[:, side] = slopes * change * np.expm1(-distance)
        return total, float(weights.sum()), dz

    def compute_offsets(self, z: Array, level: float) -> Array:
        """Compute how far a quantile lies above the median (N, H), in units of `CHANGE`."""
        side, factors = (1, -np.array(self.below)) if level < 0.5 else (2, np.array(self.above))
        return np.asarray(np.interp(abs(2 * level - 1), COVERAGES, factors) * _softplus(z[:, side]))

    def to_predictions(self, z: Array) -> Array:
        return np.stack([self.compute_offsets(z, level) for level in (TAIL, 1 - TAIL)], axis=1)

    def infer_prediction_shape(self, out_shape: Shape) -> Shape:
        return (2, *out_shape[1:])


@dataclass(frozen=True)
class MASE(Metric):
    """The mean absolute scaled error, where it is defined, of a combination or of the best simple forecast."""

    of_baseline: bool = False
    weights: tuple[float, ...] = field(default=NETWORK_ONLY, kw_only=True)
    target = "values"

    @property
    def name(self) -> str:
        return f"{BASELINE_PREFIX}mase" if self.of_baseline else "mase"

    def accumulator_size(self, out_shape: Shape) -> int:
        return 4 if self.of_baseline else 2

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        acc[:-1] += (compute_simple_mase(z, y) if self.of_baseline else compute_mase(z, y, self.weights)) @ w
        acc[-1] += w @ (y[:, MASE_FACTOR] > 0)

    def result(self, acc: Array) -> float:
        return divide_or_zero(acc[:-1].min(), acc[-1])


@dataclass(frozen=True)
class IntervalCoverage(RowAveragedMetric):
    """The share of values between the 10 % and 90 % quantiles, over windows that are not constant."""

    name = "coverage_80"

    weights: tuple[float, ...] = field(default=NETWORK_ONLY, kw_only=True)

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        low, high = (y[:, CHANGE, None] * pred[:, side] for side in (0, 1))
        errors, shares = compare(z, y, self.weights)
        w = w * (y[:, CHANGE] > 0)
        acc += w @ ((low <= errors) & (errors <= high) & (shares > 0)).sum(axis=1), w @ (shares > 0).sum(axis=1)


@dataclass(frozen=True)
class CalibrationFactors(Metric):
    """Estimates `below` and `above` of `ForecastLoss` from histograms of errors over predicted distances.

    The errors within one horizon are strongly correlated. In a few horizons they lean to one side by chance, and
    understate later errors, so the factors then move toward a symmetric and wider interval.

    Args:
        horizons: Number of held-out horizons that do not overlap, in all series.
        weights: Those of the combination.
    """

    name = "factors"

    horizons: float
    weights: tuple[float, ...] = NETWORK_ONLY
    target = "values"

    def accumulator_size(self, out_shape: Shape) -> int:
        return 4 * len(EDGES)

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        errors, shares = compare(z, y, self.weights)
        is_above = errors > 0
        distances = y[:, CHANGE, None] * _softplus(np.where(is_above, z[:, 2], z[:, 1]))
        is_used = (shares > 0) & (distances > 0)
        bins = np.searchsorted(EDGES[:-1], np.abs(errors[is_used]) / distances[is_used])
        is_idle = y[:, IS_IDLE, None] > 0 if has_simple(z, y) else False
        acc += np.bincount(bins + len(EDGES) * (is_above + 2 * is_idle)[is_used], minlength=len(acc))

    def result(self, acc: Array) -> list[Any]:
        # A rare sale is any multiple of a distance near 0, so intermittent series do not calibrate the outer quantiles.
        steady, idle = acc.reshape(2, -1)
        factors = np.where(COVERAGES <= 1 - 2 * TAIL, self._estimate(steady + idle), self._estimate(steady))
        return list(np.maximum.accumulate(factors, axis=1).tolist())

    def _estimate(self, acc: Array) -> list[Any]:
        factors = []
        beyond = acc.sum() * (1 - COVERAGES) / 2
        sides = acc.reshape(2, -1).cumsum(axis=1)
        pooled = sides.sum(axis=0)
        symmetric = np.where(COVERAGES > 0, EDGES[np.searchsorted(pooled, COVERAGES * pooled[-1])], 0)
        cautious = np.maximum(symmetric, NORMAL) * (1 + WIDENING / self.horizons)
        caution = max(1 - self.horizons / ENOUGH_HORIZONS, 0) ** 2
        for counts in sides:
            trust = beyond / (beyond + PRIOR_VALUES)
            measured = np.where(COVERAGES > 0, EDGES[np.searchsorted(counts, counts[-1] - beyond)], 0)
            own = np.maximum.accumulate(trust * measured + (1 - trust) * NORMAL)
            factors.append((caution * cautious + (1 - caution) * own).tolist())
        return factors
