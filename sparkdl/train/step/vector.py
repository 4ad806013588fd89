"""The sums of one update as one flat vector with named parts."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from numpy.typing import DTypeLike
from typing_extensions import Self

from sparkdl._typing import Array
from sparkdl.nn.layout import Layout

__all__ = ["StepVector"]

LOSS, WEIGHT, ROWS, STOP_REQUESTS, FIGURES = range(5)


@dataclass(frozen=True)
class StepVector:
    """What an update adds up over the rows of a minibatch, and over the workers: it travels as one message.

    values (size + 4,) = [gradient sums | rows x next buffers | loss, weight, rows, stop requests], in the parameters'
    dtype; the first `trainable` of the `size` entries of the model are gradients. Parts are views.
    """

    values: Array
    trainable: int
    size: int

    @classmethod
    def over(cls, layout: Layout, values: Array) -> Self:
        """Of values (`length(layout)`,) that are there already."""
        assert values.shape == (cls.length(layout),), (values.shape, layout.size)
        return cls(values, layout.num_trainable, layout.size)

    @classmethod
    def empty(cls, layout: Layout, dtype: DTypeLike) -> Self:
        """A new one, whose values are not set yet."""
        return cls.over(layout, np.empty(cls.length(layout), dtype))

    @staticmethod
    def length(layout: Layout) -> int:
        """How many values there are for a model of this layout."""
        return layout.size + FIGURES

    @property
    def sums(self) -> Array:
        """[gradients | buffers] (size,), what a backward pass adds to."""
        return self.values[: self.size]

    @property
    def gradient(self) -> Array:
        """(trainable,)."""
        return self.values[: self.trainable]

    @property
    def buffers(self) -> Array:
        """(size - trainable,)."""
        return self.values[self.trainable : self.size]

    @property
    def rest(self) -> Array:
        """All but the gradient."""
        return self.values[self.trainable :]

    @property
    def loss(self) -> float:
        """The sum of the rows' losses, each times its weight."""
        return float(self.values[self.size + LOSS])

    @property
    def weight(self) -> float:
        """What the gradient is to be divided by."""
        return float(self.values[self.size + WEIGHT])

    @property
    def rows(self) -> int:
        """What the buffers are to be divided by."""
        return int(self.values[self.size + ROWS])

    @property
    def stop_requests(self) -> float:
        """How many workers ask for the fit to end."""
        return float(self.values[self.size + STOP_REQUESTS])

    def set_figures(self, loss: float, weight: float, rows: int) -> None:
        """Set what belongs to the sums, and no stop request."""
        self.values[self.size :] = loss, weight, rows, 0

    def request_stop(self, requested: bool) -> None:
        """Set whether this worker asks for an end."""
        self.values[self.size + STOP_REQUESTS] = requested

    def mean(self, sums: Array | None = None) -> Array:
        """Gradient sums, or some of them, divided by the weight, in place; as they are where no row weighs anything."""
        sums = self.gradient if sums is None else sums
        if self.weight > 0:
            sums /= self.weight
        return sums
