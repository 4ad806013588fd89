"""Composite losses for a `Graph` with several outputs."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.losses.basic import MSE, ElementwiseLoss, Loss, SoftmaxCrossEntropy, resolve_sample_weights
from sparkdl.nn.losses.focal import Focal
from sparkdl.nn.losses.margin import Hinge, check_placeholder_target


@dataclass(frozen=True)
class Reconstruction(Loss):
    """Autoencoder loss that compares a network's reconstruction with its input.

    Use a `Graph` whose two outputs are the reconstruction and "input". Predictions contain both. An ordinary
    network needs the task "autoencoder" instead of this loss, and `fit` rejects it.

    Shapes: outputs (N, 2 * input size). Targets (N,) are required but ignored.

    Args:
        loss: An element-wise loss: MSE, or BinaryCrossEntropy on logits for inputs in [0, 1].
    """

    comparable = False

    loss: Loss = MSE()

    def __post_init__(self) -> None:
        if not isinstance(self.loss, ElementwiseLoss):
            raise InvalidValueError(f"Reconstruction(loss={self.loss!r}) needs an element-wise loss, such as MSE().")

    def __call__(self, z: Array, y: Array, w: Array | None) -> tuple[float, float, Array]:
        self.check_shapes(z.shape[1:], target_shape=y.shape[1:])
        if len(y) != len(z):
            raise InvalidValueError(
                f"Reconstruction needs one placeholder target for each of the {len(z)} rows; got {len(y)}. The targets "
                "are ignored, so pass zeros."
            )
        half = z.shape[1] // 2
        # The second half of z serves as the target, so it gets no gradient.
        loss, weight, dz = self.loss(z[:, :half], z[:, half:], w)
        return loss, weight, np.concatenate([dz, np.zeros_like(dz)], axis=1)

    def to_predictions(self, z: Array) -> Array:
        half = z.shape[1] // 2
        return np.concatenate([self.loss.to_predictions(z[:, :half]), z[:, half:]], axis=1)

    def check_shapes(self, out_shape: Shape, classes: int | None = None, target_shape: Shape | None = None) -> None:
        if len(out_shape) != 1 or out_shape[0] % 2:
            raise InvalidValueError(
                "Reconstruction needs outputs of shape (2 * input size,): the reconstruction and the input; "
                f"the net gives {tuple(out_shape)}. Make it a Graph with both as outputs."
            )
        check_placeholder_target("Reconstruction", target_shape)


@dataclass(frozen=True)
class Joint(Loss):
    """Multi-task loss: a weighted sum of one loss per output of a `Graph`.

    An element-wise loss, such as MSE, is first divided by the size of its output. The weighted sum is averaged over
    all rows, regardless of any class weights or ignored labels in the individual losses.

    Shapes: outputs and targets are each flattened and concatenated in the order of `losses`, giving (N, total width).
    A regression loss takes one target column per output element; any other loss takes one column.

    Args:
        losses: One loss per output, and at least one.
        shapes: The shape of each output.
        weights: The weight of each loss. Defaults to 1.
    """

    comparable = False

    losses: Sequence[Loss]
    shapes: Sequence[Shape]
    weights: Sequence[float] | None = None

    def __post_init__(self) -> None:
        losses, shapes = tuple(self.losses), tuple(tuple(s) for s in self.shapes)
        weights = (1.0,) * len(losses) if self.weights is None else tuple(float(c) for c in self.weights)
        if not losses:
            raise InvalidValueError("Joint needs at least one loss, with a shape and a weight for each loss; got none.")
        if not len(losses) == len(shapes) == len(weights):
            raise InvalidValueError(
                f"Joint needs a shape and a weight for each loss; got {len(losses)} losses, {len(shapes)} shapes, "
                f"{len(weights)} weights."
            )
        if not all(0 <= c < math.inf for c in weights):
            raise InvalidValueError(f"Joint(weights={weights}): each weight must be finite and at least 0.")
        for name, value in (("losses", losses), ("shapes", shapes)):
            object.__setattr__(self, name, value)
        object.__setattr__(self, "weights", None if self.weights is None else weights)
        for loss, shape in zip(losses, shapes, strict=True):
            loss.check_shapes(shape)

    @property
    def target_domain(self) -> str:
        domains = [loss.target_domain for loss in self.losses if loss.has_target_domain]
        domains += ["class indices" for loss in self.losses if _takes_class_indices(loss)]
        return " and ".join(dict.fromkeys(domains))

    def find_invalid_targets(self, y: Array) -> Array:
        is_invalid = np.zeros(len(y), bool)
        slices = self.build_target_slices()
        if y.shape[1] != slices[-1].stop:  # `check_shapes` explains this
            return is_invalid
        for loss, shape, columns in zip(self.losses, self.shapes, slices, strict=True):
            if _takes_class_indices(loss):
                index = np.trunc(y[:, columns.start])
                is_ignored = index == getattr(loss, "ignore_index", None)
                is_invalid |= ~is_ignored & ((index < 0) | (index >= math.prod(shape)))
            elif loss.has_target_domain:
                is_invalid |= loss.find_invalid_targets(y[:, columns])
        return is_invalid

    def __call__(self, z: Array, y: Array, w: Array | None) -> tuple[float, float, Array]:
        self.check_shapes(z.shape[1:], target_shape=y.shape[1:])
        if len(y) != len(z):
            raise InvalidValueError(
                f"Joint needs one row of targets for each row; got {len(y)} targets for {len(z)} outputs."
            )
        total, dz = 0.0, np.empty_like(z)
        terms = zip(self.iter_loss_terms(), self.build_output_slices(), self.build_target_slices(), strict=True)
        for (loss, shape, weight), columns, target_columns in terms:
            target = y[:, target_columns]
            if loss.target == "classes":
                target = target[:, 0].astype(np.int64)
            elif loss.comparable:
                target = target.reshape(len(y), *shape)
            else:
                target = target[:, 0]
            value, _, d = loss(z[:, columns].reshape(len(z), *shape), target, w)
            scale = weight / (math.prod(shape) if isinstance(loss, ElementwiseLoss) else 1)
            total += scale * value
            dz[:, columns] = scale * d.reshape(len(z), math.prod(shape))
        return total, float(resolve_sample_weights(w, len(z)).sum()), dz

    def to_predictions(self, z: Array) -> Array:
        parts = zip(self.iter_loss_terms(), self.build_output_slices(), strict=True)
        linked = [loss.to_predictions(z[:, columns].reshape(len(z), *shape)) for (loss, shape, _), columns in parts]
        return np.concatenate([p.reshape(len(z), math.prod(p.shape[1:])) for p in linked], axis=1)

    def check_shapes(self, out_shape: Shape, classes: int | None = None, target_shape: Shape | None = None) -> None:
        size, width = self.build_output_slices()[-1].stop, self.build_target_slices()[-1].stop
        if tuple(out_shape) != (size,):
            raise InvalidValueError(
                f"Joint needs outputs of shape ({size},) to hold the flattened outputs of its losses, with shapes "
                f"{self.shapes}; got {tuple(out_shape)}."
            )
        if target_shape is not None and tuple(target_shape) != (width,):
            raise InvalidValueError(
                f"Joint needs targets of shape ({width},), concatenated for all losses; got {tuple(target_shape)}."
            )

    def iter_loss_terms(self) -> Iterator[tuple[Loss, Shape, float]]:
        """Yield each loss with the shape of its output and its weight.

        :meta private:
        """
        return zip(self.losses, self.shapes, self.weights or (1.0,) * len(self.losses), strict=True)

    def build_output_slices(self) -> list[slice]:
        return _build_consecutive_slices([math.prod(shape) for shape in self.shapes])

    def build_target_slices(self) -> list[slice]:
        """Return the columns of the targets that belong to each loss.

        :meta private:
        """
        compared = (loss.target == "values" and loss.comparable for loss in self.losses)
        widths = [math.prod(s) if per_element else 1 for s, per_element in zip(self.shapes, compared, strict=True)]
        return _build_consecutive_slices(widths)


def _takes_class_indices(loss: Loss) -> bool:
    return type(loss) in (SoftmaxCrossEntropy, Focal, Hinge)


def _build_consecutive_slices(widths: Sequence[int]) -> list[slice]:
    """Return consecutive slices with the given widths."""
    return [slice(a, b) for a, b in itertools.pairwise(itertools.accumulate(widths, initial=0))]
