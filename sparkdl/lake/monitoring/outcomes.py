"""The metric of stored predictions: realized from labels, or estimated from a classifier's own probabilities.

The estimate weights each possible label by its calibrated probability, as in confidence-based performance estimation
(NannyML). Calibration needs the labels of earlier partitions, which the same pass may only be reading. The executors
therefore compute the estimate and the log loss for several temperatures, and the driver interpolates between them.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.tasks.label_reader import LabelReader, Targets
from sparkdl.train import MetricSet
from sparkdl.train.metrics.regression import RowAveragedMetric

FOLDS = 16  # random groups of rows, for the standard error
LOG_TEMPERATURES = np.log(2) * np.arange(-3, 7) / 3  # from 0.5 to 4
MAX_ENUMERATED_CLASSES = 8  # with more, and with several labels per row, one label is drawn instead
TINY = 1e-15


@dataclass(frozen=True)
class HitRate(RowAveragedMetric):
    """The mean of targets that say whether a user chose any listed item."""

    name = "hit_rate"

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        acc += w @ y.ravel(), w.sum()


@dataclass(frozen=True, eq=False)
class OutcomeScorer:
    """Computes additive sums for one metric of one version.

    Attributes:
        metrics: The metric.
        labels: The reader of the label columns.
        shape: Shape of one row's prediction, or () for a list of tags, whose length varies.
        class_weights: The weights (K,) by which the loss has distorted the probabilities, if any.
        has_tags: Whether a prediction holds independent probabilities, instead of those of classes.
        mask_values: The value of each class, if a prediction is a mask or a list of tags.
    """

    metrics: MetricSet
    labels: LabelReader
    shape: Shape
    class_weights: Array | None = None
    has_tags: bool = False
    mask_values: Array | None = None

    @property
    def name(self) -> str:
        """The metric's name."""
        return self.metrics.names[1]

    @property
    def can_estimate(self) -> bool:
        """Whether the metric compares probabilities with classes or tags."""
        return self.metrics.metrics[0].target == "classes" and len(self.shape) == 1

    def add_up_realized(self, predictions: Array, targets: Targets, rng: np.random.Generator) -> dict[str, Array]:
        """Sum the metric of predictions (N, *shape) in each fold, and their log loss at each temperature."""
        sums = {"folds": np.zeros((FOLDS, self.metrics.accumulator_size))}
        folds = rng.integers(FOLDS, size=len(predictions))
        for fold in np.unique(folds):
            own = folds == fold
            chances = predictions[own] if self.mask_values is None else predictions[own, ..., None] == self.mask_values
            self.metrics.update_from_predictions(sums["folds"][fold], chances, targets.y[own], targets.w[own])
        if self.can_estimate:
            y, w = targets.y[targets.is_known], targets.w[targets.is_known]
            calibrated = (self._calibrate(predictions[targets.is_known], t) for t in LOG_TEMPERATURES)
            sums["losses"] = np.array([w @ self._compute_log_losses(p, y) for p in calibrated])
        return sums

    def add_up_expected(self, predictions: Array, w: Array, rng: np.random.Generator) -> Array:
        """Sum the metric that calibrated probabilities lead to expect, for each temperature."""
        sums = np.zeros((len(LOG_TEMPERATURES), self.metrics.accumulator_size))
        draws = rng.random(predictions.shape if self.has_tags else (len(predictions), 1))
        for acc, log_temperature in zip(sums, LOG_TEMPERATURES, strict=True):
            p = self._calibrate(predictions, log_temperature)
            if self.has_tags:
                self.metrics.update_from_predictions(acc, predictions, (draws < p).astype(np.float64), w)
            elif p.shape[1] > MAX_ENUMERATED_CLASSES:
                drawn = (p[:, :-1].cumsum(axis=1) <= draws).sum(axis=1)
                self.metrics.update_from_predictions(acc, predictions, drawn, w)
            else:
                for label, chances in enumerate(p.T):
                    self.metrics.update_from_predictions(acc, predictions, np.full(len(p), label), w * chances)
        return sums

    def measure(self, sums: Mapping[str, Array]) -> dict[str, Any]:
        """Turn the totals into fields of a `Measurement`. The standard error is the jackknife's, over the folds."""
        fields: dict[str, Any] = {"metric": self.name}
        if "expected" in sums:
            estimates = [self._compute_metric(acc) for acc in sums["expected"]]
            fields["estimates"] = () if None in estimates else tuple(estimates)
        if "folds" not in sums:
            return fields
        total = sums["folds"].sum(axis=0)
        others = [self._compute_metric(total - fold) for fold in sums["folds"]]
        return fields | {
            "labeled": int(total[2]),
            "realized": self._compute_metric(total),
            "error": None if None in others else math.sqrt((FOLDS - 1) * np.var(np.array(others))),
            "losses": tuple(sums["losses"].tolist()) if "losses" in sums else (),
        }

    def _calibrate(self, predictions: Array, log_temperature: float) -> Array:
        """Return the probabilities (N, K) of tags or classes, without the class weights and at a temperature."""
        p = predictions.clip(TINY, 1)
        power = math.exp(-log_temperature)
        if self.has_tags:
            return np.asarray(p**power / (p**power + (1 - p) ** power))
        if self.shape == (1,):
            p = np.hstack([1 - p, p])
        if self.class_weights is not None:
            p = p / self.class_weights
        p = p**power
        return np.asarray(p / p.sum(axis=1, keepdims=True))

    def _compute_log_losses(self, p: Array, y: Array) -> Array:
        if self.has_tags:
            return np.asarray(-np.log(np.where(y > 0.5, p, 1 - p).clip(TINY)).sum(axis=1))
        return np.asarray(-np.log(p[np.arange(len(p)), np.rint(y.ravel()).astype(np.intp)].clip(TINY)))

    def _compute_metric(self, acc: Array) -> float | None:
        value = float(self.metrics.results(acc)[self.name]) if self.metrics.is_informative(acc) else math.nan
        return value if math.isfinite(value) else None


def interpolate_estimate(estimates: Array, losses: Array | None) -> float:
    """Return the estimate at the temperature that minimizes `losses`, or without them at a temperature of 1."""
    best = 0.0
    if losses is not None:
        middle = int(np.clip(np.argmin(losses), 1, len(losses) - 2))
        near = slice(middle - 1, middle + 2)
        grid = np.linspace(LOG_TEMPERATURES[middle - 1], LOG_TEMPERATURES[middle + 1], 101)
        best = grid[np.polyval(np.polyfit(LOG_TEMPERATURES[near], losses[near], 2), grid).argmin()]
    return float(np.interp(best, LOG_TEMPERATURES, estimates))
