"""The teacher model and loss for knowledge distillation."""

from __future__ import annotations

import math
from dataclasses import dataclass, field

import numpy as np

from sparkdl._base.fields import POSITIVE, UNIT, check_fields
from sparkdl._base.typing import Array
from sparkdl.nn import Loss, Model, PerPixel, SoftmaxCrossEntropy

softmax = SoftmaxCrossEntropy().to_predictions


@dataclass(frozen=True, eq=False)
class Teacher:
    """A trained model whose predictions serve as soft targets for a student (Hinton et al. 2015, arXiv:1503.02531).

    For classification, row n has student logits z_n, teacher probabilities p_n, label y_n and sample weight w_n.
    `soft` is the weight of the teacher's term:

        loss_n = (1 - soft) loss(z_n, y_n) + soft T^2 w_n KL(q_n || softmax(z_n / T)),   q_n ~ p_n^(1 / T)

    with T = `temperature`, above 1 for softer targets. For regression, the second term is the loss against the
    teacher's predictions. For an ensemble student, the losses of its members are averaged.
    """

    model: Model
    params: Array
    temperature: float = field(default=2.0, metadata=POSITIVE)
    soft: float = field(default=0.9, metadata=UNIT)

    def __post_init__(self) -> None:
        check_fields(self)

    def compute_soft_targets(self, x: Array) -> Array:
        """Compute soft targets for x (N, *in_shape): softened probabilities (N, K) or regression values."""
        p = self.model.predict(self.params, x)
        if self.model.loss.target == "values":
            return p
        with np.errstate(divide="ignore"):  # a probability of 0 stays 0
            return softmax(np.log(p) / self.temperature)

    def loss(self, loss: Loss, targets: Array, z: Array, y: Array, w: Array | None) -> tuple[float, float, Array]:
        """Return the distillation loss sum, the weight sum and the gradient for student outputs z (N, ...).

        `loss` is the student's loss function, `targets` are the teacher's soft targets, y the true targets, and w the
        sample weights (N,) or None.
        """
        hard, weight, dz = loss(z, y, w)
        if loss.target == "values":
            soft, _, dsoft = loss(z, targets, w)
        elif isinstance(loss, PerPixel):
            logits, _, weights = loss.select_pixels(z, y, w)
            soft, labeled = self._compute_kl_divergence(targets[y >= 0], logits, weights)
            dsoft = loss.restore_pixels(labeled, y)
        else:
            soft, dsoft = self._compute_kl_divergence(targets, z, w)
        return (1 - self.soft) * hard + self.soft * soft, weight, (1 - self.soft) * dz + self.soft * dsoft

    def _compute_kl_divergence(
        self, teacher_probs: Array, z: Array, sample_weights: Array | None
    ) -> tuple[float, Array]:
        """Return the distillation loss and its gradient with respect to the student's logits z.

        The loss is the KL divergence between the teacher's probabilities and the student's softened probabilities. It
        is summed with the sample weights, averaged over ensemble members and scaled by the squared temperature.
        """
        members = z.reshape(len(z), math.prod(z.shape[1:-1]), z.shape[-1])
        row_weights = np.ones(len(z)) if sample_weights is None else sample_weights
        member_weights = (row_weights / members.shape[1])[:, None, None].astype(z.dtype)
        p = softmax(members / self.temperature)
        teacher_probs = teacher_probs[:, None].astype(z.dtype)
        tiny = np.finfo(z.dtype).tiny
        terms = teacher_probs * (np.log(np.maximum(teacher_probs, tiny)) - np.log(np.maximum(p, tiny)))
        dz = (self.temperature * member_weights * (p - teacher_probs)).reshape(z.shape)
        return self.temperature**2 * float((member_weights * terms).sum()), dz
