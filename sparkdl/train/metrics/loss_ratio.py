"""`LossRatio`, the primary metric of a multitask model."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.train.metrics.base import Metric
from sparkdl.train.metrics.classification import LogLoss
from sparkdl.train.metrics.regression import R2


@dataclass(frozen=True)
class LossRatio(Metric):
    """The log loss (classification) or squared error (regression), divided by that of the best constant prediction.

    It has no unit, so it can be averaged over labels, and compared between models with different target scales.
    """

    name = "loss_ratio"
    target = "values"

    def accumulator_size(self, out_shape: Shape) -> int:
        """Return the number of running sums: those of `R2` and of `LogLoss`, and the total weight of each class."""
        return 6 + max(*out_shape, 2)

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        if y.dtype.kind == "f":
            R2().update(acc[:4], z, pred, y, w)
        else:
            LogLoss().update(acc[4:6], z, pred, y, w)
            acc[6:] += np.bincount(y, w, len(acc) - 6)

    def result(self, acc: Array) -> float:
        counts = acc[6:][acc[6:] > 0]
        if not len(counts):
            return 1 - R2().result(acc[:4])
        return float(acc[4] / (counts @ np.log(counts.sum() / counts))) if len(counts) > 1 else 1.0
