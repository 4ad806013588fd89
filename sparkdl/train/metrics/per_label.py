"""Metrics of several labels of different kinds. Each label is scored on the rows that have it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.losses.basic import Head
from sparkdl.train.metrics.base import Metric
from sparkdl.train.metrics.classification import AUC, Accuracy, PerClassMetric, resolve_average
from sparkdl.train.metrics.function import FunctionMetric
from sparkdl.train.metrics.loss_ratio import LossRatio
from sparkdl.train.metrics.regression import R2


@dataclass(frozen=True)
class LabelMean(Metric):
    """The mean of a metric over the labels in `heads`. It is NaN if no row has any of them."""

    target = "values"

    metric: Metric
    heads: tuple[Head, ...]

    @property
    def name(self) -> str:
        return self.metric.name

    def accumulator_size(self, out_shape: Shape) -> int:
        return sum(map(self._count_sums, self.heads))

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        for head, metric, sums in self._split(acc):
            # An unseen class counts as an error, unless the metric needs its probability.
            counts_unseen = isinstance(metric, Accuracy | PerClassMetric)
            rows = ~np.isnan(y[:, head.column]) if counts_unseen else head.find_known(y)
            p, target = pred[rows, head.outputs], y[rows, head.column]
            if head.classes:
                target = target.astype(np.int64)
            elif isinstance(metric, R2 | LossRatio):  # their sums of squares would cancel for a large mean
                center = head.loss.to_predictions(np.zeros((1, 1))).item()
                p, target = p - center, target - center
            if len(p):
                sums[0] += w[rows].sum()
                metric.update(sums[1:], p, p, target, w[rows])

    def result(self, acc: Array) -> float | list[Any]:
        values = [metric.result(sums[1:]) for _, metric, sums in self._split(acc) if sums[0]]
        if values and isinstance(values[0], list):  # such as confusion matrices
            return values if len(self.heads) > 1 else values[0]
        return float(np.mean(values)) if values else np.nan

    def is_informative(self, acc: Array) -> bool:
        return any(sums[0] and metric.is_informative(sums[1:]) for _, metric, sums in self._split(acc))

    def _split(self, acc: Array) -> Iterator[tuple[Head, Metric, Array]]:
        """Yield each label's `Head`, its metric, and its part of the sums `acc`, starting with the total weight."""
        for head in self.heads:
            size = self._count_sums(head)
            yield head, resolve_average(self.metric, head.classes), acc[:size]
            acc = acc[size:]

    def _count_sums(self, head: Head) -> int:
        for_unseen = 3 if isinstance(self.metric, PerClassMetric) else 0
        return 1 + self.metric.accumulator_size((head.width,)) + for_unseen


def bind_to_labels(metric: Metric, labels: Sequence[Head]) -> Iterator[tuple[str, Metric]]:
    """Yield (name, metric) pairs: first the mean of `metric` over all labels that it suits, then one per such label.

    Raises:
        ValueError: If the metric suits no label.
    """
    heads = tuple(head for head in labels if _suits(metric, head))
    if not heads:
        raise InvalidValueError(
            f"The metric {metric.name} suits none of the labels {[head.name for head in labels]}. Use a built-in "
            "metric for their kinds, such as accuracy or mae, or a subclass of Metric."
        )
    yield metric.name, LabelMean(metric, heads)
    yield from ((f"{metric.name}/{head.name}", LabelMean(metric, (head,))) for head in heads)


def _suits(metric: Metric, head: Head) -> bool:
    if isinstance(metric, LossRatio | FunctionMetric):
        return isinstance(metric, LossRatio)
    return head.classes == 2 if isinstance(metric, AUC) else (metric.target == "classes") == bool(head.classes)
