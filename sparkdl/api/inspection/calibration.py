"""Calibration curves and threshold metrics for binary classifiers, computed from a histogram of probabilities."""

from __future__ import annotations

import functools
import os
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from sparkdl._base.limits import check_limit
from sparkdl._base.plotting import create_subplots, escape_label
from sparkdl._base.text import format_table
from sparkdl._base.typing import Array, Label, Shape
from sparkdl.api.inference.scoring import Scorer
from sparkdl.api.inspection.evaluate import sum_metrics, sum_over_data_shards
from sparkdl.errors import ConfigError, InvalidValueError
from sparkdl.nn.losses.multitask import list_heads
from sparkdl.storage.figures import save_figure
from sparkdl.train import Metric, MetricSet
from sparkdl.train.metrics.base import divide_or_zero

if TYPE_CHECKING:
    from matplotlib.figure import Figure

__all__ = ["Calibration"]

BINS = 1000  # histogram bins, which resolve thresholds to three decimals
DEFAULT_THRESHOLDS = tuple(i / 20 for i in range(1, 20))


class CalibrationBin(NamedTuple):
    """One bin of a calibration curve: mean predicted probability, observed positive rate and weighted row count."""

    predicted: float
    observed: float
    rows: float


class ThresholdMetrics(NamedTuple):
    """Metrics obtained by predicting the positive class when its probability is at least `threshold`.

    `flagged` is the fraction of rows predicted positive. `precision` is None if there are no such rows, and `recall` is
    None if the data has no positive rows.
    """

    threshold: float
    precision: float | None
    recall: float | None
    f1: float
    flagged: float


@dataclass(frozen=True, eq=False)
class Calibration:
    """Predicted probabilities compared with true labels. Returned by `TrainedModel.calibration`.

    Attributes:
        label: The positive class.
        counts: Weighted histogram of shape (3, BINS): negative rows, positive rows and the sum of probabilities.
    """

    label: Label
    counts: Array

    def curve(self, num_bins: int = 10) -> list[CalibrationBin]:
        """Compute the calibration curve.

        Args:
            num_bins: Number of equal-width probability bins.

        Returns:
            One point per non-empty bin.

        Raises:
            ConfigError: If `num_bins` is below 1.
        """
        num_bins = min(num_bins, BINS)  # finer bins would repeat the stored ones
        check_limit("num_bins", num_bins, BINS, lowest=1)
        starts = np.arange(num_bins) * BINS // num_bins
        negatives, positives, sums = np.add.reduceat(self.counts, starts, axis=1)
        bins = zip(negatives + positives, positives, sums, strict=True)
        return [
            CalibrationBin(divide_or_zero(total, n), divide_or_zero(hits, n), float(n))
            for n, hits, total in bins
            if n > 0
        ]

    def compute_threshold_metrics(self, thresholds: Sequence[float] = DEFAULT_THRESHOLDS) -> list[ThresholdMetrics]:
        """Compute precision, recall, F1 and the predicted positive rate at decision thresholds.

        Args:
            thresholds: Thresholds, which are rounded to three decimals.

        Returns:
            One row per threshold.

        Raises:
            ValueError: If a threshold is outside [0, 1].
        """
        negatives, positives = self.counts[:2]
        table = []
        for value in thresholds:
            if not 0 <= value <= 1:
                raise InvalidValueError(f"Thresholds must be in [0, 1]; got {value}.")
            first_bin = round(value * BINS)
            fp, tp = negatives[first_bin:].sum(), positives[first_bin:].sum()
            f1 = divide_or_zero(2 * tp, fp + tp + positives.sum())
            precision = _divide_or_none(tp, fp + tp)
            recall = _divide_or_none(tp, positives.sum())
            flagged = divide_or_zero(fp + tp, self.counts[:2].sum())
            table.append(ThresholdMetrics(first_bin / BINS, precision, recall, f1, flagged))
        return table

    def __repr__(self) -> str:
        curve = [(f"{p:.3f}", f"{observed:.3f}", f"{rows:,.0f}") for p, observed, rows in self.curve()]
        metrics = self.compute_threshold_metrics()
        thresholds = [(f"{row[0]:.2f}", *map(_format_optional_metric, row[1:4]), f"{row[4]:.2%}") for row in metrics]
        tables = [CalibrationBin._fields, *curve], [("threshold", "precision", "recall", "F1", "flagged"), *thresholds]
        return "\n\n".join([f"predictions of {self.label!r}", *(format_table(rows, align=">") for rows in tables)])

    def to_json(self) -> dict[str, Any]:
        """Return the calibration curve and the threshold metrics as a JSON-serializable dict."""
        curve = [row._asdict() for row in self.curve()]
        thresholds = [row._asdict() for row in self.compute_threshold_metrics()]
        return {"label": self.label, "curve": curve, "thresholds": thresholds}

    def plot(self, path: str | os.PathLike[str] | None = None, *, overwrite: bool = False) -> Figure:
        """Plot the calibration curve, and precision and recall against the threshold.

        Args:
            path: Optional image file to write (.png, .svg or .pdf).
            overwrite: Replace the file even if sparkdl did not write it.

        Returns:
            The matplotlib figure.

        Raises:
            ConfigError: If sparkdl did not write the existing file, and `overwrite` is false.
            ImportError: If matplotlib is not installed.
        """
        fig, (left, right) = create_subplots(1, 2, figsize=(9, 4))
        levels = self.curve()
        table = self.compute_threshold_metrics(np.linspace(0, 1, 101).tolist())
        left.plot([0, 1], [0, 1], color="tab:gray", lw=1, ls="--")
        left.plot([level.predicted for level in levels], [level.observed for level in levels], marker="o")
        left.set(xlabel=f"predicted probability of {escape_label(self.label)}", ylabel="observed frequency")
        for name in ("precision", "recall", "flagged"):
            points = [(row.threshold, value) for row in table if (value := getattr(row, name)) is not None]
            right.plot([x for x, _ in points], [y for _, y in points], label=name)
        right.set(xlabel="threshold")
        right.legend(frameon=False)
        return save_figure(fig, path, overwrite=overwrite)


def _divide_or_none(numerator: Any, denominator: Any) -> float | None:
    return float(numerator / denominator) if denominator else None


def _format_optional_metric(value: float | None) -> str:
    return "" if value is None else f"{value:.3f}"


def compute_calibration(scorer: Scorer, data: Any, workers: int) -> Calibration:
    """Compute a binary classifier's calibration in one pass over the data."""
    model = scorer.model
    if list_heads(model.loss):
        raise ConfigError(f"Calibration requires one label; got {scorer.data.spec.label_name}. Call evaluate.")
    try:
        metrics = MetricSet(model.loss, (_ProbabilityHistogram(scorer.data.positive),), model.out_shape)
    except ValueError as e:
        raise ConfigError(f"Calibration requires a classifier with two classes. {e}") from e
    reducer = functools.partial(sum_metrics, metrics, len(scorer.data.classes))
    sums, *_ = sum_over_data_shards(scorer, data, reducer, metrics.accumulator_size, workers)
    return Calibration((scorer.classes or (0, 1))[scorer.data.positive], sums[-3 * BINS :].reshape(3, BINS))


@dataclass(frozen=True)
class _ProbabilityHistogram(Metric):
    """Metric that bins the probabilities of the class `positive`, and counts the negative and positive rows per bin."""

    target = "classes"

    positive: int

    @property
    def name(self) -> str:
        return "histogram"

    def accumulator_size(self, out_shape: Shape) -> int:
        if tuple(out_shape) not in ((1,), (2,)):
            raise InvalidValueError(f"Predictions must have shape (1,) or (2,); got {tuple(out_shape)}.")
        return 3 * BINS

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        p = pred[:, -1].astype(np.float64)
        if self.positive == 0:
            p, y = 1 - p, 1 - y
        bins = (p * BINS).astype(np.int64).clip(0, BINS - 1)
        acc[: 2 * BINS] += np.bincount(y * BINS + bins, w, 2 * BINS)
        acc[2 * BINS :] += np.bincount(bins, w * p, BINS)

    def result(self, acc: Array) -> list[Any]:
        return list(acc)
