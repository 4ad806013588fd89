"""The AdaGrad optimizer."""

from __future__ import annotations

from dataclasses import dataclass, field

import numpy as np

from sparkdl._base.fields import POSITIVE
from sparkdl._base.typing import Array
from sparkdl.optim.base import State
from sparkdl.optim.rule import ElementwiseRule


@dataclass(frozen=True)
class AdaGrad(ElementwiseRule):
    """AdaGrad, which scales each weight's step by its accumulated squared gradients (Duchi et al. 2011).

    The update is G <- G + g^2; w <- w - lr g / (sqrt(G) + eps). See `Rule` for weight decay and per-parameter options.

    Here w is a weight, g its gradient and G the sum of its squared gradients.

    Args:
        lr: Base learning rate.
        eps: Added to the denominator for numerical stability.
        decoupled: Apply weight decay to the weights directly instead of adding it to the gradient.
    """

    eps: float = field(default=1e-10, metadata=POSITIVE)
    decoupled: bool = field(default=False, kw_only=True)

    state_vector_names = ("G",)

    def update(self, w: Array, g: Array, slots: State, s: Array, lr: float, t: int) -> None:
        G = slots["G"]
        np.multiply(g, g, out=s)
        G += s
        np.sqrt(G, out=s)
        s += self.eps
        g *= lr
        g /= s
        w -= g
