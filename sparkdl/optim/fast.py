"""Numba kernels for optimizer updates, which read and write each vector once.

The results are bitwise identical to NumPy's, so replicas stay in sync even if some workers lack numba or have a
different CPU.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import Index1, Real1, inline, supports_dtypes
from sparkdl.compiled.kernels import Double1, Real, kernel_without_fastmath
from sparkdl.compiled.simd import get_pointer, prefer_widest_vectors, prefetch
from sparkdl.optim.adam import Adam, AdamW
from sparkdl.optim.base import State
from sparkdl.optim.blocks import NORM_COLUMNS
from sparkdl.optim.rule import ParameterGroups
from sparkdl.optim.sgd import SGD


def decay_and_update_weights(
    optimizer: Any, params: Array, grad: Array, slots: State, groups: ParameterGroups, lr: float, t: int
) -> Any:
    """Run SGD with momentum, Adam or AdamW in one pass over memory. Return NotImplemented for other optimizers."""
    # A subclass may override the update, so the exact type is checked.
    if type(optimizer) not in (SGD, Adam, AdamW) or not slots or not supports_dtypes(params, grad, *slots.values()):
        return NotImplemented
    if any(values.shape != params.shape for values in slots.values()):
        return NotImplemented
    cast, schedule = params.dtype.type, (*groups, lr, int(optimizer.decoupled))
    if type(optimizer) is SGD:
        momentum, nesterov = cast(optimizer.momentum), int(optimizer.nesterov)
        return _run_momentum_step(params, grad, slots["velocity"], *schedule, momentum, nesterov)
    beta1, beta2, c = optimizer.beta1, optimizer.beta2, math.sqrt(1.0 - optimizer.beta2**t)
    factors = *map(cast, (beta1, 1.0 - beta1, beta2, 1.0 - beta2, optimizer.eps * c)), c, 1.0 - beta1**t
    return _run_adam_step(params, grad, slots["m"], slots["v"], *schedule, *factors)


def divide_and_compute_norm(vec: Array, divisor: float) -> Any:
    """Divide a vector in place and return its Euclidean norm, in one pass over memory."""
    if not supports_dtypes(vec) or vec.ndim != 1 or not vec.flags.c_contiguous:
        return NotImplemented
    sums = np.zeros(NORM_COLUMNS)
    return math.sqrt(_divide_and_sum_squares(vec, vec.dtype.type(divisor), sums))


def apply_momentum_step(w: Array, g: Array, velocity: Array, s: Array, mu: float, nesterov: bool, lr: float) -> Any:
    """Apply one step of SGD with momentum to the weights `w` and their `velocity` in place, using numba."""
    if not supports_dtypes(w, g, velocity):
        return NotImplemented
    groups = ParameterGroups(np.array([0, w.size], np.int64), np.ones(1), np.zeros(1))
    return _run_momentum_step(w, g, velocity, *groups, float(lr), 0, w.dtype.type(mu), int(nesterov))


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


@inline
def _get_least_momentum(momentum: Any) -> Any:
    """Return the limit of `blocks._flush_momentum`. Both operands are powers of two, so the quotient is exact."""
    info = np.finfo(momentum.dtype)
    return info.tiny / info.eps


@kernel_without_fastmath
def _run_momentum_step(
    params: Real1, grads: Real1, velocities: Real1,
    bounds: Index1, lr_multipliers: Double1, decays: Double1, base_lr: float, decoupled: int,
    mu: Real, nesterov: int,
) -> None:  # fmt: skip
    prefer_widest_vectors(params)
    cast = params.dtype.type
    least = _get_least_momentum(params)
    for group in range(len(decays)):
        at, lr = slice(bounds[group], bounds[group + 1]), base_lr * lr_multipliers[group]
        w, g, velocity, scale = params[at], grads[at], velocities[at], cast(lr)
        shrink, l2 = (cast(1.0 - lr * decays[group]), cast(0)) if decoupled else (cast(1), cast(decays[group]))
        for i in range(w.size):
            grad = g[i] + w[i] * l2 if l2 else g[i]
            v = velocity[i] * mu + grad
            v = cast(0) if abs(v) < least else v
            velocity[i] = v
            w[i] = w[i] * shrink - (grad + v * mu if nesterov else v) * scale


@kernel_without_fastmath
def _run_adam_step(
    params: Real1, grads: Real1, first_moments: Real1, second_moments: Real1,
    bounds: Index1, lr_multipliers: Double1, decays: Double1, base_lr: float, decoupled: int,
    beta1: Real, one_minus_beta1: Real, beta2: Real, one_minus_beta2: Real, eps: Real,
    sqrt_bias_correction2: float, bias_correction1: float,
) -> None:  # fmt: skip
    prefer_widest_vectors(params)
    cast = params.dtype.type
    least = _get_least_momentum(params)
    for group in range(len(decays)):
        at, lr = slice(bounds[group], bounds[group + 1]), base_lr * lr_multipliers[group]
        w, g, m, v = params[at], grads[at], first_moments[at], second_moments[at]
        shrink, l2 = (cast(1.0 - lr * decays[group]), cast(0)) if decoupled else (cast(1), cast(decays[group]))
        scale = cast(lr * sqrt_bias_correction2 / bias_correction1)
        for i in range(w.size):
            grad = g[i] + w[i] * l2 if l2 else g[i]
            first, second = m[i] * beta1 + grad * one_minus_beta1, v[i] * beta2 + grad * grad * one_minus_beta2
            first = cast(0) if abs(first) < least else first
            m[i], v[i] = first, second
            w[i] = w[i] * shrink - first / (np.sqrt(second) + eps) * scale


@kernel_without_fastmath
def _divide_and_sum_squares(vec: Real1, divisor: Real, sums: Double1) -> float:
    prefer_widest_vectors(vec)
    for start in range(0, vec.size, NORM_COLUMNS):
        row, count = get_pointer(vec) + start, min(NORM_COLUMNS, vec.size - start)
        for i in range(0, NORM_COLUMNS, 16):
            prefetch(row + (16 * NORM_COLUMNS + i))
        if divisor != 1:
            for i in range(count):
                row[i] /= divisor
        for i in range(count):
            sums[i] += np.float64(row[i]) * np.float64(row[i])
    total = 0.0
    for i in range(NORM_COLUMNS):
        total += sums[i]
    return total


@kernel_without_fastmath
def _update_adam_moments_kernel(
    m: Real1, v: Real1, g: Real1, beta1: Real, one_minus_beta1: Real, beta2: Real, one_minus_beta2: Real
) -> None:
    least = _get_least_momentum(m)
    for i in range(m.size):
        first = m[i] * beta1 + g[i] * one_minus_beta1
        m[i] = m.dtype.type(0) if abs(first) < least else first
        v[i] = v[i] * beta2 + g[i] * g[i] * one_minus_beta2


@kernel_without_fastmath
def _adam_direction_kernel(m: Real1, v: Real1, out: Real1, eps: Real, scale: Real) -> None:
    for i in range(m.size):
        out[i] = m[i] / (np.sqrt(v[i]) + eps) * scale
