"""The RMSProp optimizer."""

from __future__ import annotations

from dataclasses import dataclass, field

import numpy as np

from sparkdl._base.fields import FRACTION, POSITIVE
from sparkdl._base.typing import Array
from sparkdl.optim.base import State
from sparkdl.optim.rule import ElementwiseRule


@dataclass(frozen=True)
class RMSProp(ElementwiseRule):
    """RMSProp, which divides the gradient by its recent root mean square (Tieleman and Hinton 2012).

    The update is v <- rho v + (1 - rho) g^2; d = g / (sqrt(v) + eps); velocity <- momentum velocity + d; w <- w - lr
    velocity. See `Rule` for weight decay and per-parameter options.

    Here w is a weight, g its gradient and v the moving average of the squared gradient.

    Args:
        lr: Base learning rate.
        rho: Decay rate of the moving average.
        momentum: Momentum factor.
        centered: Use the variance around the mean gradient m (Graves, arXiv:1308.0850). It is updated as v <- rho (v +
            (1 - rho) (g - m)^2), which cannot round below 0. For a constant gradient, d tends to g / eps.
        eps: Added to the denominator for numerical stability.
        decoupled: Apply weight decay to the weights directly instead of adding it to the gradient.
    """

    lr: float = field(default=0.001, metadata=POSITIVE)
    rho: float = field(default=0.9, metadata=FRACTION)
    momentum: float = field(default=0.0, metadata=FRACTION)
    centered: bool = False
    eps: float = field(default=1e-8, metadata=POSITIVE)
    decoupled: bool = field(default=False, kw_only=True)

    @property
    def state_vector_names(self) -> tuple[str, ...]:
        return ("v", *(("m",) if self.centered else ()), *(("velocity",) if self.momentum else ()))

    def update(self, w: Array, g: Array, slots: State, s: Array, lr: float, t: int) -> None:
        self._update_second_moment(g, slots, s)
        np.sqrt(slots["v"], out=s)
        s += self.eps
        g /= s
        if self.momentum:
            velocity = slots["velocity"]
            velocity *= self.momentum
            velocity += g
            g = velocity
        np.multiply(g, lr, out=s)
        w -= s

    def _update_second_moment(self, grad: Array, state: State, scratch: Array) -> None:
        v = state["v"]
        if self.centered:
            m = state["m"]
            np.subtract(grad, m, out=scratch)
            np.square(scratch, out=scratch)
            scratch *= 1.0 - self.rho
            v += scratch
            v *= self.rho
            np.subtract(grad, m, out=scratch)
            scratch *= 1.0 - self.rho
            m += scratch
        else:
            np.square(grad, out=scratch)
            scratch *= 1.0 - self.rho
            v *= self.rho
            v += scratch
