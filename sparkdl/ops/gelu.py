"""Exact and tanh-approximated GELU. All inputs, outputs and cached values have the same shape.

NumPy has no error function. For z >= 0 with t = 2 / (2 + z),

    erfc z = t exp(-z^2 + P(t)),

where P is smooth. Interpolating P at Chebyshev points, from `math.erfc`, gives the tail with a relative error of 2e-7
in float32 and 5e-14 in float64 (apart from the rounding of z^2 far out in the tail).
"""

from __future__ import annotations

import functools
import math
from collections.abc import Iterator

import numpy as np
from numpy.polynomial import chebyshev

from sparkdl._base.typing import Array
from sparkdl.compiled import dispatch_to

MAX_Z = 12.0  # P is fitted up to this z; beyond it erfc z < 1e-64, and only the order of magnitude is right
MIN_T = 2 / (2 + MAX_Z)
FLOAT32_DEGREE, FLOAT64_DEGREE = 9, 20  # degrees of P in float32 and float64
BLOCK_ELEMENTS = 1 << 16  # temporaries of the polynomial stay in the cache
SLOPE, CUBIC = math.sqrt(2 / math.pi), 0.044715


def normal_cdf(x: Array) -> Array:
    """Compute the standard normal CDF, accurately even far in the lower tail."""
    z = np.abs(x)
    z *= math.sqrt(0.5)
    t = z + 2
    np.divide(2, t, out=t)
    u = np.maximum(t, MIN_T)
    u *= 2 / (1 - MIN_T)
    u -= (1 + MIN_T) / (1 - MIN_T)
    coefficients = fit_erfc_coefficients(FLOAT32_DEGREE if x.dtype.itemsize <= 4 else FLOAT64_DEGREE)
    e = np.full_like(u, coefficients[0])
    for c in coefficients[1:]:
        e *= u
        e += c
    z *= z
    e -= z
    tail = np.exp(e, out=e)
    tail *= t
    tail *= 0.5
    y: Array = np.where(x < 0, tail, 1 - tail)
    return y


@dispatch_to("sparkdl.ops.fast.gelu")
def gelu(x: Array) -> tuple[Array, Array]:
    """Return y = x cdf(x) and the standard normal cdf(x), which the gradient reuses (Hendrycks & Gimpel 2016)."""
    y, cdf = np.empty(x.shape, x.dtype), np.empty(x.shape, x.dtype)
    for x_block, out, cdf_block in _iter_cache_blocks(x, y, cdf):
        cdf_block[...] = normal_cdf(x_block)
        np.multiply(x_block, cdf_block, out=out)
    return y, cdf


def gelu_grad(x: Array, cdf: Array, dy: Array) -> Array:
    """Compute the GELU gradient dx = dy (cdf(x) + x pdf(x)), pdf(x) = e^(-x^2 / 2) / sqrt(2 pi)."""
    dx = np.empty(x.shape, x.dtype)
    for x_block, cdf_block, d, out in _iter_cache_blocks(x, cdf, dy, dx):
        np.multiply(x_block, x_block, out=out)
        out *= -0.5
        np.exp(out, out=out)
        out *= x_block
        out *= 1 / math.sqrt(2 * math.pi)
        out += cdf_block
        out *= d
    return dx


@dispatch_to("sparkdl.ops.fast.gelu")
def gelu_with_derivative(x: Array) -> tuple[Array, Array]:
    """Return y = x cdf(x) and its derivative dy/dx. Training then keeps one array for the backward pass, not two."""
    y, cdf = gelu(x)
    return y, gelu_grad(x, cdf, np.ones_like(cdf))


@dispatch_to("sparkdl.ops.fast.gelu")
def gelu_in_place(x: Array, derivative: Array | None) -> None:
    """Replace x by its GELU, and write dy/dx to the contiguous array `derivative` if there is one."""
    if derivative is None:
        x[...] = gelu(x)[0]
    else:
        x[...], derivative[...] = gelu_with_derivative(x)


@dispatch_to("sparkdl.ops.fast.gelu")
def gelu_tanh(x: Array) -> tuple[Array, Array]:
    """Return y = x (1 + t) / 2 and t = tanh(sqrt(2 / pi) (x + 0.044715 x^3)). y is within 5e-4 of `gelu`."""
    y, t = np.empty(x.shape, x.dtype), np.empty(x.shape, x.dtype)
    for x_block, out, tanh in _iter_cache_blocks(x, y, t):
        np.multiply(x_block, x_block, out=tanh)
        tanh *= SLOPE * CUBIC
        tanh += SLOPE
        tanh *= x_block
        np.tanh(tanh, out=tanh)
        np.add(tanh, 1, out=out)
        out *= x_block
        out *= 0.5
    return y, t


@dispatch_to("sparkdl.ops.fast.gelu")
def gelu_tanh_grad(x: Array, t: Array, dy: Array) -> Array:
    """Compute the input gradient of tanh-approximated GELU from the tanh term `t` that `gelu_tanh` returned.

    dx = dy (1 + t + x (1 - t^2) sqrt(2 / pi) (1 + 3 * 0.044715 x^2)) / 2.
    """
    dx = np.empty(x.shape, x.dtype)
    for x_block, tanh, d, out in _iter_cache_blocks(x, t, dy, dx):
        np.multiply(x_block, x_block, out=out)
        out *= 3 * CUBIC * SLOPE
        out += SLOPE
        out *= x_block
        out *= 1 - tanh * tanh
        out += 1
        out += tanh
        out *= d
        out *= 0.5
    return dx


@functools.cache
def fit_erfc_coefficients(degree: int) -> tuple[float, ...]:
    """Fit the polynomial P of the erfc approximation and return its coefficients, highest power first.

    The polynomial's variable is t, rescaled from [MIN_T, 1] to [-1, 1].
    """
    u = chebyshev.chebpts1(degree + 1)
    t = MIN_T + (u + 1) * (1 - MIN_T) / 2
    values = [z * z + math.log(math.erfc(z) / s) for z, s in zip(2 / t - 2, t, strict=True)]
    fitted = chebyshev.cheb2poly(chebyshev.chebfit(u, values, degree))
    return tuple(map(float, fitted[::-1]))


def _iter_cache_blocks(*arrays: Array) -> Iterator[list[Array]]:
    """Yield matching cache-sized blocks of the flattened arrays. Output arrays must be contiguous."""
    flat = [a.reshape(-1) for a in arrays]
    for start in range(0, flat[0].size, BLOCK_ELEMENTS):
        yield [a[start : start + BLOCK_ELEMENTS] for a in flat]
