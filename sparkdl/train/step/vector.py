"""One flat array for a training step's summed gradients, BatchNorm statistics and loss."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import Self

from numpy.typing import DTypeLike

from sparkdl._base.typing import Array
from sparkdl.nn.layout import Layout
from sparkdl.ops.scratch import allocate_aligned
from sparkdl.train.step.divisor import Divisor

LOSS, WEIGHT, ROWS, STOP_REQUESTS, NUM_SCALARS = range(5)


@dataclass(frozen=True)
class StepVector:
    """A step's gradients, BatchNorm statistics and loss in one flat array, so that one allreduce sums them all.

    Attributes:
        values: Array (size + 4,) in the parameters' dtype: [gradient sums | rows x next buffer values | loss, weight,
            rows, stop requests]. The array properties are views of it.
        trainable: Number of trainable parameters.
        size: Number of trainable parameters and buffer entries.
    """

    values: Array
    trainable: int
    size: int

    def __reduce__(self) -> tuple[object, ...]:
        return StepVector, (self.values, self.trainable, self.size)  # a copy of a cached view would be no view

    @classmethod
    def wrap_array(cls, layout: Layout, values: Array) -> Self:
        """Wrap an existing array of gradient and loss sums without copying it.

        Args:
            layout: Names and shapes of the model's parameters.
            values: Flat array with `compute_buffer_length(layout)` elements.
        """
        assert values.shape == (cls.compute_buffer_length(layout),), (values.shape, layout.size)
        return cls(values, layout.num_trainable, layout.size)

    @classmethod
    def empty(cls, layout: Layout, dtype: DTypeLike) -> Self:
        """Allocate an uninitialized buffer for one step's gradient and loss sums.

        Args:
            layout: Names and shapes of the model's parameters.
            dtype: Floating-point type of the parameters.
        """
        return cls.wrap_array(layout, allocate_aligned((cls.compute_buffer_length(layout),), dtype))

    @staticmethod
    def compute_buffer_length(layout: Layout) -> int:
        """Return the number of array elements needed for one step's gradient, BatchNorm and loss sums.

        Args:
            layout: Names and shapes of the model's parameters.
        """
        return layout.size + NUM_SCALARS

    @cached_property  # a worker recognizes its plan by this object
    def gradient_and_buffer_sums(self) -> Array:
        """View of the summed gradients and BatchNorm statistics, into which the backward pass accumulates."""
        return self.values[: self.size]

    @property
    def gradient(self) -> Array:
        """View of the gradient summed over the rows, with one entry per trainable parameter."""
        return self.values[: self.trainable]

    @property
    def batch_norm_sums(self) -> Array:
        """View of the model's new non-trainable values, such as BatchNorm statistics, multiplied by the row count."""
        return self.values[self.trainable : self.size]

    @property
    def buffers_and_totals(self) -> Array:
        """View of the non-gradient sums: BatchNorm statistics, loss, sample weight, row count and stop requests."""
        return self.values[self.trainable :]

    @property
    def loss(self) -> float:
        """Weighted sum of the per-row losses."""
        return float(self.values[self.size + LOSS])

    @property
    def sample_weight_sum(self) -> float:
        """Sum of the sample weights, which is the divisor of the loss."""
        return float(self.values[self.size + WEIGHT])

    @property
    def num_rows(self) -> int:
        """Number of rows in the step. The summed BatchNorm statistics are divided by this count."""
        return int(self.values[self.size + ROWS])

    @property
    def num_stop_requests(self) -> float:
        """Number of workers that request training to stop."""
        return float(self.values[self.size + STOP_REQUESTS])

    def set_totals(self, loss: float, weight: float, rows: int) -> None:
        """Store the step's scalar totals, and clear this worker's request to stop training.

        Args:
            loss: Weighted sum of the per-row losses.
            weight: Sum of the sample weights.
            rows: Number of rows processed.
        """
        self.values[self.size :] = loss, weight, rows, 0

    def request_stop(self, requested: bool) -> None:
        """Set whether this worker requests training to stop.

        Args:
            requested: True to ask for a stop, or False to withdraw the request.
        """
        self.values[self.size + STOP_REQUESTS] = requested

    def average_gradient_in_place(self, sums: Array | None = None, *, divisor: Divisor | None = None) -> Array:
        """Divide the summed gradient, in place.

        Args:
            sums: Array to divide instead of this vector's gradient.
            divisor: The fit's `divisor`. By default, the sums are divided by this step's sample weight.

        Returns:
            The divided array. It is unchanged if the total sample weight is zero.
        """
        sums = self.gradient if sums is None else sums
        if self.sample_weight_sum > 0:
            sums /= (divisor or Divisor())(self.sample_weight_sum, self.num_rows)
        return sums
