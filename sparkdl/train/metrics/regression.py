"""Regression metrics."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.losses.regression import compute_deviance, parse_quantiles
from sparkdl.train.metrics.base import Metric, divide_or_zero

MIN_RELATIVE_VARIANCE = 1e-12  # a variance below this fraction of the mean square is rounding error


class RowAveragedMetric(Metric):
    """Base class of regression metrics that are a sample-weighted mean of one score per row."""

    target = "values"

    def accumulator_size(self, out_shape: Shape) -> int:
        return 2

    def result(self, acc: Array) -> float:
        return divide_or_zero(acc[0], acc[1])


@dataclass(frozen=True)
class MeanSquaredError(RowAveragedMetric):
    """Mean squared error, averaged over outputs and weighted by sample weight."""

    name = "mse"

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        acc += w @ (_compute_residuals(pred, y) ** 2).mean(axis=1), w.sum()


@dataclass(frozen=True)
class MeanAbsoluteError(RowAveragedMetric):
    """Mean absolute error, averaged over outputs and weighted by sample weight."""

    name = "mae"

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        acc += w @ np.abs(_compute_residuals(pred, y)).mean(axis=1), w.sum()


@dataclass(frozen=True)
class R2(Metric):
    """Coefficient of determination (R squared), weighted by sample weight and averaged over outputs.

    An output with constant targets scores 1 if it is predicted exactly and 0 otherwise. Without target standardization,
    targets whose standard deviation is below 1e-6 of their mean count as constant.
    """

    name = "r2"
    target = "values"

    def accumulator_size(self, out_shape: Shape) -> int:
        return 1 + 3 * math.prod(out_shape)

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        errors = _compute_residuals(pred, y)
        t = y.reshape(errors.shape).astype(np.float64)
        acc[0] += w.sum()
        acc[1:] += np.concatenate([w @ t, w @ t**2, w @ errors**2])

    def result(self, acc: Array) -> float:
        if acc[0] == 0:
            return 0.0
        mean, square, residual = acc[1:].reshape(3, -1) / acc[0]
        variance = square - mean**2
        constant = variance <= MIN_RELATIVE_VARIANCE * square
        scores = 1 - residual / np.where(constant, 1.0, variance)
        return float(np.where(constant, residual == 0, scores).mean())


@dataclass(frozen=True)
class RootMeanSquaredError(Metric):
    """Root mean squared error. With several outputs, it is the mean of their RMSEs, as in scikit-learn."""

    name = "rmse"
    target = "values"

    def accumulator_size(self, out_shape: Shape) -> int:
        return 1 + math.prod(out_shape)

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        acc[0] += w.sum()
        acc[1:] += w @ _compute_residuals(pred, y) ** 2

    def result(self, acc: Array) -> float:
        return divide_or_zero(np.sqrt(acc[1:]).mean(), np.sqrt(acc[0]))


@dataclass(frozen=True)
class Pinball(RowAveragedMetric):
    """Mean pinball loss of the predictions, averaged over the quantiles.

    Args:
        quantiles: Quantile levels of the predictions. Ignored if the model has a `Quantile` loss, whose levels are used
            instead.
    """

    name = "pinball"

    quantiles: float | Sequence[float] = (0.5,)

    def __post_init__(self) -> None:
        object.__setattr__(self, "quantiles", parse_quantiles(self.quantiles))

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        errors = pred.reshape(len(y), -1).astype(np.float64) - y.reshape(len(y), -1)
        acc += w @ (errors * ((errors > 0) - np.array(self.quantiles))).mean(axis=1), w.sum()


@dataclass(frozen=True)
class Coverage(RowAveragedMetric):
    """Fraction of true values that lie between the lowest and the highest predicted quantile.

    With one prediction per target, it is the fraction of true values at or below the prediction.
    """

    name = "coverage"

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        pred, y = pred.reshape(len(y), -1), y.reshape(len(y), -1)
        covered = y <= pred if pred.shape == y.shape else (pred[:, :1] <= y) & (y <= pred[:, -1:])
        acc += w @ covered.mean(axis=1), w.sum()


@dataclass(frozen=True)
class Deviance(RowAveragedMetric):
    """Mean Tweedie deviance. Predictions are clipped below at the float64 machine epsilon.

    Args:
        power: From 1 (Poisson) to 2 (gamma). Defaults to the power of a `Tweedie` loss, and otherwise to 1.
    """

    power: float | None = None

    def __post_init__(self) -> None:
        if self.power is not None and not 1 <= self.power <= 2:
            raise InvalidValueError(f"Deviance needs a power from 1 (Poisson) to 2 (gamma); got {self.power}.")

    @property
    def name(self) -> str:
        return "deviance" if self.power is None else f"deviance_{self.power:g}"

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        mu = np.maximum(pred.reshape(len(y), -1).astype(np.float64), np.finfo(np.float64).eps)
        acc += w @ compute_deviance(y.reshape(mu.shape), mu, self.power or 1.0).mean(axis=1), w.sum()


def _compute_residuals(pred: Array, y: Array) -> Array:
    """Return pred - y as (N, D) float64. The sizes must match, so nothing is broadcast."""
    flat = pred.reshape(len(pred), -1).astype(np.float64)
    return flat - y.reshape(flat.shape)
