"""Combining the network with the simple forecasts, by their errors on the held-out windows."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import product

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.apps.forecasting.loss import MASE_FACTOR, compare, compute_mase, compute_simple_mase
from sparkdl.tasks.history import GainSpread
from sparkdl.train import Metric

# Weights of the network, the trend, the base that the network corrects, and the last value.
GRID = np.array([weights for weights in product(range(5), repeat=4) if sum(weights) == 4]) / 4
TREND = int(GRID[:, 1].argmax())
DEPARTURE_COST = 12.0  # in log probability, of a combination that is as far from the trend as the actual values are
MAX_HORIZONS = 120  # the series share their held-out period, so more of them say little about other periods


@dataclass(frozen=True)
class CombinationWeights(Metric):
    """Estimates `ForecastLoss.weights`: the mean of a grid of weights, in which those with a lower MASE count more.

    A combination is less likely the further its forecasts lie from the trend's. In a few horizons, even a wild forecast
    is often right by chance, so leaving the trend by much takes many horizons.

    Args:
        horizons: Number of held-out horizons that do not overlap, in all series.
    """

    name = "weights"

    horizons: float
    target = "values"

    def accumulator_size(self, out_shape: Shape) -> int:
        return 2 * len(GRID)

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        trend_errors, shares = compare(z, y, GRID[TREND])
        shares = shares * (w * y[:, MASE_FACTOR])[:, None]
        for sums, weights in zip(acc.reshape(-1, 2), GRID, strict=True):
            errors = compare(z, y, weights)[0]
            sums += (shares * np.abs(errors)).sum(), (shares * np.abs(errors - trend_errors)).sum()

    def result(self, acc: Array) -> list[float]:
        errors, departures = acc.reshape(-1, 2).T
        if not errors[TREND]:  # the trend is exact, or no window has a MASE
            return [float(weight) for weight in GRID[TREND]]
        log_priors = -DEPARTURE_COST * departures / errors[TREND]
        scores = log_priors - min(self.horizons, MAX_HORIZONS) * np.log(errors + 1e-12)
        shares = np.exp(scores - scores.max())
        return [float(weight) for weight in shares @ GRID / shares.sum()]


@dataclass(frozen=True)
class MaseSpread(GainSpread):
    """The spread of the gain of a combination with these `weights` over the best simple forecast."""

    weights: tuple[float, ...]
    baselines = 3

    def compute_gains(self, z: Array, y: Array) -> Array:
        return np.asarray(compute_simple_mase(z, y) - compute_mase(z, y, self.weights))[:, y[:, MASE_FACTOR] > 0]
