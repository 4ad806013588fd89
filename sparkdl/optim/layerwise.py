"""The LARS and LAMB optimizers, which adapt the learning rate per tensor for very large batches."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np

from sparkdl._base.fields import FRACTION, NON_NEGATIVE, POSITIVE
from sparkdl._base.typing import Array, Segment
from sparkdl.optim.adam import _MomentRule, compute_adam_direction, update_moments
from sparkdl.optim.base import State
from sparkdl.optim.blocks import allocate_scratch, iter_block_slices, iter_tensor_spans, norm
from sparkdl.optim.rule import Rule, increment_step


@dataclass(frozen=True)
class LARS(Rule):
    """SGD with layer-wise adaptive rate scaling (You et al., arXiv:1708.03888).

    The update is velocity <- momentum velocity + r (g + wd w); w <- w - lr velocity. The trust ratio is r = trust
    norm(w) / (norm(g) + wd norm(w)), or 1 if either norm is 0. Excluded tensors (see `Rule`) get plain SGD. The paper
    puts lr inside the velocity, which is equivalent for a constant lr.

    Here w is one parameter tensor and g its gradient.

    Args:
        lr: Base learning rate.
        momentum: Momentum factor.
        trust: Trust coefficient.
        weight_decay: Strength of the weight decay, wd.
    """

    lr: float = field(default=0.1, metadata=POSITIVE)
    momentum: float = field(default=0.9, metadata=FRACTION)
    trust: float = field(default=0.001, metadata=POSITIVE)
    weight_decay: float = field(default=0.0005, kw_only=True, metadata=NON_NEGATIVE)

    state_vector_names = ("velocity",)

    def step(self, params: Array, grad: Array, state: State, lr: float, segments: Sequence[Segment]) -> None:
        assert params.shape == grad.shape, (params.shape, grad.shape)
        increment_step(state)
        lr, scratch, velocity = float(lr), allocate_scratch(params), state["velocity"]
        for span in iter_tensor_spans(params.size, segments, self.is_exempt_from_decay, self.get_lr_multiplier):
            decay = 0.0 if span.excluded else self.weight_decay
            tensor = slice(span.start, span.stop)
            ratio = 1.0 if span.excluded else self._compute_trust_ratio(params[tensor], grad[tensor])
            for at in iter_block_slices(span.start, span.stop):
                w, g, v, s = params[at], grad[at], velocity[at], scratch[: at.stop - at.start]
                _add_scaled(g, w, decay, s)
                g *= ratio
                v *= self.momentum
                v += g
                _add_scaled(w, v, -lr * span.rate, s)

    def _compute_trust_ratio(self, w: Array, g: Array) -> float:
        w_norm, g_norm = norm(w), norm(g)
        return self.trust * w_norm / (g_norm + self.weight_decay * w_norm) if w_norm > 0 and g_norm > 0 else 1.0


@dataclass(frozen=True)
class LAMB(_MomentRule):
    """Adam with a layer-wise trust ratio (You et al., arXiv:1904.00962).

    The update is w <- w - lr (norm(w) / norm(r)) r, where r = mhat / (sqrt(vhat) + eps) + weight_decay w. The ratio is
    1 if either norm is 0. Excluded tensors (see `Rule`) get plain Adam.

    Here w is one parameter tensor, and mhat and vhat are Adam's bias-corrected first and second moments.

    Args:
        lr: Base learning rate.
        beta1: Decay rate of the first moment.
        beta2: Decay rate of the second moment.
        eps: Added to the denominator for numerical stability.
        weight_decay: Strength of the weight decay.
    """

    eps: float = field(default=1e-6, metadata=POSITIVE)
    weight_decay: float = field(default=0.01, kw_only=True, metadata=NON_NEGATIVE)

    def step(self, params: Array, grad: Array, state: State, lr: float, segments: Sequence[Segment]) -> None:
        assert params.shape == grad.shape, (params.shape, grad.shape)
        t, lr, scratch = increment_step(state), float(lr), allocate_scratch(params)
        for span in iter_tensor_spans(params.size, segments, self.is_exempt_from_decay, self.get_lr_multiplier):
            decay = 0.0 if span.excluded else self.weight_decay
            for at in iter_block_slices(span.start, span.stop):
                m, v, w, r, s = state["m"][at], state["v"][at], params[at], grad[at], scratch[: at.stop - at.start]
                update_moments(m, v, r, s, self.beta1, self.beta2)
                compute_adam_direction(m, v, r, t, self.beta1, self.beta2, self.eps, 1.0)  # overwrites the gradient
                _add_scaled(r, w, decay, s)
            tensor = slice(span.start, span.stop)
            ratio = 1.0 if span.excluded else _compute_trust_ratio(params[tensor], grad[tensor])
            for at in iter_block_slices(span.start, span.stop):
                _add_scaled(params[at], grad[at], -lr * span.rate * ratio, scratch[: at.stop - at.start])


def _compute_trust_ratio(w: Array, r: Array) -> float:
    w_norm, r_norm = norm(w), norm(r)
    return w_norm / r_norm if w_norm > 0 and r_norm > 0 else 1.0


def _add_scaled(y: Array, x: Array, alpha: float, scratch: Array) -> None:
    """Compute `y += alpha * x` in place, using `scratch` as a temporary buffer."""
    if alpha:
        np.multiply(x, alpha, out=scratch)
        y += scratch
