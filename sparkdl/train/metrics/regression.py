"""Regression metrics."""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from sparkdl._typing import Array, Shape
from sparkdl.train.metrics.base import Metric, ratio

__all__ = ["R2", "MeanAbsoluteError", "MeanSquaredError"]

MIN_RELATIVE_VARIANCE = 1e-12  # a variance below this fraction of the mean square is rounding error


@dataclass(frozen=True)
class MeanSquaredError(Metric):
    """Mean squared error, averaged over outputs and weighted by sample weight."""

    target = "values"

    @property
    def name(self) -> str:
        return "mse"

    def size(self, out_shape: Shape) -> int:
        return 2

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        acc += w @ (_compute_errors(pred, y) ** 2).mean(axis=1), w.sum()

    def result(self, acc: Array) -> float:
        return ratio(acc[0], acc[1])


@dataclass(frozen=True)
class MeanAbsoluteError(Metric):
    """Mean absolute error, averaged over outputs and weighted by sample weight."""

    target = "values"

    @property
    def name(self) -> str:
        return "mae"

    def size(self, out_shape: Shape) -> int:
        return 2

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        acc += w @ np.abs(_compute_errors(pred, y)).mean(axis=1), w.sum()

    def result(self, acc: Array) -> float:
        return ratio(acc[0], acc[1])


@dataclass(frozen=True)
class R2(Metric):
    """Coefficient of determination, 1 - sum w (y - pred)^2 / sum w (y - mean y)^2, averaged over outputs.

    An output with constant targets scores 1 if it is predicted exactly and 0 otherwise. Without target standardization,
    targets whose standard deviation is below 1e-6 of their mean count as constant.
    """

    target = "values"

    @property
    def name(self) -> str:
        return "r2"

    def size(self, out_shape: Shape) -> int:
        return 1 + 3 * math.prod(out_shape)

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        errors = _compute_errors(pred, y)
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


def _compute_errors(pred: Array, y: Array) -> Array:
    """Return pred - y as (N, D) float64. The sizes must match, so nothing is broadcast."""
    flat = pred.reshape(len(pred), -1).astype(np.float64)
    return flat - y.reshape(flat.shape)
