"""Numba kernels for optimizer updates, which read and write each vector once.

The results are bitwise identical to NumPy's, so replicas stay in sync even if some workers lack numba or have a
different CPU.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.compiled import Real, Real1, exact_kernel, supports_dtypes

__all__ = ["apply_momentum_step", "compute_adam_direction", "update_moments"]


def apply_momentum_step(w: Array, g: Array, velocity: Array, s: Array, mu: float, nesterov: bool, lr: float) -> Any:
    """Apply one step of SGD with momentum to the weights `w` and their `velocity` in place, using numba."""
    if not supports_dtypes(w, g, velocity):
        return NotImplemented
    cast = w.dtype.type
    return (_nesterov_step_kernel if nesterov else _momentum_step_kernel)(w, g, velocity, cast(mu), cast(lr))


def update_moments(m: Array, v: Array, g: Array, s: Array, beta1: float, beta2: float) -> Any:
    """Update Adam's moving averages of the gradient (`m`) and the squared gradient (`v`) in place, using numba."""
    if not supports_dtypes(m, v, g):
        return NotImplemented
    cast = m.dtype.type
    return _update_adam_moments_kernel(m, v, g, cast(beta1), cast(1.0 - beta1), cast(beta2), cast(1.0 - beta2))


def compute_adam_direction(
    m: Array, v: Array, out: Array, t: int, beta1: float, beta2: float, eps: float, scale: float
) -> Any:
    """Write Adam's bias-corrected update direction at step `t`, multiplied by `scale`, to `out`, using numba."""
    if not supports_dtypes(m, v, out):
        return NotImplemented
    c, cast = math.sqrt(1.0 - beta2**t), m.dtype.type
    return _adam_direction_kernel(m, v, out, cast(eps * c), cast(scale * c / (1.0 - beta1**t)))


@exact_kernel
def _momentum_step_kernel(w: Real1, g: Real1, velocity: Real1, mu: Real, lr: Real) -> None:
    for i in range(w.size):
        v = velocity[i] * mu + g[i]
        velocity[i] = v
        w[i] -= v * lr


@exact_kernel
def _nesterov_step_kernel(w: Real1, g: Real1, velocity: Real1, mu: Real, lr: Real) -> None:
    for i in range(w.size):
        v = velocity[i] * mu + g[i]
        velocity[i] = v
        w[i] -= (g[i] + v * mu) * lr


@exact_kernel
def _update_adam_moments_kernel(
    m: Real1, v: Real1, g: Real1, beta1: Real, one_minus_beta1: Real, beta2: Real, one_minus_beta2: Real
) -> None:
    for i in range(m.size):
        m[i] = m[i] * beta1 + g[i] * one_minus_beta1
        v[i] = v[i] * beta2 + g[i] * g[i] * one_minus_beta2


@exact_kernel
def _adam_direction_kernel(m: Real1, v: Real1, out: Real1, eps: Real, scale: Real) -> None:
    for i in range(m.size):
        out[i] = m[i] / (np.sqrt(v[i]) + eps) * scale
