"""The loss of several labels of different kinds, any of which may be missing in a row."""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass
from functools import cached_property

import numpy as np

from sparkdl._base.fields import check_fields
from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.losses.basic import Head, Loss, OutputShapeError, check_target_count, resolve_sample_weights
from sparkdl.nn.losses.standardized import unwrap_loss


@dataclass(frozen=True)
class MultiTask(Loss):
    """The weighted mean of one loss per label, for the task "multitask". A missing label adds no loss.

    Shapes: outputs (N, sum of `widths`); targets (N, labels), with class indices, numbers, and NaN for missing labels.

    Args:
        losses: One loss per label, in their order. By default, `fit` chooses `MSE` for a number, `BinaryCrossEntropy`
            for two classes and `SoftmaxCrossEntropy` for more.
        weights: The weight of each loss. Defaults to 1.
        names: The labels in order. `fit` sets it.
        widths: The number of outputs of each label. `fit` sets it.
        units: The divisor of each loss, which makes the losses of unscaled targets comparable. `fit` sets it.
    """

    losses: Sequence[Loss] = ()
    weights: Sequence[float] = ()
    _: KW_ONLY
    names: Sequence[str] = ()
    widths: Sequence[int] = ()
    units: Sequence[float] = ()

    def __post_init__(self) -> None:
        check_fields(self)
        if not all(0 <= weight < math.inf for weight in self.weights):
            raise InvalidValueError(f"MultiTask(weights={self.weights}): each weight must be finite and at least 0.")
        for name in ("losses", "weights", "names", "widths", "units"):
            object.__setattr__(self, name, tuple(getattr(self, name)))

    def _list_heads(self) -> list[Head]:
        return self._heads

    @cached_property
    def _heads(self) -> list[Head]:
        slices = itertools.starmap(slice, itertools.pairwise(itertools.accumulate(self.widths, initial=0)))
        weights = np.divide(self.weights or 1.0, self.units) / len(self.names)
        return list(map(Head, self.names, itertools.count(), slices, self.losses, weights.tolist()))

    def __call__(self, z: Array, y: Array, w: Array | None) -> tuple[float, float, Array]:
        self.check_shapes(z.shape[1:], target_shape=y.shape[1:])
        check_target_count("MultiTask", z, y)
        w = resolve_sample_weights(w, len(z))
        total = 0.0
        dz = np.empty_like(z)
        for head in self._heads:
            is_known = head.find_known(y)
            target = np.where(is_known, y[:, head.column], 0)
            target = target.astype(np.int64) if head.width > 1 else target
            value, _, dz[:, head.outputs] = head.loss(z[:, head.outputs], target, is_known * w * head.weight)
            total += value
        return total, float(w.sum()), dz

    def to_predictions(self, z: Array) -> Array:
        return np.hstack([head.loss.to_predictions(z[:, head.outputs]) for head in self._heads])

    def check_shapes(self, out_shape: Shape, classes: int | None = None, target_shape: Shape | None = None) -> None:
        if target_shape is not None and tuple(target_shape) != (len(self.names),):
            raise InvalidValueError(f"MultiTask needs one target for each of {self.names}; got {tuple(target_shape)}.")
        if tuple(out_shape) != (sum(self.widths),):
            needs = ", ".join(f"{head.width} for {head.name!r}" for head in self._heads)
            problem = f"MultiTask needs {sum(self.widths)} outputs: {needs}; the net gives {tuple(out_shape)} per row."
            raise OutputShapeError(problem, sum(self.widths))


def list_heads(loss: Loss) -> list[Head]:
    """Return the labels of a fitted `MultiTask` within its wrappers, or [] for any other loss."""
    return unwrap_loss(loss)._list_heads()
