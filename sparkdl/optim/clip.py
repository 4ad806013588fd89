"""Clipping of the mean gradient by value and by norm."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field

import numpy as np

from sparkdl._base.fields import POSITIVE, check_fields
from sparkdl._base.typing import Array
from sparkdl.optim import blocks
from sparkdl.optim.blocks import norm


def clip_by_value(grad: Array, limit: float) -> None:
    """Clamp every gradient element to [-limit, limit], in place.

    Args:
        grad: Flat gradient (n,). NaN elements are left unchanged.
        limit: Maximum absolute value.
    """
    np.clip(grad, -limit, limit, out=grad)


def clip_by_norm(grad: Array, max_norm: float, current_norm: float | None = None) -> float:
    """Scale a gradient in place so that its norm is at most `max_norm` (Pascanu et al., arXiv:1211.5063).

    Args:
        grad: Flat gradient (n,). It is left unchanged if its norm is not finite, so the caller can skip the step.
        max_norm: Maximum Euclidean norm.
        current_norm: The gradient's norm, if it is already known.

    Returns:
        The norm before clipping.
    """
    current_norm = norm(grad) if current_norm is None else current_norm
    if max_norm < current_norm < math.inf:
        grad *= max_norm / current_norm
    return current_norm


@dataclass(frozen=True)
class Clip:
    """Gradient clipping settings. Clipping by value is applied before clipping by norm.

    Args:
        value: Maximum absolute value of each element, or None for no limit.
        norm: Maximum global Euclidean norm, or None for no limit.
    """

    value: float | None = field(default=None, metadata=POSITIVE)
    norm: float | None = field(default=None, metadata=POSITIVE)

    def __post_init__(self) -> None:
        check_fields(self)

    def apply(
        self, grad: Array, norm_of: Callable[[Array], float] = blocks.norm, *, current_norm: float | None = None
    ) -> float:
        """Clip a gradient in place, unless its norm is not finite.

        Args:
            grad: Flat gradient (n,).
            norm_of: Computes the global norm. Override it if `grad` is one shard of the gradient.
            current_norm: The gradient's global norm, if it is already known.

        Returns:
            The norm before clipping.
        """
        current_norm = norm_of(grad) if current_norm is None else current_norm
        if math.isfinite(current_norm):
            if self.value is not None:
                clip_by_value(grad, self.value)
            if self.norm is not None:
                clip_by_norm(grad, self.norm, current_norm if self.value is None else norm_of(grad))
        return current_norm
