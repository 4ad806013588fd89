"""The focal loss."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np

from sparkdl._base.fields import check_not_negative
from sparkdl._base.typing import Array, Label, Shape
from sparkdl.nn.autodiff.traced import stop_gradient
from sparkdl.nn.losses.basic import Loss, SoftmaxCrossEntropy, resolve_sample_weights, valid_label_mask
from sparkdl.nn.losses.class_weights import ClassWeights, resolve_class_weights, validate_class_weights


@dataclass(frozen=True)
class Focal(Loss):
    """Cross-entropy that gives less weight to rows that are already classified well (Lin et al. 2017).

    With the probability p of the true class, the loss is `-(1 - p)^gamma * log(p)`. The predicted probabilities are
    less confident than the observed frequencies.

    Shapes: logits (N, K); targets (N,), integers in [0, K).

    Args:
        gamma: Focusing exponent. 0 gives `SoftmaxCrossEntropy`.
        class_weights: A list in class order, a dict by label, or "balanced", as in `SoftmaxCrossEntropy`.
    """

    target = "classes"
    from_logits = True

    gamma: float = 2.0
    class_weights: ClassWeights | None = None

    def __post_init__(self) -> None:
        check_not_negative("Focal", "gamma", self.gamma)
        object.__setattr__(self, "class_weights", validate_class_weights("Focal", self.class_weights))

    def __call__(self, z: Array, y: Array, w: Array | None) -> tuple[float, float, Array]:
        self.check_shapes(z.shape[1:], target_shape=y.shape[1:])
        valid_label_mask("Focal", y, len(z), z.shape[1])
        c = SoftmaxCrossEntropy(class_weights=self.class_weights).build_class_weights(z.shape[1])
        return super().__call__(z, y, resolve_sample_weights(w, len(z)) * c[y])

    def forward(self, z: Array, y: Array) -> Array:
        z = z - stop_gradient(z).max(axis=1, keepdims=True)
        log_p = z[np.arange(len(z)), y] - np.log(np.exp(z).sum(axis=1))
        # For gamma < 1, the derivative of the power is infinite at p = 1.
        miss = np.maximum(-np.expm1(log_p), np.finfo(z.dtype).tiny)
        losses: Array = -(miss**self.gamma) * log_p
        return losses

    def check_shapes(self, out_shape: Shape, classes: int | None = None, target_shape: Shape | None = None) -> None:
        super().check_shapes(out_shape, classes, target_shape)
        SoftmaxCrossEntropy(class_weights=self.class_weights).check_shapes(out_shape)

    def with_resolved_class_weights(self, classes: Sequence[Label], counts: Sequence[int] | None = None) -> Loss:
        if self.class_weights is None:
            return self
        return replace(self, class_weights=resolve_class_weights("Focal", self.class_weights, classes, counts))
