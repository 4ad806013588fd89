"""Single-pass numba kernels for GELU. Kernels that evaluate an exponential support float32 only."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
from numpy.polynomial import chebyshev

from sparkdl._base.typing import Array
from sparkdl.compiled import Real1, kernel, supports_dtypes
from sparkdl.compiled.kernels import Real, float32_kernel
from sparkdl.compiled.simd import (
    count_lanes,
    fill_vector,
    get_pointer,
    load_vector,
    multiply_add,
    prefer_widest_vectors,
    prefetch,
    select_if_greater,
    store_vector,
)
from sparkdl.ops.fast.elementary import HALF, ONE, _exp_of_vector, _reciprocal_of_vector, tanh
from sparkdl.ops.gelu import CUBIC, MIN_T, SLOPE
from sparkdl.ops.scratch import allocate_aligned

ROOT_HALF, DENSITY = np.float32(math.sqrt(0.5)), np.float32(1 / math.sqrt(2 * math.pi))
LINEAR_TERM, CUBIC_TERM = np.float32(SLOPE), np.float32(SLOPE * CUBIC)
AHEAD = 512  # elements between the current position and the prefetched one
DEGREE = 8  # gives a relative error of 6e-8


def _fit_tail_polynomial() -> Array:
    """Fit Q in cdf(-|x|) = exp(-x^2 / 2) t Q(t), with t as in `sparkdl.ops.gelu`. The highest power comes first.

    This form shares its only exponential with the density.
    """
    t = MIN_T + (chebyshev.chebpts1(DEGREE + 1) + 1) * (1 - MIN_T) / 2
    values = [math.exp(z * z) * math.erfc(z) / (2 * s) for z, s in zip(2 / t - 2, t, strict=True)]
    return np.polyfit(t - 0.5, values, DEGREE).astype(np.float32)


COEFFICIENTS = _fit_tail_polynomial()  # of powers of t - 1/2


def gelu(x: Array) -> Any:
    """Compiled GELU: return y = x cdf(x) and the standard normal cdf(x), which the gradient reuses."""
    return _call_gelu_kernel(x, derivative=False)


def gelu_with_derivative(x: Array) -> Any:
    """Return y = x cdf(x) and its derivative dy/dx, in one pass over memory."""
    return _call_gelu_kernel(x, derivative=True)


def gelu_tanh(x: Array) -> Any:
    """Return the tanh approximation of GELU and its tanh term, which the gradient reuses."""
    if x.dtype != np.float32:
        return NotImplemented
    y, t = allocate_aligned(x.shape, x.dtype), allocate_aligned(x.shape, x.dtype)
    _compute_gelu_tanh(x.reshape(-1), y.reshape(-1), t.reshape(-1))
    return y, t


def gelu_tanh_grad(x: Array, t: Array, dy: Array) -> Any:
    """Compute the input gradient of tanh-approximated GELU, given the tanh term `t` of the forward pass."""
    if not supports_dtypes(x, t, dy):
        return NotImplemented
    dx, slope, cubic = allocate_aligned(x.shape, x.dtype), x.dtype.type(SLOPE), x.dtype.type(3 * CUBIC * SLOPE)
    _compute_gelu_tanh_grad(x.reshape(-1), t.reshape(-1), dy.reshape(-1), slope, cubic, dx.reshape(-1))
    return dx


def gelu_in_place(x: Array, derivative: Array | None) -> Any:
    """Compiled version of `ops.gelu.gelu_in_place`."""
    if x.dtype != np.float32 or not x.flags.carray:
        return NotImplemented
    flat = x.reshape(-1)
    saved = flat[:0] if derivative is None else derivative.reshape(-1)
    return _compute_gelu(flat, COEFFICIENTS, 1, flat, saved)


def _call_gelu_kernel(x: Array, derivative: bool) -> Any:
    if x.dtype != np.float32:
        return NotImplemented
    y, saved = allocate_aligned(x.shape, x.dtype), allocate_aligned(x.shape, x.dtype)
    _compute_gelu(x.ravel(), COEFFICIENTS, int(derivative), y.reshape(-1), saved.reshape(-1))
    return y, saved


@float32_kernel
def _compute_gelu(x: Real1, coefficients: Real1, derivative: int, y: Real1, saved: Real1) -> None:
    """Write GELU(x) to y, which may be x. A non-empty `saved` gets the derivative if requested, or else the CDF."""
    zero = fill_vector(x, 0)
    one = fill_vector(x, 1)
    half = fill_vector(x, 0.5)
    for i in range(0, x.size, count_lanes(x)):
        prefetch(get_pointer(x) + (i + AHEAD))
        prefetch(get_pointer(y) + (i + AHEAD))
        v = load_vector(get_pointer(x) + i, x.size - i)
        size = select_if_greater(zero, v, zero - v, v)
        t = _reciprocal_of_vector(multiply_add(size, fill_vector(x, ROOT_HALF * HALF), one))
        q = fill_vector(x, coefficients[0])
        for k in range(1, DEGREE + 1):
            q = multiply_add(q, t - half, fill_vector(x, coefficients[k]))
        bell = _exp_of_vector(v * v * (zero - half))
        tail = q * t * bell
        cdf = select_if_greater(zero, v, tail, one - tail)
        store_vector(get_pointer(y) + i, v * cdf, x.size - i)
        if saved.size:
            prefetch(get_pointer(saved) + (i + AHEAD))
            slope = multiply_add(v * fill_vector(x, DENSITY), bell, cdf)
            store_vector(get_pointer(saved) + i, slope if derivative else cdf, x.size - i)


@float32_kernel
def _compute_gelu_tanh(x: Real1, y: Real1, t: Real1) -> None:
    prefer_widest_vectors(x)
    for i in range(x.size):
        v = x[i]
        tanh_v = tanh((CUBIC_TERM * v * v + LINEAR_TERM) * v)
        t[i] = tanh_v
        y[i] = v * (ONE + tanh_v) * HALF


@kernel
def _compute_gelu_tanh_grad(x: Real1, t: Real1, dy: Real1, slope: Real, cubic: Real, dx: Real1) -> None:
    one, half = x.dtype.type(1), x.dtype.type(0.5)
    for i in range(x.size):
        v, tanh_v = x[i], t[i]
        dx[i] = dy[i] * half * (one + tanh_v + v * (one - tanh_v * tanh_v) * (slope + cubic * v * v))
