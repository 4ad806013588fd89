"""Vectorizable float32 elementary functions for use inside numba kernels.

From the single precision routines of Cephes (Moshier 1992): within 3 units in the last place over the range in which
results are neither 0 nor infinite; the exponential is 0 below e^-87 and infinite above e^88.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from sparkdl.compiled import inline
from sparkdl.compiled.simd import (
    divide_vectors,
    fill_vector,
    multiply_add,
    raise_two_to,
    round_vector,
    select_if_greater,
    sum_of_elements,
)

MIN_EXPONENT, MAX_EXPONENT = np.float32(-87.33), np.float32(88.02)
INFINITE = np.float32(math.inf)
LOG2_E = np.float32(math.log2(math.e))
LN2_HIGH, LN2_LOW = np.float32(0.693359375), np.float32(math.log(2) - 0.693359375)
E0, E1, E2 = np.float32(1.9875691500e-4), np.float32(1.3981999507e-3), np.float32(8.3334519073e-3)
E3, E4, E5 = np.float32(4.1665795894e-2), np.float32(1.6666665459e-1), np.float32(5.0000001201e-1)
T0, T1, T2 = np.float32(-5.70498872745e-3), np.float32(2.06390887954e-2), np.float32(-5.37397155531e-2)
T3, T4, SMALL = np.float32(1.33314422036e-1), np.float32(-3.33332819422e-1), np.float32(0.625)
L1, L2, L3 = np.float32(1 / 3), np.float32(1 / 5), np.float32(1 / 7)
L4, L5, L6 = np.float32(1 / 9), np.float32(1 / 11), np.float32(1 / 13)
# 2^-r for |r| <= 1/2, with a relative error of 1e-7
P0, P1, P2, P3, P4 = np.array(
    [-1.32186725e-03, 9.67169794e-03, -5.55089295e-02, 2.40222380e-01, -6.93146856e-01], np.float32
)
ZERO, HALF, ONE, TWO = np.float32(0), np.float32(0.5), np.float32(1), np.float32(2)


@inline
def exp(x: Any) -> Any:
    """Compute e^x."""
    small, large = x < MIN_EXPONENT, x > MAX_EXPONENT
    x = min(max(x, MIN_EXPONENT), MAX_EXPONENT)
    k = np.floor(x * LOG2_E + HALF)
    r = x - k * LN2_HIGH - k * LN2_LOW
    y = (((((E0 * r + E1) * r + E2) * r + E3) * r + E4) * r + E5) * r * r + r + ONE
    y *= np.int32((np.int32(k) + np.int32(127)) << np.int32(23)).view(np.float32)
    return ZERO if small else (INFINITE if large else y)


@inline
def _exp_of_vector(x: Any) -> Any:
    """Compute e^x for a SIMD vector x <= 0."""
    least = fill_vector(x, MIN_EXPONENT)
    clipped = select_if_greater(least, x, least, x)  # keeps NaN
    k = round_vector(clipped * fill_vector(x, LOG2_E))
    r = multiply_add(k, fill_vector(x, -LN2_LOW), multiply_add(k, fill_vector(x, -LN2_HIGH), clipped))
    y = fill_vector(x, E0)
    for coefficient in (E1, E2, E3, E4, E5, ONE, ONE):
        y = multiply_add(y, r, fill_vector(x, coefficient))
    return select_if_greater(least, x, fill_vector(x, 0), y * raise_two_to(k))


@inline
def _reciprocal_of_vector(x: Any) -> Any:
    """Compute 1 / x for a SIMD vector."""
    return divide_vectors(fill_vector(x, 1), x)


@inline
def sigmoid_of_vector(x: Any) -> Any:
    """Compute 1 / (1 + e^-x) for a float32 SIMD vector. For a float64 vector, the call compiles but returns NaN."""
    if not isinstance(sum_of_elements(x), np.float32):  # decided during compilation
        return fill_vector(x, np.nan)
    least = fill_vector(x, -128 / LOG2_E)  # 2^128 is infinite, so the result is 0
    greatest = fill_vector(x, -MIN_EXPONENT)
    x = select_if_greater(least, x, least, x)
    x = select_if_greater(x, greatest, greatest, x)
    k = round_vector(x * fill_vector(x, -LOG2_E))
    r = multiply_add(x, fill_vector(x, LOG2_E), k)
    y = fill_vector(x, P0)
    for coefficient in (P1, P2, P3, P4, ONE):
        y = multiply_add(y, r, fill_vector(x, coefficient))
    return _reciprocal_of_vector(multiply_add(y, raise_two_to(k), fill_vector(x, 1)))


@inline
def expm1(x: Any) -> Any:
    """Compute e^x - 1 for x <= 0, without cancellation near 0."""
    x = max(x, MIN_EXPONENT)
    k = np.floor(x * LOG2_E + HALF)
    r = x - k * LN2_HIGH - k * LN2_LOW
    y = (((((E0 * r + E1) * r + E2) * r + E3) * r + E4) * r + E5) * r * r + r
    power = np.int32((np.int32(k) + np.int32(127)) << np.int32(23)).view(np.float32)
    return power * y + (power - ONE)


@inline
def log1p(u: Any) -> Any:
    """Compute log(1 + u) for 0 <= u <= 1 from seven terms of the series of 2 artanh(u / (2 + u))."""
    s = u / (TWO + u)
    q = s * s
    p = (((((L6 * q + L5) * q + L4) * q + L3) * q + L2) * q + L1) * q
    return TWO * s * p + TWO * s


@inline
def sigmoid(x: Any) -> Any:
    """Compute 1 / (1 + e^-x)."""
    return ONE / (ONE + exp(-x))


@inline
def tanh(x: Any) -> Any:
    """Compute tanh(x), with a polynomial near 0 and from e^(2|x|) elsewhere."""
    size, square = abs(x), x * x
    near = ((((T0 * square + T1) * square + T2) * square + T3) * square + T4) * square * x + x
    far = np.copysign(ONE - TWO / (exp(TWO * size) + ONE), x)
    return near if size < SMALL else far
