"""The losses of class indices, and of probabilities as targets."""

from __future__ import annotations

import torch
import torch.nn.functional as F
from torch import Tensor

from sparkdl.device.losses.sums import scale_weights, sum_losses, sum_rows, sum_weights
from sparkdl.device.lowering import LossSums, lowers
from sparkdl.device.passes import Pass
from sparkdl.errors import InvalidValueError
from sparkdl.nn.losses.basic import BinaryCrossEntropy, SoftmaxCrossEntropy
from sparkdl.nn.losses.focal import Focal
from sparkdl.nn.losses.margin import BinaryHinge, Hinge
from sparkdl.nn.losses.vector import KLDivergence


@lowers(SoftmaxCrossEntropy)
def _cross_entropy(loss: SoftmaxCrossEntropy, z: Tensor, y: Tensor, w: Tensor | None, c: Pass) -> LossSums:
    if loss.ignore_index is not None:
        is_kept = y != loss.ignore_index
        w = scale_weights(w, is_kept)
        y = y * is_kept
        z = z.where(is_kept[:, None], 0)
    labels = _check_labels(y, z.shape[1], c)
    log_p = z.log_softmax(1)
    classes = None if loss.class_weights is None else c.tensor(loss.build_class_weights(z.shape[1]), torch.float64)
    weights = w if classes is None else scale_weights(w, classes[labels])
    total = sum_rows(F.nll_loss(log_p, labels, reduction="none"), weights)
    if smooth := loss.label_smoothing:
        uniform = sum_rows(log_p if classes is None else log_p * classes.to(z.dtype), w)
        total = (1 - smooth) * total - smooth / z.shape[1] * uniform
    return total, sum_weights(z, weights)


@lowers(Focal)
def _focal(loss: Focal, z: Tensor, y: Tensor, w: Tensor | None, c: Pass) -> LossSums:
    labels = _check_labels(y, z.shape[1], c)
    if loss.class_weights is not None:
        classes = SoftmaxCrossEntropy(class_weights=loss.class_weights).build_class_weights(z.shape[1])
        w = scale_weights(w, c.tensor(classes, torch.float64)[labels])
    entropy = F.cross_entropy(z, labels, reduction="none")
    miss = (-torch.expm1(-entropy)).clamp(min=torch.finfo(z.dtype).tiny)
    return sum_losses(miss**loss.gamma * entropy, w)


@lowers(Hinge)
def _hinge(loss: Hinge, z: Tensor, y: Tensor, w: Tensor | None, c: Pass) -> LossSums:
    labels = _check_labels(y, z.shape[1], c)[:, None]
    violation = (loss.margin - z.gather(1, labels) + z).relu().scatter(1, labels, 0.0)
    return sum_losses((violation.square() if loss.squared else violation).mean(1), w)


@lowers(BinaryCrossEntropy)
def _binary_cross_entropy(loss: BinaryCrossEntropy, z: Tensor, y: Tensor, w: Tensor | None, c: Pass) -> LossSums:
    y = y.to(z.dtype).reshape(z.shape)
    c.require(y.clamp(0, 1) == y, "BinaryCrossEntropy takes targets in [0, 1]. Use SoftmaxCrossEntropy or MSE instead.")
    return sum_losses(F.binary_cross_entropy_with_logits(z, y, reduction="none"), w)


@lowers(BinaryHinge)
def _binary_hinge(loss: BinaryHinge, z: Tensor, y: Tensor, w: Tensor | None, c: Pass) -> LossSums:
    y = y.to(z.dtype).reshape(z.shape)
    c.require((y == 0) | (y == 1), "BinaryHinge takes targets 0 and 1. Map the labels to these values.")
    violation = (loss.margin - (2 * y - 1) * z).relu()
    return sum_losses(violation.square() if loss.squared else violation, w)


@lowers(KLDivergence)
def _kl_divergence(loss: KLDivergence, z: Tensor, y: Tensor, w: Tensor | None, c: Pass) -> LossSums:
    y = y.to(z.dtype)
    is_valid = (y >= 0).all(1) & ((y.sum(1) - 1).abs() <= 1e-3)
    c.require(is_valid, "KLDivergence takes rows of probabilities that sum to 1. Normalize the targets.")
    return sum_losses(F.kl_div(z.log_softmax(1), y, reduction="none").sum(1), w)


def _check_labels(y: Tensor, classes: int, c: Pass) -> Tensor:
    """Return the labels as indices that are safe to use, and require that they were."""
    if y.is_floating_point() or y.dtype == torch.bool:
        raise InvalidValueError(f"A loss of classes needs integer labels of shape ({len(y)},); got {y.dtype}.")
    labels = y.long().clamp(0, classes - 1)
    c.require(
        labels == y,
        f"Labels must be classes 0..{classes - 1}. Map the labels to this range, or give the network more outputs.",
    )
    return labels
