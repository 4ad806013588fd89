"""The loss and the metrics of the forecaster, and the calibration of its quantiles.

Outputs have the shape (N, 3, H): the median, and the distances to the 10 % and 90 % quantiles before a softplus.
Targets have the shape (N, H + 3): the scaled values, then the columns `CHANGE`, `MASE_FACTOR` and `NAIVE_MASE`.
"""

from __future__ import annotations

from dataclasses import dataclass
from statistics import NormalDist
from typing import Any

import numpy as np

from sparkdl._typing import Array, Shape
from sparkdl.nn import Loss
from sparkdl.nn.losses.basic import resolve_sample_weights
from sparkdl.tasks._forecasting.windows import Windows
from sparkdl.tasks.network_task import BASELINE_PREFIX
from sparkdl.train import Metric
from sparkdl.train.metrics.regression import _RowAveragedMetric

CHANGE = -3
MASE_FACTOR = -2  # converts a scaled error to MASE; 0 if that is undefined
NAIVE_MASE = -1
MISSING = 2.0**100  # stands for a gap, since targets must be finite
MAX_TARGET = 1e12
TAIL = 0.1
TAIL_WEIGHT = 0.5
COVERAGES = np.array([0, 0.2, 0.4, 0.5, 0.6, 0.7, 0.8, 0.9, 0.95, 0.98, 0.99, 0.998])
NORMAL = np.array([NormalDist().inv_cdf(0.5 + p / 2) for p in COVERAGES]) / NormalDist().inv_cdf(1 - TAIL)
EDGES = np.geomspace(1e-3, 1e3, 1383)  # neighbors differ by 1 %
PRIOR_VALUES = 10  # errors expected beyond a quantile at which they count as much as the normal distribution
ENOUGH_HORIZONS = 100  # held out in all series, from which the errors are taken at face value
WIDENING = 0.5  # of the intervals if one horizon is held out; measured on single monthly and quarterly series


def build_targets(windows: Windows, naive_errors: Array | None = None) -> Array:
    """Build the targets. `naive_errors` (N,) are the denominators of MASE, by default those of the windows."""
    unit = windows.scale * windows.change if naive_errors is None else naive_errors
    per_unit = 1 / np.where(unit > 0, unit, np.inf)
    # The forecast of a constant window is exact, which a tiny scale approximates.
    scale = np.where(windows.scale > 0, windows.scale, np.where(unit > 0, 1e-6 * unit, 1.0))
    scaled = ((windows.actual - windows.base) / scale[:, None]).clip(-MAX_TARGET, MAX_TARGET)
    naive = np.nanmean(np.abs(windows.actual - windows.naive), axis=1) * per_unit
    change = np.where(windows.scale > 0, windows.change, 0)
    return np.column_stack([np.nan_to_num(scaled, nan=MISSING), change, scale * per_unit, naive]).astype(np.float32)


def _compare(z: Array, y: Array) -> tuple[Array, Array]:
    """Return the errors (N, H) of the median, and each step's share (N, H) of its window, which is 0 in gaps."""
    is_known = y[:, :CHANGE] != MISSING
    shares = is_known / is_known.sum(axis=1, keepdims=True).clip(1).astype(z.dtype)
    return np.where(is_known, y[:, :CHANGE] - z[:, 0], 0), shares


def _softplus(z: Array) -> Array:
    return np.asarray(np.maximum(z, 0) + np.log1p(np.exp(-np.abs(z))))


@dataclass(frozen=True)
class ForecastLoss(Loss):
    """The absolute error of the median plus the pinball loss of two quantiles, relative to the seasonal naive error.

    Args:
        below: For each of `COVERAGES`, the factor from the predicted lower distance to that central interval's.
        above: The same for the upper distance.
    """

    below: tuple[float, ...] = tuple(NORMAL.tolist())
    above: tuple[float, ...] = tuple(NORMAL.tolist())

    def __call__(self, z: Array, y: Array, w: Array | None) -> tuple[float, float, Array]:
        y = y.astype(z.dtype, copy=False)
        errors, shares = _compare(z, y)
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
class MASE(_RowAveragedMetric):
    """The mean absolute scaled error of the network or the seasonal naive forecast, where it is defined."""

    of_baseline: bool = False

    @property
    def name(self) -> str:
        return f"{BASELINE_PREFIX}mase" if self.of_baseline else "mase"

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        errors, shares = _compare(z, y)
        values = y[:, NAIVE_MASE] if self.of_baseline else (np.abs(errors) * shares).sum(axis=1) * y[:, MASE_FACTOR]
        acc += w @ values, w @ (y[:, MASE_FACTOR] > 0)


@dataclass(frozen=True)
class IntervalCoverage(_RowAveragedMetric):
    """The share of values between the 10 % and 90 % quantiles, over windows that are not constant."""

    @property
    def name(self) -> str:
        return "coverage_80"

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        low, high = (z[:, 0] + y[:, CHANGE, None] * pred[:, side] for side in (0, 1))
        values = y[:, :CHANGE]
        w = w * (y[:, CHANGE] > 0)
        acc += w @ ((low <= values) & (values <= high)).sum(axis=1), w @ (values != MISSING).sum(axis=1)


@dataclass(frozen=True)
class CalibrationFactors(Metric):
    """Estimates `below` and `above` of `ForecastLoss` from histograms of errors over predicted distances.

    The errors within one horizon are strongly correlated. In a few horizons they lean to one side by chance, and
    understate later errors, so the factors then move toward a symmetric and wider interval.

    Args:
        horizons: Number of held-out horizons that do not overlap, in all series.
    """

    horizons: float
    target = "values"

    @property
    def name(self) -> str:
        return "factors"

    def accumulator_size(self, out_shape: Shape) -> int:
        return 2 * len(EDGES)

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        errors, shares = _compare(z, y)
        is_above = errors > 0
        distances = y[:, CHANGE, None] * _softplus(np.where(is_above, z[:, 2], z[:, 1]))
        is_used = (shares > 0) & (distances > 0)
        bins = np.searchsorted(EDGES[:-1], np.abs(errors[is_used]) / distances[is_used])
        acc += np.bincount(bins + len(EDGES) * is_above[is_used], minlength=len(acc))

    def result(self, acc: Array) -> list[Any]:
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
