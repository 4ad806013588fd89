"""Base class of metrics."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any, ClassVar, Literal

from sparkdl._typing import Array, Shape

__all__ = ["Metric", "divide_or_zero"]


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
    def size(self, out_shape: Shape) -> int:
        """Return the accumulator length for predictions of shape `out_shape`.

        Raises:
            ValueError: If the metric does not support that shape.
        """

    @abstractmethod
    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        """Add a batch to the accumulator, in place.

        Args:
            acc: Accumulator (size,), float64.
            z: Network outputs (N, ...).
            pred: Predictions `loss.link(z)`. For classification, these are the class probabilities (N, K) or the
                probability of the positive class (N, 1).
            y: Targets. For classification, these are class indices (N,).
            w: Sample weights (N,).
        """

    @abstractmethod
    def result(self, acc: Array) -> float | list[Any]:
        """Compute the metric's value from the accumulator `acc`."""

    def is_informative(self, acc: Array) -> bool:
        """Return whether the metric is informative for the accumulated rows. AUC, for one, needs both classes."""
        return True


def divide_or_zero(part: Any, whole: Any) -> float:
    """Return `part / whole`, or 0 if `whole` is 0."""
    return float(part / whole) if whole else 0.0
