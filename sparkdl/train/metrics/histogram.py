"""A histogram of probabilities that is fine enough to choose a decision threshold."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache
from typing import Any

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.train.metrics.base import Metric

BINS = 1 << 16
MAX_LOG_ODDS = 20.0


@cache
def get_bin_edges() -> Array:
    """Return each bin's lowest probability. Bins are evenly spaced in log-odds, so they are fine near 0 and 1."""
    return np.concatenate([[0], 1 / (1 + np.exp(-np.linspace(-MAX_LOG_ODDS, MAX_LOG_ODDS, BINS - 2))), [1]])


@dataclass(frozen=True)
class ScoreHistogram(Metric):
    """A histogram of the predicted probability of the class `positive`.

    The result (3, BINS) holds for each bin the weight of the negatives, the weight of the positives, and the number of
    positives.
    """

    name = "score_histogram"
    target = "classes"

    positive: int

    def accumulator_size(self, out_shape: Shape) -> int:
        return 3 * BINS

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        p = (np.hstack([1 - pred, pred]) if pred.shape[1] == 1 else pred)[:, self.positive]
        bins = np.searchsorted(get_bin_edges(), np.nan_to_num(p), "right") - 1
        is_positive = y == self.positive
        np.add.at(acc, is_positive * BINS + bins, w)
        np.add.at(acc, 2 * BINS + bins[is_positive & (w > 0)], 1)

    def result(self, acc: Array) -> Any:
        return acc.reshape(3, BINS)
