"""Classification metrics."""

from __future__ import annotations

import math
import sys
from abc import abstractmethod
from dataclasses import dataclass, replace
from typing import Any, ClassVar, Literal, get_args

import numpy as np

from sparkdl._base.limits import MAX_HISTOGRAM_BINS, check_limit
from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.train.metrics.base import Metric, divide_or_zero

# "all_classes" is the macro average under the plain name, such as "f1", which stored fits may have monitored.
AverageKind = Literal["auto", "macro", "micro", "binary", "all_classes"]


class TrueClassRankMetric(Metric):
    """A metric that needs only the rank of the true class among the predicted probabilities."""

    @abstractmethod
    def update_from_ranks(self, acc: Array, ranks: Array, w: Array) -> None:
        """Add a batch to the metric's running sums, in place.

        Args:
            acc: Vector of running sums, as filled by `update`.
            ranks: Position (N,) of each row's true class when classes are sorted by falling probability, counted from
                0. Ties go to the lowest class index.
            w: Sample weights (N,).
        """


class _RowAveragedClassMetric(Metric):
    """Base class of classification metrics that are a sample-weighted mean of one score per row."""

    target = "classes"

    def accumulator_size(self, out_shape: Shape) -> int:
        _count_classes(self, out_shape)
        return 2

    def result(self, acc: Array) -> float:
        return divide_or_zero(acc[0], acc[1])


@dataclass(frozen=True)
class Accuracy(_RowAveragedClassMetric, TrueClassRankMetric):
    """Weighted fraction of rows whose most probable class is the true class.

    Ties go to the lowest class index. A single output predicts class 1 if its probability exceeds 0.5.
    """

    name = "accuracy"

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        acc[0] += w @ (_predict_classes(pred) == y)
        acc[1] += np.add.reduce(w)

    def update_from_ranks(self, acc: Array, ranks: Array, w: Array) -> None:
        acc += w @ (ranks == 0), w.sum()


@dataclass(frozen=True)
class LogLoss(_RowAveragedClassMetric):
    """Weighted mean of -log p, where p is the predicted probability of the true class.

    Unlike the training loss, it excludes label smoothing and scores an ensemble's mean prediction. Probabilities are
    clipped below at the float64 machine epsilon. The target of a single output may be a probability, such as a rate.
    """

    name = "log_loss"

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        p = np.stack([1 - pred[:, 0], pred[:, 0]]) if pred.shape[1] == 1 else pred[np.arange(len(y)), y]
        logs = np.log(np.maximum(p, sys.float_info.epsilon, dtype=np.float64))
        acc[0] -= w @ ((1 - y) * logs[0] + y * logs[1] if pred.shape[1] == 1 else logs)
        acc[1] += np.add.reduce(w)


@dataclass(frozen=True)
class TopKAccuracy(_RowAveragedClassMetric, TrueClassRankMetric):
    """Weighted fraction of rows whose true class is among the k most probable classes.

    Args:
        k: Number of classes that count as a hit. Ties go to the lowest class index.
    """

    k: int = 5

    def __post_init__(self) -> None:
        if self.k < 1:
            raise InvalidValueError(f"TopKAccuracy needs an integer k >= 1; got {self.k}.")

    @property
    def name(self) -> str:
        return f"top_{self.k}"

    def accumulator_size(self, out_shape: Shape) -> int:
        if self.k >= _count_classes(self, out_shape):
            raise InvalidValueError(
                f"TopKAccuracy(k={self.k}) is always 1 for outputs of shape {out_shape}. "
                "Choose k below the number of classes."
            )
        return 2

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        if pred.shape[1] == 1:
            pred = np.hstack([1 - pred, pred])
        p_true = pred[np.arange(len(y)), np.minimum(y, pred.shape[1] - 1)][:, None]
        outranks = ~(pred <= p_true)  # also where either is NaN, so that a NaN is never a hit
        outranks |= (pred == p_true) & (np.arange(pred.shape[1]) < y[:, None])
        self.update_from_ranks(acc, np.where(y < pred.shape[1], outranks.sum(axis=1), self.k), w)

    def update_from_ranks(self, acc: Array, ranks: Array, w: Array) -> None:
        acc += w @ (ranks < self.k), w.sum()


@dataclass(frozen=True)
class RecallAtK(_RowAveragedClassMetric, TrueClassRankMetric):
    """Fraction of a row's true labels that are among its k most probable, averaged over rows that have a label.

    With one class per row, this equals `TopKAccuracy`.

    Args:
        k: Number of labels retrieved per row. Ties go to the lowest index.
    """

    k: int = 5

    def __post_init__(self) -> None:
        if self.k < 1:
            raise InvalidValueError(f"RecallAtK needs an integer k >= 1; got {self.k}.")

    @property
    def name(self) -> str:
        return f"recall_at_{self.k}"

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        if y.ndim == 1:
            TopKAccuracy(self.k).update(acc, z, pred, np.rint(y).astype(np.int64), w)
            return
        relevant = y > 0.5
        top = np.argsort(-pred, axis=1, kind="stable")[:, : self.k]
        hits = np.take_along_axis(relevant & ~np.isnan(pred), top, axis=1).sum(axis=1)
        counts = relevant.sum(axis=1)
        acc += w @ (hits / np.maximum(counts, 1)), w @ (counts > 0)

    def update_from_ranks(self, acc: Array, ranks: Array, w: Array) -> None:
        TopKAccuracy(self.k).update_from_ranks(acc, ranks, w)


@dataclass(frozen=True)
class ConfusionMatrix(Metric):
    """Weighted K x K confusion matrix as nested lists, indexed by true class and then by predicted class."""

    name = "confusion_matrix"
    target = "classes"

    def accumulator_size(self, out_shape: Shape) -> int:
        return _count_classes(self, out_shape) ** 2

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        acc += np.bincount(y * math.isqrt(len(acc)) + _predict_classes(pred), w, len(acc))

    def result(self, acc: Array) -> list[Any]:
        classes = math.isqrt(len(acc))
        rows: list[Any] = acc.reshape(classes, classes).tolist()
        return rows


@dataclass(frozen=True)
class PerClassMetric(Metric):
    """Base class of precision, recall and F1, which count true, predicted and actual positives per class."""

    target = "classes"

    average: AverageKind = "auto"

    def __post_init__(self) -> None:
        if self.average not in get_args(AverageKind):
            raise InvalidValueError(
                f'{type(self).__name__} needs average="auto", "macro", "micro" or "binary"; got {self.average!r}.'
            )

    @property
    def name(self) -> str:
        kind = type(self).__name__.lower()
        return kind if self.average in ("auto", "all_classes") else f"{kind}_{self.average}"

    def accumulator_size(self, out_shape: Shape) -> int:
        classes = _count_classes(self, out_shape)
        if self.average == "binary" and classes != 2:
            raise InvalidValueError(
                f'{self} is for two classes; outputs of shape {out_shape} have {classes}. Use average="macro".'
            )
        return 3 * classes

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        decision = _predict_classes(pred)
        classes = len(acc) // 3
        hits = decision == y
        acc[:classes] += np.bincount(y[hits], w[hits], classes)
        acc[classes : 2 * classes] += np.bincount(decision, w, classes)
        acc[2 * classes :] += np.bincount(y, w, classes)

    def add_tags(self, acc: Array, pred: Array, y: Array, w: Array) -> None:
        """Add the probabilities (N, K) of independent tags and their targets, in place. Each tag counts as a class.

        :meta private:
        """
        predicted, actual = pred > 0.5, y > 0.5
        acc += np.concatenate([w @ (predicted & actual), w @ predicted, w @ actual])

    def result(self, acc: Array) -> float:
        hits, predicted, actual = acc.reshape(3, -1)
        if self.average == "binary" or (self.average == "auto" and len(hits) == 2):
            return self.score(hits[1], predicted[1], actual[1])
        if self.average == "micro":
            return self.score(hits.sum(), predicted.sum(), actual.sum())
        occur = (predicted > 0) | (actual > 0)
        scores = [self.score(*sums) for sums in zip(hits[occur], predicted[occur], actual[occur], strict=True)]
        return divide_or_zero(sum(scores), len(scores))

    @abstractmethod
    def score(self, hits: float, predicted: float, actual: float) -> float:
        """Compute the metric from the counts of true positives, predicted positives and actual positives.

        Each row is counted with its sample weight.
        """


@dataclass(frozen=True)
class Precision(PerClassMetric):
    """Precision: the fraction of predicted positives that are true positives.

    Args:
        average: "macro" averages over the tags, or the classes that occur as a target or prediction. "micro" pools
            their counts, and "binary" scores the positive class of two. "auto" is "binary" for two classes, "macro"
            for more, and "micro" for tags.
    """

    def score(self, hits: float, predicted: float, actual: float) -> float:
        return divide_or_zero(hits, predicted)


@dataclass(frozen=True)
class Recall(PerClassMetric):
    """Recall: the fraction of actual positives that are predicted as positive.

    Args:
        average: "auto", "macro", "micro" or "binary", as for `Precision`.
    """

    def score(self, hits: float, predicted: float, actual: float) -> float:
        return divide_or_zero(hits, actual)


@dataclass(frozen=True)
class MeanIoU(PerClassMetric):
    """Intersection over union, TP / (TP + FP + FN), from the counts of all pixels or rows.

    Args:
        average: "macro" averages over the classes that occur or are predicted, "micro" pools their counts, and "binary"
            scores the positive class of two.
    """

    average: AverageKind = "macro"

    @property
    def name(self) -> str:
        return "mean_iou" if self.average == "macro" else f"iou_{self.average}"

    def score(self, hits: float, predicted: float, actual: float) -> float:
        return divide_or_zero(hits, predicted + actual - hits)


@dataclass(frozen=True)
class F1(PerClassMetric):
    """F1 score: the harmonic mean of precision and recall.

    Args:
        average: "auto", "macro", "micro" or "binary", as for `Precision`.
    """

    def score(self, hits: float, predicted: float, actual: float) -> float:
        return divide_or_zero(2 * hits, predicted + actual)


@dataclass(frozen=True)
class AUC(Metric):
    """Area under the ROC curve for binary classification. It is 0.5 if only one class occurs.

    The area is computed from per-class histograms of the log-odds, clipped to [-16, 16]; NaN falls in the lowest bin.
    Rows in the same bin count as ties, so the error is at most half the fraction of tied pairs (`error_bound`). For
    log-odds spread evenly over a range r, that is 16 / (r bins).

    Args:
        bins: Number of histogram bins.
    """

    name = "auc"
    target = "classes"

    bins: int = 2048

    LIMIT: ClassVar[float] = 16.0

    def __post_init__(self) -> None:
        if self.bins < 2:
            raise InvalidValueError(f"AUC needs an integer bins >= 2; got {self.bins}.")
        check_limit("The bins of AUC", self.bins, MAX_HISTOGRAM_BINS)

    def accumulator_size(self, out_shape: Shape) -> int:
        if _count_classes(self, out_shape) != 2:
            raise InvalidValueError(
                f"AUC is for two classes and requires outputs of shape (1,) or (2,); got {out_shape}. For more "
                "classes, use a metric such as accuracy."
            )
        return 2 * self.bins

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        p = pred[:, -1].astype(np.float64)
        q = pred[:, 0].astype(np.float64) if pred.shape[1] == 2 else 1 - p  # near p = 1, only column 0 is precise
        with np.errstate(divide="ignore", invalid="ignore"):
            log_odds = np.clip(np.log(p) - np.log(q), -self.LIMIT, self.LIMIT)
        log_odds[np.isnan(log_odds)] = -self.LIMIT
        bin_index = np.minimum((log_odds + self.LIMIT) * (self.bins / (2 * self.LIMIT)), self.bins - 1)
        acc += np.bincount((y == 1) * self.bins + bin_index.astype(np.int64), w, len(acc))

    def result(self, acc: Array) -> float:
        negative, positive = acc.reshape(2, -1)
        pairs = negative.sum() * positive.sum()
        below = np.cumsum(negative) - negative / 2
        return divide_or_zero(positive @ below, pairs) if pairs else 0.5

    def is_informative(self, acc: Array) -> bool:
        """Return whether both classes occur among the accumulated rows.

        Args:
            acc: Vector of running sums, as filled by `update`.
        """
        negative, positive = acc.reshape(2, -1).sum(axis=1)
        return bool(negative and positive)

    def error_bound(self, acc: Array) -> float:
        """Return the largest possible difference between the histogram estimate of the AUC and its exact value.

        Args:
            acc: Vector of running sums, as filled by `update`.
        """
        negative, positive = acc.reshape(2, -1)
        return divide_or_zero(negative @ positive / 2, negative.sum() * positive.sum())


def resolve_average(metric: Metric, classes: int) -> Metric:
    """Return the metric with `average="auto"` replaced by "macro" for more than two classes, or else by "binary"."""
    if isinstance(metric, PerClassMetric) and metric.average == "auto":
        return replace(metric, average="macro" if classes > 2 else "binary")
    return metric


def _count_classes(metric: Metric, out_shape: Shape) -> int:
    """Return the number of classes for an output shape: K for (K,), and 2 for (1,)."""
    if len(out_shape) != 1:
        raise InvalidValueError(
            f"{metric.name} takes outputs of shape (K,), one per class; the network outputs {out_shape}."
        )
    return max(2, out_shape[0])


def _predict_classes(pred: Array) -> Array:
    """Convert probabilities (N, K) or (N, 1) to predicted class indices (N,)."""
    decision: Array = (pred[:, 0] > 0.5).astype(np.int64) if pred.shape[1] == 1 else pred.argmax(axis=1)
    return decision
