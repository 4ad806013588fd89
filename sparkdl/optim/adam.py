"""The Adam, AdamW and Nadam optimizers."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from functools import lru_cache

import numpy as np

from sparkdl._base.fields import FRACTION, NON_NEGATIVE, POSITIVE
from sparkdl._base.typing import Array
from sparkdl.compiled import dispatch_to
from sparkdl.optim.base import State
from sparkdl.optim.blocks import _flush_momentum
from sparkdl.optim.rule import ElementwiseRule, Rule


@dispatch_to("sparkdl.optim.fast")
def update_moments(m: Array, v: Array, g: Array, s: Array, beta1: float, beta2: float) -> None:
    """Update Adam's moving averages of the gradient (m) and the squared gradient (v), in place.

    m <- beta1 m + (1 - beta1) g and v <- beta2 v + (1 - beta2) g^2. `s` is a temporary buffer.
    """
    np.multiply(g, 1.0 - beta1, out=s)
    m *= beta1
    m += s
    _flush_momentum(m, s)
    np.square(g, out=s)
    s *= 1.0 - beta2
    v *= beta2
    v += s


@dispatch_to("sparkdl.optim.fast")
def compute_adam_direction(
    m: Array, v: Array, out: Array, t: int, beta1: float, beta2: float, eps: float, scale: float
) -> None:
    """Write Adam's update direction, `scale * mhat / (sqrt(vhat) + eps)`, to `out`.

    mhat = m / (1 - beta1^t) and vhat = v / (1 - beta2^t) are the bias-corrected moments at step t.
    """
    # The corrections are scalars: sqrt(vhat) + eps = (sqrt(v) + eps c) / c, where c = sqrt(1 - beta2^t).
    c = math.sqrt(1.0 - beta2**t)
    np.sqrt(v, out=out)
    out += eps * c
    np.divide(m, out, out=out)
    out *= scale * c / (1.0 - beta1**t)


@dataclass(frozen=True)
class _MomentRule(Rule):
    """Base class for optimizers that keep Adam's moving averages of the gradient (m) and of its square (v)."""

    lr: float = field(default=0.001, metadata=POSITIVE)
    beta1: float = field(default=0.9, metadata=FRACTION)
    beta2: float = field(default=0.999, metadata=FRACTION)
    eps: float = field(default=1e-8, metadata=POSITIVE)

    state_vector_names = ("m", "v")


@dataclass(frozen=True)
class _Adam(_MomentRule, ElementwiseRule):
    """Base class of the Adam and AdamW optimizers, which differ only in how they apply weight decay."""

    def update(self, w: Array, g: Array, slots: State, s: Array, lr: float, t: int) -> None:
        m, v = slots["m"], slots["v"]
        update_moments(m, v, g, s, self.beta1, self.beta2)
        compute_adam_direction(m, v, s, t, self.beta1, self.beta2, self.eps, lr)
        w -= s


@dataclass(frozen=True)
class Adam(_Adam):
    """The Adam optimizer (Kingma and Ba, arXiv:1412.6980).

    The update is w <- w - lr mhat / (sqrt(vhat) + eps), where mhat and vhat are bias-corrected moving averages of g and
    g^2. Weight decay is added to the gradient; use `AdamW` for decoupled decay. See `Rule` for per-parameter options.

    Args:
        lr: Base learning rate.
        beta1: Decay rate of the first moment.
        beta2: Decay rate of the second moment.
        eps: Added to the denominator for numerical stability.

    Example:
        >>> import numpy as np
        >>> optimizer, params = Adam(lr=0.1), np.zeros(2)
        >>> state = optimizer.init(params)
        >>> optimizer.step(params, np.array([3.0, -5.0]), state, optimizer.lr, segments=())
        >>> params.round(3).tolist()
        [-0.1, 0.1]
    """

    decoupled = False


@dataclass(frozen=True)
class AdamW(_Adam):
    """Adam with decoupled weight decay (Loshchilov and Hutter, arXiv:1711.05101).

    The update is w <- w - lr (mhat / (sqrt(vhat) + eps) + weight_decay w). See `Rule` for per-parameter options.

    Here w is a weight, and mhat and vhat are bias-corrected moving averages of its gradient and squared gradient.

    Args:
        lr: Base learning rate.
        beta1: Decay rate of the first moment.
        beta2: Decay rate of the second moment.
        eps: Added to the denominator for numerical stability.
        weight_decay: Strength of the weight decay.
    """

    weight_decay: float = field(default=0.01, kw_only=True, metadata=NON_NEGATIVE)

    decoupled = True


@dataclass(frozen=True)
class Nadam(_MomentRule, ElementwiseRule):
    """Adam with Nesterov momentum (Dozat 2016).

    The update is w <- w - lr (mu_{t+1} m / (1 - M_{t+1}) + (1 - mu_t) g / (1 - M_t)) / (sqrt(vhat) + eps), with the
    momentum schedule mu_t = beta1 (1 - 0.96^(t/250) / 2) and M_t = mu_1 ... mu_t. See `Rule` for weight decay and
    per-parameter options.

    Here w is a weight, g its gradient, t the step number, m the moving average of g, and vhat the bias-corrected moving
    average of g^2.

    Args:
        lr: Base learning rate.
        beta1: Decay rate of the first moment.
        beta2: Decay rate of the second moment.
        eps: Added to the denominator for numerical stability.
        decoupled: Apply weight decay to the weights directly instead of adding it to the gradient.
    """

    lr: float = field(default=0.002, metadata=POSITIVE)
    decoupled: bool = field(default=False, kw_only=True)

    def update(self, w: Array, g: Array, slots: State, s: Array, lr: float, t: int) -> None:
        m, v = slots["m"], slots["v"]
        update_moments(m, v, g, s, self.beta1, self.beta2)
        c = math.sqrt(1.0 - self.beta2**t)
        m_weight, g_weight = _compute_nadam_coefficients(self.beta1, t)
        np.multiply(m, lr * c * m_weight, out=s)
        g *= lr * c * g_weight
        g += s
        np.sqrt(v, out=s)
        s += self.eps * c
        g /= s
        w -= g


@lru_cache(maxsize=16)
def _compute_nadam_coefficients(beta1: float, t: int) -> tuple[float, float]:
    """Return Nadam's coefficients of the first moment and of the gradient at step t."""

    def momentum_at_step(i: int) -> float:
        return beta1 * (1.0 - 0.5 * math.pow(0.96, i / 250))

    # Early factors are about beta1 / 2, so 1 - M_t rounds to 1 after 64 of them.
    product = math.prod(momentum_at_step(i) for i in range(1, min(t, 64) + 1))
    upcoming = momentum_at_step(t + 1)
    return upcoming / (1.0 - product * upcoming), (1.0 - momentum_at_step(t)) / (1.0 - product)
