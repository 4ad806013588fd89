"""The objectives of mixup and distillation on a device. Their leading arguments are bound for each minibatch."""

from __future__ import annotations

import math

import torch
from torch import Tensor

from sparkdl.device.lowering import LossSums, run_loss
from sparkdl.device.passes import Pass, to_numpy
from sparkdl.nn import Loss, PerPixel
from sparkdl.train.step.distillation import Teacher
from sparkdl.train.step.hooks import DistillationLoss


def compute_mixup_loss(
    loss: Loss, share: Tensor, partner: Tensor, z: Tensor, y: Tensor, w: Tensor | None, c: Pass
) -> LossSums:
    """Compute the sums of `MixupCoefficients.loss`."""
    own, own_weight = run_loss(loss, z, y, share if w is None else w * share, c)
    other, other_weight = run_loss(loss, z, y[partner], 1 - share if w is None else w[partner] * (1 - share), c)
    return own + other, own_weight + other_weight


def compute_distillation_loss(
    teacher: Teacher, loss: Loss, targets: Tensor, z: Tensor, y: Tensor, w: Tensor | None, c: Pass
) -> LossSums:
    """Compute the sums of `Teacher.loss`."""
    if isinstance(loss, PerPixel) and loss.takes_masks:  # only NumPy knows where such a loss has its logits
        return run_loss(DistillationLoss(teacher, loss, to_numpy(targets)), z, y, w, c)
    hard, weight = run_loss(loss, z, y, w, c)
    if loss.target == "values":
        soft, _ = run_loss(loss, z, targets.double(), w, c)
    else:
        if isinstance(loss, PerPixel):
            terms = _compute_kl_divergence(teacher, targets, z.movedim(1, 3) if loss.channels_first else z) * (y >= 0)
        else:
            members = z.reshape(len(z), math.prod(z.shape[1:-1]), z.shape[-1])
            terms = _compute_kl_divergence(teacher, targets[:, None], members)
        by_row = terms.flatten(1).mean(1)
        soft = (by_row if w is None else by_row * w).sum()
    return (1 - teacher.soft) * hard + teacher.soft * soft, weight


def _compute_kl_divergence(teacher: Teacher, probabilities: Tensor, z: Tensor) -> Tensor:
    """Return T^2 KL(probabilities || softmax(z / T)) over the last axis."""
    q = probabilities.to(z.dtype)
    return teacher.temperature**2 * (torch.xlogy(q, q) - q * (z / teacher.temperature).log_softmax(-1)).sum(-1)
