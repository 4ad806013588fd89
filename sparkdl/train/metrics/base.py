"""Base class of metrics."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any, ClassVar, Literal

from sparkdl._base.typing import Array, Shape


class Metric(ABC):
    """A metric computed from sums that can be added across batches and workers.

    Subclasses are frozen dataclasses. They set `target` to "classes" for classification or "values" for regression. A
    ratio with a zero denominator, such as the precision of a class that is never predicted, is reported as 0.
    """

    target: ClassVar[Literal["classes", "values"]]

    @property
    @abstractmethod
    def name(self) -> str:
        """The metric's key in histories and evaluation results."""

    @abstractmethod
    def accumulator_size(self, out_shape: Shape) -> int:
        """Return the number of running sums that the metric needs.

        Args:
            out_shape: Shape of the prediction for one row.

        Raises:
            ValueError: If the metric does not support that shape.
        """

    @abstractmethod
    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        """Add a batch's contribution to the metric's running sums, in place.

        Args:
            acc: Accumulator (size,), float64.
            z: Network outputs (N, ...).
            pred: Predictions derived from z. For classification, these are the class probabilities (N, K) or the
                probability of the positive class (N, 1).
            y: Targets. For classification, these are class indices (N,).
            w: Sample weights (N,).
        """

    @abstractmethod
    def result(self, acc: Array) -> float | list[Any]:
        """Compute the metric's final value from its running sums.

        Args:
            acc: Vector of running sums, as filled by `update`.

        Returns:
            A number, or nested lists for a metric such as the confusion matrix.
        """

    def is_informative(self, acc: Array) -> bool:
        """Return whether the metric is meaningful for the rows seen so far. For example, AUC needs both classes.

        Args:
            acc: Vector of running sums, as filled by `update`.
        """
        return True


def divide_or_zero(part: Any, whole: Any) -> float:
    """Return `part / whole`, or 0 if `whole` is 0."""
    return float(part / whole) if whole else 0.0
