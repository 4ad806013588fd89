"""Metrics of the rows' errors. A target is 1 for a known anomaly, 0 for a normal row and -1 without a label."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.train import Metric
from sparkdl.train.metrics.regression import RowAveragedMetric

UNKNOWN = -1.0
LOG_RANGE = (-16.0, 16.0)  # of the errors that the histograms tell apart
RANKING_BINS = 1 << 12
QUANTILE_BINS = 1 << 17


def _find_bins(errors: Array, count: int) -> Array:
    low, high = LOG_RANGE
    logarithms = np.log(np.nan_to_num(errors, nan=np.inf).clip(np.exp(low)))
    return np.asarray(((logarithms - low) * (count / (high - low))).clip(0, count - 1).astype(np.intp))


@dataclass(frozen=True)
class ReconstructionError(RowAveragedMetric):
    """The mean error of the rows that are not known to be anomalies."""

    name = "reconstruction_error"

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        w = w * (y[:, 0] != 1)
        acc += w @ pred, w.sum()


@dataclass(frozen=True)
class Ranking(Metric):
    """How well the errors rank the labeled anomalies first. Errors within 0.8 % of each other may count as ties.

    Args:
        measure: "auc" for the area under the ROC curve, or "average_precision".
    """

    target = "values"

    measure: str

    @property
    def name(self) -> str:
        return self.measure

    def accumulator_size(self, out_shape: Shape) -> int:
        return 2 * RANKING_BINS

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        np.add.at(acc, (y[:, 0] == 1) * RANKING_BINS + _find_bins(pred, RANKING_BINS), w * (y[:, 0] != UNKNOWN))

    def result(self, acc: Array) -> float:
        normal, anomalous = acc.reshape(2, -1)[:, ::-1]
        found = np.cumsum(anomalous)
        if not self.is_informative(acc):
            return float("nan")
        if self.measure == "auc":
            return float(normal @ (found - anomalous / 2) / (normal.sum() * found[-1]))
        at = anomalous > 0
        return float(anomalous[at] @ (found[at] / (found + np.cumsum(normal))[at]) / found[-1])

    def is_informative(self, acc: Array) -> bool:
        return bool(acc.reshape(2, -1).any(axis=1).all())


@dataclass(frozen=True)
class Threshold(Metric):
    """The smallest error that at most a given share of the rows exceed, rounded up by less than 0.03 %."""

    name = "threshold"
    target = "values"

    share: float

    def accumulator_size(self, out_shape: Shape) -> int:
        return QUANTILE_BINS

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        np.add.at(acc, _find_bins(pred, QUANTILE_BINS), w)

    def result(self, acc: Array) -> float:
        low, high = LOG_RANGE
        below = np.cumsum(acc)
        last = np.searchsorted(below, (1 - self.share) * below[-1] * (1 - 1e-12))
        return float(np.exp(low + (last + 1) * (high - low) / QUANTILE_BINS))


RANKINGS = (Ranking("auc"), Ranking("average_precision"))
