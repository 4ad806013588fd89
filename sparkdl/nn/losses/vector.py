"""Losses that compare whole vectors: cosine distance and KL divergence."""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from sparkdl._base.fields import check_above_zero
from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.losses.margin import PerSampleLoss
from sparkdl.ops.softmax import log_softmax, softmax


@dataclass(frozen=True)
class CosineDistance(PerSampleLoss):
    """Cosine distance between the output z and the target y: `1 - <z, y> / (max(|z|, eps) * |y|)`, in [0, 2].

    A zero output has distance 1 and is still pulled toward the target. A zero target always has distance 1.

    Shapes: outputs and targets (N, ...), each row flattened to one vector.

    Args:
        eps: Lower bound on |z|, which limits a row's gradient norm to 1 / eps. It is larger than PyTorch's 1e-8, with
            which a single zero output can destabilize training.
    """

    eps: float = 1e-3

    def __post_init__(self) -> None:
        check_above_zero("CosineDistance", "eps", self.eps)

    def compute_losses_and_grads(self, z: Array, y: Array) -> tuple[Array, Array]:
        d = math.prod(z.shape[1:])
        a, b = z.reshape(len(z), d), y.astype(z.dtype, copy=False).reshape(len(z), d)
        norm = np.sqrt(np.einsum("nd,nd->n", a, a))[:, None]
        length = np.maximum(norm, self.eps)
        target_norm = np.sqrt(np.einsum("nd,nd->n", b, b))[:, None]
        b = b / np.where(target_norm == 0, 1, target_norm)
        cosine = np.einsum("nd,nd->n", a, b)[:, None] / length
        radial = np.where(norm > self.eps, cosine * a / length, 0)
        return 1 - cosine[:, 0], ((radial - b) / length).reshape(z.shape)

    def check_shapes(self, out_shape: Shape, classes: int | None = None, target_shape: Shape | None = None) -> None:
        check_same_shape("CosineDistance", out_shape, target_shape)


@dataclass(frozen=True)
class KLDivergence(PerSampleLoss):
    """Kullback-Leibler divergence for soft targets, such as a teacher's predictions (Hinton et al. 2015).

    A sample's loss is `sum_k y_k * (log(y_k) - log(p_k))`, for target probabilities y and `p = softmax(logits)`.

    Shapes: logits (N, K); targets (N, K), non-negative rows that sum to 1 within 1e-3.
    """

    from_logits = True
    target_domain = "probabilities that sum to 1"

    def find_invalid_targets(self, y: Array) -> Array:
        return np.asarray(~((y >= 0).all(axis=1) & (np.abs(y.sum(axis=1) - 1) <= 1e-3)))  # also finds NaN

    def compute_losses_and_grads(self, z: Array, y: Array) -> tuple[Array, Array]:
        y = y.astype(z.dtype, copy=False)
        total = y.sum(axis=1, keepdims=True)
        bad = np.flatnonzero(self.find_invalid_targets(y))
        if bad.size:
            raise InvalidValueError(
                f"KLDivergence takes rows of probabilities that sum to 1; row {bad[0]} is {y[bad[0]]} ({bad.size} of "
                f"{len(y)} rows are invalid). Normalize the targets; for class indices use SoftmaxCrossEntropy."
            )
        log_p = log_softmax(z)
        log_y = np.log(np.where(y > 0, y, 1))  # y log y -> 0 as y -> 0
        loss: Array = np.einsum("nk,nk->n", y, log_y - log_p)
        return loss, np.exp(log_p) * total - y

    def to_predictions(self, z: Array) -> Array:
        return softmax(z)

    def check_shapes(self, out_shape: Shape, classes: int | None = None, target_shape: Shape | None = None) -> None:
        if len(out_shape) != 1 or out_shape[0] < 2:
            raise InvalidValueError(
                f"KLDivergence needs outputs of shape (K,), K >= 2; the net gives {tuple(out_shape)}."
            )
        check_same_shape("KLDivergence", out_shape, target_shape)


def check_same_shape(loss: str, out_shape: Shape, target_shape: Shape | None) -> None:
    """Raise ValueError unless outputs and targets have the same shape."""
    if target_shape is not None and tuple(target_shape) != tuple(out_shape):
        raise InvalidValueError(
            f"{loss} needs outputs and targets of equal shapes; "
            f"the net gives {tuple(out_shape)} per row, the target has {tuple(target_shape)}."
        )
