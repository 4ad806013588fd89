"""Stochastic gradient descent with momentum."""

from __future__ import annotations

from dataclasses import dataclass, field

import numpy as np

from sparkdl._base.fields import FRACTION
from sparkdl._base.typing import Array
from sparkdl.compiled import dispatch_to
from sparkdl.errors import InvalidValueError
from sparkdl.optim.base import State
from sparkdl.optim.blocks import _flush_momentum
from sparkdl.optim.rule import ElementwiseRule


@dataclass(frozen=True)
class SGD(ElementwiseRule):
    """Stochastic gradient descent with optional momentum.

    The update is velocity <- momentum velocity + g; w <- w - lr velocity, as in PyTorch. See `Rule` for weight decay
    and per-parameter options.

    Args:
        lr: Base learning rate.
        momentum: Momentum factor. With 0 the optimizer keeps no state vector.
        nesterov: Use Nesterov momentum, w <- w - lr (g + momentum velocity) (Sutskever et al. 2013).
        decoupled: Apply weight decay to the weights directly (SGDW; Loshchilov and Hutter, arXiv:1711.05101).

    Raises:
        ValueError: If `nesterov` is set without momentum.
    """

    momentum: float = field(default=0.0, metadata=FRACTION)
    nesterov: bool = False
    decoupled: bool = field(default=False, kw_only=True)

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.nesterov and not self.momentum:
            raise InvalidValueError(
                "SGD(nesterov=True, momentum=0): Nesterov needs momentum; set it, for example to 0.9."
            )

    @property
    def state_vector_names(self) -> tuple[str, ...]:
        return ("velocity",) if self.momentum else ()

    def update(self, w: Array, g: Array, slots: State, s: Array, lr: float, t: int) -> None:
        if self.momentum:
            apply_momentum_step(w, g, slots["velocity"], s, self.momentum, self.nesterov, lr)
        else:
            np.multiply(g, lr, out=s)
            w -= s


@dispatch_to("sparkdl.optim.fast")
def apply_momentum_step(w: Array, g: Array, velocity: Array, s: Array, mu: float, nesterov: bool, lr: float) -> None:
    """Apply one step of SGD with momentum, updating the weights `w` and their `velocity` in place.

    `mu` is the momentum factor. The gradient `g` and the temporary buffer `s` may be overwritten.
    """
    velocity *= mu
    velocity += g
    _flush_momentum(velocity, s)
    if nesterov:
        np.multiply(velocity, mu, out=s)
        g += s
    else:
        g = velocity
    np.multiply(g, lr, out=s)
    w -= s
