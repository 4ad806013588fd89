"""Two classes: whether probabilities are right, and what each threshold gives, from one histogram of predictions."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from sparkdl._typing import Array, Shape
from sparkdl.api.inference.scoring import Scorer
from sparkdl.api.inspection.evaluate import figures, over_rows
from sparkdl.errors import ConfigError, InvalidValueError, MissingDependencyError
from sparkdl.train import Metric, MetricSet
from sparkdl.train.metrics.base import ratio

if TYPE_CHECKING:
    from matplotlib.figure import Figure

__all__ = ["Calibration", "Level", "ThresholdRow", "calibration_of"]

BINS = 1000  # of the probabilities, so that a threshold has three digits
USUAL = tuple(i / 20 for i in range(1, 20))


class Level(NamedTuple):
    """Rows with about the same prediction: its mean, the share that is of the class, and how many they are."""

    predicted: float
    observed: float
    rows: float


class ThresholdRow(NamedTuple):
    """What comes of taking rows with at least this probability as of the class; flagged: the share of all rows.

    precision is None where no row is flagged, recall where none is of the class.
    """

    threshold: float
    precision: float | None
    recall: float | None
    f1: float
    flagged: float


@dataclass(frozen=True, eq=False)
class Calibration:
    """Predictions of one of two classes, `label`, against what the rows are, by weight where rows have one.

    counts (3, BINS): for each interval of the probability the rows of the other class, those of this class, and the sum
    of the probabilities.
    """

    label: Any
    counts: Array

    def curve(self, levels: int = 10) -> list[Level]:
        """The calibration curve: rows in `levels` equal intervals of the probability, those without rows left out."""
        ends = np.arange(levels) * BINS // levels
        others, ours, sums = np.add.reduceat(self.counts, ends, axis=1)
        found = zip(others + ours, ours, sums, strict=True)
        return [Level(ratio(total, n), ratio(of, n), float(n)) for n, of, total in found if n > 0]

    def thresholds(self, values: Sequence[float] = USUAL) -> list[ThresholdRow]:
        """Precision, recall, F1 and the share of flagged rows for thresholds in 0..1, to three digits."""
        others, ours = self.counts[:2]
        table = []
        for value in values:
            if not 0 <= value <= 1:
                raise InvalidValueError(f"A threshold is a probability in [0, 1]; got {value}.")
            at = round(value * BINS)
            wrong, right = others[at:].sum(), ours[at:].sum()
            f1 = ratio(2 * right, wrong + right + ours.sum())
            shares = (
                _share(right, wrong + right),
                _share(right, ours.sum()),
                f1,
                ratio(wrong + right, self.counts[:2].sum()),
            )
            table.append(ThresholdRow(at / BINS, *shares))
        return table

    def __repr__(self) -> str:
        lines = [f"predictions of {self.label!r}", "", "predicted  observed        rows"]
        lines += [f"{level.predicted:9.3f}  {level.observed:8.3f}  {level.rows:10,.0f}" for level in self.curve()]
        lines += ["", "threshold  precision  recall     F1  flagged"]
        lines += [
            f"{t:9.2f}  {_cell(p):>9}  {_cell(r):>6}  {f1:5.3f}  {share:7.2%}"
            for t, p, r, f1, share in self.thresholds()
        ]
        return "\n".join(lines)

    def to_json(self) -> dict[str, Any]:
        """Both tables as plain values."""
        curve, thresholds = ([row._asdict() for row in rows] for rows in (self.curve(), self.thresholds()))
        return {"label": self.label, "curve": curve, "thresholds": thresholds}

    def plot(self, path: str | None = None) -> Figure:
        """The curve beside its ideal, and precision and recall over thresholds; written to `path` if given.

        Errors: ImportError naming the extra where matplotlib is missing.
        """
        try:
            from matplotlib import pyplot
        except ImportError as e:
            raise MissingDependencyError("Calibration.plot needs matplotlib: pip install 'sparkdl-train[plot]'.") from e
        fig, (left, right) = pyplot.subplots(1, 2, figsize=(9, 4), layout="constrained")
        levels, table = self.curve(), self.thresholds(np.linspace(0, 1, 101).tolist())
        left.plot([0, 1], [0, 1], color="tab:gray", lw=1, ls="--")
        left.plot([level.predicted for level in levels], [level.observed for level in levels], marker="o")
        left.set(xlabel=f"predicted probability of {self.label}", ylabel="share of the rows")
        for name in ("precision", "recall", "flagged"):
            points = [(row.threshold, value) for row in table if (value := getattr(row, name)) is not None]
            right.plot([x for x, _ in points], [y for _, y in points], label=name)
        right.set(xlabel="threshold")
        right.legend(frameon=False)
        pyplot.close(fig)  # a notebook shows the returned figure, once
        if path is not None:
            fig.savefig(path, dpi=150)
        return fig


def _share(part: Any, whole: Any) -> float | None:
    return float(part / whole) if whole else None


def _cell(value: float | None) -> str:
    return "" if value is None else f"{value:.3f}"


def calibration_of(scorer: Scorer, data: Any, workers: int) -> Calibration:
    """The calibration of a model for two classes, in one pass over the data."""
    model, labels = scorer.model, scorer.data.labels
    try:
        chosen = MetricSet(model.loss, (_Histogram(),), model.out_shape)
    except ValueError as e:
        raise ConfigError(f"Calibration is for models of two classes. {e}") from e
    sums = over_rows(scorer, data, functools.partial(figures, chosen), chosen.size, workers)
    return Calibration(1 if labels is None else labels.classes[1], sums[-3 * BINS :].reshape(3, BINS))


@dataclass(frozen=True)
class _Histogram(Metric):
    """The counts of a `Calibration`."""

    target = "classes"

    @property
    def name(self) -> str:
        return "histogram"

    def size(self, out_shape: Shape) -> int:
        if tuple(out_shape) not in ((1,), (2,)):
            raise InvalidValueError(f"Predictions here have shape {tuple(out_shape)}.")
        return 3 * BINS

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        p = pred[:, -1].astype(np.float64)
        place = (p * BINS).astype(np.int64).clip(0, BINS - 1)
        acc[: 2 * BINS] += np.bincount(y * BINS + place, w, 2 * BINS)
        acc[2 * BINS :] += np.bincount(place, w * p, BINS)

    def result(self, acc: Array) -> list[Any]:
        return list(acc)
