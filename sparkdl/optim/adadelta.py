"""The Adadelta optimizer."""

from __future__ import annotations

from dataclasses import dataclass, field

import numpy as np

from sparkdl._base.fields import FRACTION, POSITIVE
from sparkdl._base.typing import Array
from sparkdl.optim.base import State
from sparkdl.optim.rule import ElementwiseRule


@dataclass(frozen=True)
class Adadelta(ElementwiseRule):
    """Adadelta, which scales each gradient by the ratio of its recent steps to its recent gradients (Zeiler 2012).

    The update is v <- rho v + (1 - rho) g^2; d = g sqrt(u + eps) / sqrt(v + eps); u <- rho u + (1 - rho) d^2;
    w <- w - lr d. See `Rule` for weight decay and per-parameter options.

    Here w is a weight, g its gradient, and v and u are the moving averages of the squared gradient and step.

    Args:
        lr: Base learning rate.
        rho: Decay rate of the moving averages.
        eps: Added to both averages. Its root is about the size of the first steps.
        decoupled: Apply weight decay to the weights directly instead of adding it to the gradient.
    """

    lr: float = field(default=1.0, metadata=POSITIVE)
    rho: float = field(default=0.9, metadata=FRACTION)
    eps: float = field(default=1e-6, metadata=POSITIVE)
    decoupled: bool = field(default=False, kw_only=True)

    state_vector_names = ("v", "u")

    def update(self, w: Array, g: Array, slots: State, s: Array, lr: float, t: int) -> None:
        self._average_squares(slots["v"], g, s)
        g /= np.sqrt(np.add(slots["v"], self.eps, out=s), out=s)
        g *= np.sqrt(np.add(slots["u"], self.eps, out=s), out=s)
        self._average_squares(slots["u"], g, s)
        g *= lr
        w -= g

    def _average_squares(self, average: Array, values: Array, scratch: Array) -> None:
        np.square(values, out=scratch)
        scratch *= 1.0 - self.rho
        average *= self.rho
        average += scratch
