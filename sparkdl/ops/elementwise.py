"""Elementwise math functions and their derivatives. x, y, dy and dx share one shape and dtype."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import dispatch_to
from sparkdl.ops.gelu import normal_cdf

SERIES_LIMIT = 0.5  # below this, 1 - erfc(x) loses precision, so erf uses its Taylor series
SERIES = [(-1) ** n / (math.factorial(n) * (2 * n + 1)) for n in range(14)]  # erf x = 2 / sqrt(pi) sum_n c_n x^(2n + 1)


class UnaryFunction(NamedTuple):
    """A unary function y = value(x) and its derivative slope(x, y), which is None for step functions."""

    value: Callable[[Array], Array]
    slope: Callable[[Array, Array], Any] | None


def erf(x: Array) -> Array:
    """Compute the error function, 2 / sqrt(pi) times the integral of exp(-t^2) from 0 to x."""
    root = x.dtype.type(math.sqrt(2))
    far = 2 * normal_cdf(x * root) - 1
    near = np.clip(x, -SERIES_LIMIT, SERIES_LIMIT)
    square = near * near
    total = np.full_like(x, SERIES[-1])
    for c in reversed(SERIES[:-1]):
        total = total * square + x.dtype.type(c)
    y: Array = np.where(np.abs(x) < SERIES_LIMIT, x.dtype.type(2 / math.sqrt(math.pi)) * near * total, far)
    return y


def round_mantissa(x: Array, kept: int) -> Array:
    """Round x to `kept` mantissa bits, ties to even. The exponent range, infinities and NaN are unchanged."""
    fraction, exponent = np.frexp(x)
    scale = 2.0 ** (kept + 1)
    with np.errstate(over="ignore"):  # overflow to infinity is intended
        y: Array = np.where(np.isfinite(x), np.ldexp(np.rint(fraction * scale) / scale, exponent), x)
    return y.astype(x.dtype, copy=False)


def _round_to_float16(x: Array) -> Array:
    with np.errstate(over="ignore"):  # overflow to infinity is intended
        return x.astype(np.float16).astype(x.dtype)


@dispatch_to("sparkdl.ops.fast.activation")
def hard_swish(x: Array) -> Array:
    """Compute the hard swish activation y = x min(max(x / 6 + 1 / 2, 0), 1)."""
    y: Array = x * np.clip(x / 6 + 0.5, 0, 1)
    return y


@dispatch_to("sparkdl.ops.fast.activation")
def hard_swish_grad(x: Array, dy: Array) -> Array:
    """Compute the input gradient of hard swish: dx = dy (x / 3 + 1 / 2) where -3 < x < 3; dy above, 0 below."""
    dx: Array = dy * np.where(x < 3, np.where(x > -3, x / 3 + 0.5, 0), 1)
    return dx


UNARY_FUNCTIONS: dict[str, UnaryFunction] = {
    "abs": UnaryFunction(np.abs, lambda x, y: np.sign(x)),
    "acos": UnaryFunction(np.arccos, lambda x, y: -1 / np.sqrt(1 - x * x)),
    "acosh": UnaryFunction(np.arccosh, lambda x, y: 1 / np.sqrt(x * x - 1)),
    "asin": UnaryFunction(np.arcsin, lambda x, y: 1 / np.sqrt(1 - x * x)),
    "asinh": UnaryFunction(np.arcsinh, lambda x, y: 1 / np.sqrt(1 + x * x)),
    "bfloat16": UnaryFunction(lambda x: round_mantissa(x, 7), lambda x, y: 1),
    "ceil": UnaryFunction(np.ceil, None),
    "cos": UnaryFunction(np.cos, lambda x, y: -np.sin(x)),
    "cosh": UnaryFunction(np.cosh, lambda x, y: np.sinh(x)),
    "erf": UnaryFunction(erf, lambda x, y: 2 / math.sqrt(math.pi) * np.exp(-x * x)),
    "exp": UnaryFunction(np.exp, lambda x, y: y),
    "float16": UnaryFunction(_round_to_float16, lambda x, y: 1),
    "floor": UnaryFunction(np.floor, None),
    "round": UnaryFunction(np.rint, None),
    "sign": UnaryFunction(np.sign, None),
    "sin": UnaryFunction(np.sin, lambda x, y: np.cos(x)),
    "sinh": UnaryFunction(np.sinh, lambda x, y: np.cosh(x)),
    "sqrt": UnaryFunction(np.sqrt, lambda x, y: 0.5 / y),
    "tan": UnaryFunction(np.tan, lambda x, y: 1 + y * y),
    "trunc": UnaryFunction(np.trunc, None),
}
