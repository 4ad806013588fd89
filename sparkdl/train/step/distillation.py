"""Training on another model's predictions beside the labels."""

from __future__ import annotations

from dataclasses import dataclass, field

import numpy as np

from sparkdl._typing import Array
from sparkdl.fields import POSITIVE, UNIT, check_fields
from sparkdl.nn import Loss, Model, SoftmaxCrossEntropy

__all__ = ["Teacher"]

softmax = SoftmaxCrossEntropy().link


@dataclass(frozen=True, eq=False)
class Teacher:
    """A trained model whose predictions are part of what a smaller one learns (Hinton et al. 2015, arXiv:1503.02531).

    For classes, with logits z of the student and probabilities p of the teacher:

        loss_n = (1 - soft) loss(z_n, y_n) + soft T^2 w_n KL(q_n || softmax(z_n / T)),   q_n ~ p_n^(1 / T)

    with T = `temperature`, above 1 for softer targets. For values the second term is the loss against the teacher's. A
    student with several members learns the mean of their losses.
    """

    model: Model
    params: Array
    temperature: float = field(default=2.0, metadata=POSITIVE)
    soft: float = field(default=0.9, metadata=UNIT)

    def __post_init__(self) -> None:
        check_fields(self)

    def targets(self, x: Array) -> Array:
        """What the student is to learn of rows x (N, *in_shape): softened probabilities (N, K), or values."""
        p = self.model.predict(self.params, x)
        if self.model.loss.target == "values":
            return p
        with np.errstate(divide="ignore"):  # a probability of 0 stays 0
            return softmax(np.log(p) / self.temperature)

    def loss(self, loss: Loss, targets: Array, z: Array, y: Array, w: Array | None) -> tuple[float, float, Array]:
        """The loss of the student and its gradient, as a `Loss` returns them for its outputs z (N, ...)."""
        hard, weight, dz = loss(z, y, w)
        if loss.target == "values":
            soft, _, dsoft = loss(z, targets, w)
        else:
            soft, dsoft = self._divergence(targets, z, w)
        return (1 - self.soft) * hard + self.soft * soft, weight, (1 - self.soft) * dz + self.soft * dsoft

    def _divergence(self, q: Array, z: Array, w: Array | None) -> tuple[float, Array]:
        """T^2 sum_n w_n KL(q_n || softmax(z_n / T)), a mean over members z (N, M, K), and its gradient by z."""
        members = z.reshape(len(z), -1, z.shape[-1])
        share = np.ones(len(z)) if w is None else w
        each = (share / members.shape[1])[:, None, None].astype(z.dtype)
        p, q = softmax(members / self.temperature), q[:, None].astype(z.dtype)
        tiny = np.finfo(z.dtype).tiny
        terms = q * (np.log(np.maximum(q, tiny)) - np.log(np.maximum(p, tiny)))
        return self.temperature**2 * float((each * terms).sum()), (self.temperature * each * (p - q)).reshape(z.shape)
