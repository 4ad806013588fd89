"""Loss operators whose decomposition would not have PyTorch's gradient."""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl.errors import InvalidValueError
from sparkdl.nn.autodiff.traced import stop_gradient
from sparkdl.nn.operators.registry import register

MIN_LOG = -100.0
MIN_VARIANCE = 1e-12
MEAN = 1  # ATen numbers the reductions none, mean and sum


@register()
def binary_cross_entropy(self: Any, target: Any, weight: Any = None, reduction: int = MEAN) -> Any:
    """The loss of probabilities, whose value and gradient stay finite at 0 and 1."""
    p = stop_gradient(self)
    y = stop_gradient(target)
    for name, values in (("outputs", p), ("targets", y)):
        if (is_wrong := (values < 0) | (values > 1)).any():
            raise InvalidValueError(
                f"BCELoss takes {name} in [0, 1]; got {values[is_wrong][0]}. For logits, use BCEWithLogitsLoss."
            )
    log_p = np.maximum(np.log(p), MIN_LOG)
    log_q = np.maximum(np.log1p(-p), MIN_LOG)
    slope = (p - y) / np.maximum(p * (1 - p), MIN_VARIANCE)
    losses = (target - 1) * log_q - target * log_p + (self - p) * slope
    if weight is not None:
        losses = losses * weight
    return losses if not reduction else losses.mean() if reduction == MEAN else losses.sum()
