"""The number by which a step's gradient sums are divided.

Dividing by a minibatch's own weight cancels a heavy row: the row raises the divisor as much as the sum. A divisor that
depends only on the number of rows gives, in expectation, the gradient of the weighted mean loss of all rows. A
minibatch without weight is then an ordinary step with a gradient of zero, so that replicas agree with a single worker.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.nn import Model

CHUNK_OUTPUTS = 1 << 20
DIGITS = 12  # that a mean weight keeps, which hides the rounding of its sum


class Divisor(NamedTuple):
    """Computes the number by which a step's gradient sums are divided, from its total sample weight and row count.

    Attributes:
        row_weight: The mean weight of all training rows, if they have weights.
        minibatches: For a loss that sums over its minibatch, the number of minibatches that a step averages.
    """

    row_weight: float | None = None
    minibatches: int | None = None

    @classmethod
    def from_total(cls, weight: float, rows: int) -> Divisor:
        """Return the divisor for training rows with this total weight."""
        return cls(float(f"{weight / rows:.{DIGITS}g}") if 0 < weight < math.inf else None)

    def __call__(self, weight: float, rows: float) -> float:
        if self.minibatches and rows:
            return self.minibatches
        return weight if self.row_weight is None else rows * self.row_weight


def has_class_weights(loss: object) -> bool:
    """Return whether a loss, or one that it wraps, weights classes. PyTorch defines its own mean, so those do not."""
    if getattr(loss, "class_weights", None) is not None:
        return not getattr(loss, "_is_from_torch", False)
    return hasattr(loss, "loss") and has_class_weights(loss.loss)


def sum_loss_weights(model: Model, y: Array, w: Array | None) -> float:
    """Return the weight that the loss gives to targets y, which may also count their classes, tokens or pixels."""
    if y.ndim == 1 and y.dtype.kind == "i":  # the rows of a class count alike
        y, index = np.unique(y, return_inverse=True)
        w = np.bincount(index, w).astype(np.float64)
    shape = (y.shape[1], *model.out_shape[1:]) if getattr(model.loss, "pads_targets", False) else model.out_shape
    step = model.loss.compared_rows or max(1, CHUNK_OUTPUTS // math.prod(shape))
    z = np.random.default_rng(0).uniform(0.1, 0.9, (min(step, len(y)), *shape))  # in the domain of any loss
    parts = (slice(start, start + step) for start in range(0, len(y), step))
    with np.errstate(all="ignore"):
        return math.fsum(model.loss(z[: len(y[at])], y[at], None if w is None else w[at])[1] for at in parts)
