"""Margin-based losses: hinge and triplet."""

from __future__ import annotations

import math
from abc import abstractmethod
from dataclasses import dataclass

import numpy as np

from sparkdl._base.fields import check_not_negative
from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.losses import basic


class PerSampleLoss(basic.Loss):
    """Base class for losses with one value per row, averaged with the sample weights."""

    @abstractmethod
    def compute_losses_and_grads(self, z: Array, y: Array) -> tuple[Array, Array]:
        """Return one loss per sample for the network outputs z and targets y, and the gradient with respect to z."""

    def __call__(self, z: Array, y: Array, w: Array | None) -> tuple[float, float, Array]:
        self.check_shapes(z.shape[1:], target_shape=y.shape[1:])
        basic.check_target_count(type(self).__name__, z, y)
        w = basic.resolve_sample_weights(w, len(z))
        loss, dz = self.compute_losses_and_grads(z, y)
        dz *= w.astype(z.dtype).reshape(-1, *[1] * (z.ndim - 1))
        return float(w @ loss), float(w.sum()), dz


@dataclass(frozen=True)
class Hinge(PerSampleLoss):
    """Multi-class hinge loss (Weston and Watkins 1999), like PyTorch's MultiMarginLoss.

    For a sample with K class scores z and the true class y,
    `loss = 1/K * sum_{k != y} max(0, margin - z_y + z_k)`. Predictions are `softmax(z)`, which ranks the classes but
    is not calibrated.

    Shapes: scores (N, K); targets (N,), integers in [0, K).

    Args:
        margin: Required gap between the score of the true class and every other score.
        squared: Whether to square each hinge term.
    """

    target = "classes"
    from_logits = True

    margin: float = 1.0
    squared: bool = False

    def __post_init__(self) -> None:
        check_not_negative(type(self).__name__, "margin", self.margin, "the margin")

    def compute_losses_and_grads(self, z: Array, y: Array) -> tuple[Array, Array]:
        n, classes = z.shape
        basic.valid_label_mask("Hinge", y, n, classes)
        at = np.arange(n)
        violation = np.maximum(self.margin - z[at, y][:, None] + z, 0)
        violation[at, y] = 0
        dz = 2 * violation if self.squared else (violation > 0).astype(z.dtype)
        loss = (violation * violation if self.squared else violation).sum(axis=1) / classes
        dz /= classes
        dz[at, y] = -dz.sum(axis=1)
        return loss, dz


@dataclass(frozen=True)
class BinaryHinge(basic.ElementwiseLoss):
    """Binary or multi-label hinge loss: `max(0, margin - (2y - 1) * z)` for a score z and a target y.

    Predictions are `sigmoid(z)`. The decision threshold is 0.5, but the values are not calibrated.

    Shapes: scores (N, K); targets (N, K) with values 0 or 1, or (N,) if K = 1.

    Args:
        margin: Required distance of a score from 0.
        squared: Whether to square each hinge term.
    """

    from_logits = True
    target_domain = "targets 0 and 1"

    margin: float = 1.0
    squared: bool = False

    def __post_init__(self) -> None:
        check_not_negative(type(self).__name__, "margin", self.margin, "the margin")

    def find_invalid_targets(self, y: Array) -> Array:
        return np.asarray(((y != 0) & (y != 1)).any(axis=1))

    def compute_losses_and_grads(self, z: Array, y: Array) -> tuple[Array, Array]:
        bad = np.flatnonzero(self.find_invalid_targets(y.reshape(-1, 1)))
        if bad.size:
            raise InvalidValueError(
                f"BinaryHinge takes targets 0 and 1; got {y.flat[bad[0]]} ({bad.size} invalid in the batch)."
            )
        sign = 2 * y - 1
        violation = np.maximum(self.margin - sign * z, 0)
        if self.squared:
            return violation * violation, -2 * sign * violation
        return violation, -sign * (violation > 0)


@dataclass(frozen=True)
class Triplet(PerSampleLoss):
    """Triplet margin loss for metric learning (Schroff et al. 2015).

    `max(0, |a - p| - |a - n| + margin)` for the anchor, positive and negative embeddings, usually three outputs of a
    `Graph` with a shared encoder. A zero distance has zero gradient. `fit` rejects a network that has separate weights
    for the positive and the negative, because it could tell them apart without reading the data.

    Shapes: outputs (N, 3 D) or (N, 3, D), in the order a, p, n. Targets (N,) are required but ignored.

    Args:
        margin: Required gap between the negative and the positive distance.
        squared: Whether to use squared Euclidean distances.
    """

    comparable = False

    margin: float = 1.0
    squared: bool = False

    def __post_init__(self) -> None:
        check_not_negative(type(self).__name__, "margin", self.margin, "the margin")

    def compute_losses_and_grads(self, z: Array, y: Array) -> tuple[Array, Array]:
        a, p, n = z.reshape(len(z), 3, math.prod(z.shape[1:]) // 3).transpose(1, 0, 2)
        near, d_near = self._compute_distance_and_grad(a - p)
        far, d_far = self._compute_distance_and_grad(a - n)
        violation = near - far + self.margin
        dz = np.stack([d_near - d_far, -d_near, d_far], axis=1) * (violation > 0)[:, None, None]
        return np.maximum(violation, 0), dz.reshape(z.shape)

    def check_shapes(self, out_shape: Shape, classes: int | None = None, target_shape: Shape | None = None) -> None:
        if not out_shape or math.prod(out_shape) % 3 or (len(out_shape) > 1 and out_shape[0] != 3):
            raise InvalidValueError(
                "Triplet needs outputs of shape (3 * D,) or (3, ...) that hold the anchor, positive and negative "
                f"embeddings; the net gives {tuple(out_shape)}."
            )
        check_placeholder_target("Triplet", target_shape)

    def _compute_distance_and_grad(self, differences: Array) -> tuple[Array, Array]:
        """Return the norms, or squared norms, of `differences` (N, D), and their gradients."""
        square = np.einsum("nd,nd->n", differences, differences)
        if self.squared:
            return square, 2 * differences
        length = np.sqrt(square)
        return length, differences / np.where(length == 0, 1, length)[:, None]


def check_placeholder_target(loss: str, target_shape: Shape | None) -> None:
    """Raise ValueError unless the placeholder target of an unsupervised loss is one number per row."""
    if target_shape:
        raise InvalidValueError(
            f"{loss} ignores its targets, but needs a scalar placeholder label; got shape {tuple(target_shape)}. Use "
            "one label column with any number, such as 0, in each row."
        )
