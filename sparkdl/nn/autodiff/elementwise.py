"""Derivatives of NumPy's element-wise functions. Where a function has a kink, the gradient is that of PyTorch."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np

from sparkdl._base.typing import Shape
from sparkdl.nn.autodiff.tape import sum_to_shape
from sparkdl.nn.autodiff.traced import RULES, pass_through, record, stop_gradient

Slope = Callable[..., Any]

# The derivative, given the input x and the output y.
UNARY_SLOPES: dict[Any, Slope] = {
    np.absolute: lambda x, y: np.sign(x),
    np.fabs: lambda x, y: np.sign(x),
    np.exp: lambda x, y: y,
    np.exp2: lambda x, y: y * math.log(2),
    np.expm1: lambda x, y: y + 1,
    np.log: lambda x, y: 1 / x,
    np.log2: lambda x, y: 1 / (x * math.log(2)),
    np.log10: lambda x, y: 1 / (x * math.log(10)),
    np.log1p: lambda x, y: 1 / (1 + x),
    np.sqrt: lambda x, y: 0.5 / y,
    np.cbrt: lambda x, y: 1 / (3 * y * y),
    np.square: lambda x, y: 2 * x,
    np.reciprocal: lambda x, y: -y * y,
    np.sin: lambda x, y: np.cos(x),
    np.cos: lambda x, y: -np.sin(x),
    np.tan: lambda x, y: 1 + y * y,
    np.arcsin: lambda x, y: 1 / np.sqrt(1 - x * x),
    np.arccos: lambda x, y: -1 / np.sqrt(1 - x * x),
    np.arctan: lambda x, y: 1 / (1 + x * x),
    np.sinh: lambda x, y: np.cosh(x),
    np.cosh: lambda x, y: np.sinh(x),
    np.tanh: lambda x, y: 1 - y * y,
    np.arcsinh: lambda x, y: 1 / np.sqrt(x * x + 1),
    np.arccosh: lambda x, y: 1 / np.sqrt(x * x - 1),
    np.arctanh: lambda x, y: 1 / (1 - x * x),
    np.deg2rad: lambda x, y: math.pi / 180,
    np.radians: lambda x, y: math.pi / 180,
}


def _share_extremum(a: Any, b: Any, y: Any) -> Any:
    """Return the derivative of a maximum or minimum y for a. Equal operands share the gradient."""
    return (a == y) * np.where(a == b, y.dtype.type(0.5), y.dtype.type(1))


def _differentiate_base(a: Any, b: Any, y: Any) -> Any:
    if np.ndim(b) == 0:
        return b * a ** (b - 1) if b else 0
    return b * a ** np.where(b == 0, 1, b - 1)


# The derivatives for both operands, given the operands a and b and the output y.
BINARY_SLOPES: dict[Any, tuple[Slope, Slope]] = {
    np.divide: (lambda a, b, y: 1 / b, lambda a, b, y: -y / b),
    np.power: (_differentiate_base, lambda a, b, y: y * np.log(np.where(a == 0, 1, a))),
    np.maximum: (_share_extremum, lambda a, b, y: _share_extremum(b, a, y)),
    np.minimum: (_share_extremum, lambda a, b, y: _share_extremum(b, a, y)),
    np.logaddexp: (lambda a, b, y: np.exp(a - y), lambda a, b, y: np.exp(b - y)),
    np.hypot: (lambda a, b, y: a / y, lambda a, b, y: b / y),
    np.arctan2: (lambda a, b, y: _divide_by_square(b, a), lambda a, b, y: -_divide_by_square(a, b)),
    np.remainder: (lambda a, b, y: 1, lambda a, b, y: -np.floor(a / b)),
    np.fmod: (lambda a, b, y: 1, lambda a, b, y: -np.trunc(a / b)),
}
PIECEWISE_CONSTANT = (np.sign, np.floor, np.ceil, np.trunc, np.rint, np.round, np.around, np.floor_divide, np.heaviside)


def _to_operand(x: Any) -> Any:
    """Return the plain value of an operand. Python numbers stay as they are, so that float32 is not promoted."""
    return np.asarray(x) if isinstance(x, list | tuple) else stop_gradient(x)


def _apply_unary(ufunc: Any, slope: Slope, x: Any) -> Any:
    value = x.value
    y = ufunc(value)
    return record(y, (x, lambda dy: dy * slope(value, y)))


def _apply_binary(ufunc: Any, slopes: tuple[Slope, Slope], a: Any, b: Any) -> Any:
    u = _to_operand(a)
    v = _to_operand(b)
    y = u**v if ufunc is np.power else ufunc(u, v)  # the operator has fast paths for squares and roots
    return record(y, (a, lambda dy: dy * slopes[0](u, v, y)), (b, lambda dy: dy * slopes[1](u, v, y)))


def _apply_piecewise_constant(function: Any, *args: Any, **kwargs: Any) -> Any:
    return function(*map(stop_gradient, args), **kwargs)


def _add(a: Any, b: Any) -> Any:
    return record(np.add(stop_gradient(a), stop_gradient(b)), (a, pass_through), (b, pass_through))


def _subtract(a: Any, b: Any) -> Any:
    return record(np.subtract(stop_gradient(a), stop_gradient(b)), (a, pass_through), (b, np.negative))


def _multiply(a: Any, b: Any) -> Any:
    u = _to_operand(a)
    v = _to_operand(b)
    u_shape, v_shape = getattr(u, "shape", ()), getattr(v, "shape", ())
    return record(
        u * v, (a, partial(_differentiate_factor, u_shape, v)), (b, partial(_differentiate_factor, v_shape, u))
    )


def _differentiate_factor(shape: Shape, other: Any, dy: Any) -> Any:
    is_broadcast = shape != dy.shape and isinstance(other, np.ndarray)
    return sum_to_shape(dy, shape, other) if is_broadcast else dy * other


def _select(condition: Any, a: Any, b: Any) -> Any:
    mask = stop_gradient(condition)
    y = np.where(mask, stop_gradient(a), stop_gradient(b))
    return record(y, (a, lambda dy: np.where(mask, dy, 0)), (b, lambda dy: np.where(mask, 0, dy)))


def _clip(x: Any, a_min: Any = None, a_max: Any = None, *, min: Any = None, max: Any = None) -> Any:
    low = min if a_min is None else a_min
    high = max if a_max is None else a_max
    if all(isinstance(bound, int | float | None) for bound in (low, high)):
        value = x.value
        y = np.clip(value, low, high)
        return record(y, (x, lambda dy: np.where(y == value, dy, 0)))
    if low is not None:
        x = np.where(x < low, low, x)
    if high is not None:
        x = np.where(x > high, high, x)
    return x


def _replace_nonfinite(x: Any, *args: Any, **kwargs: Any) -> Any:
    return _select(np.isfinite(x), x, np.nan_to_num(x.value.copy(), *args, **kwargs))


def _create_like(function: Any, x: Any, *args: Any, **kwargs: Any) -> Any:
    """Create a constant that is traced, so that differentiated values can be assigned to its elements."""
    y = function(x.value, *args, **kwargs)
    return record(y, (x, lambda dy: None)) if y.dtype.kind == "f" else y


RULES |= {ufunc: partial(_apply_unary, ufunc, slope) for ufunc, slope in UNARY_SLOPES.items()}
RULES |= {ufunc: partial(_apply_binary, ufunc, slopes) for ufunc, slopes in BINARY_SLOPES.items()}
RULES |= {function: partial(_apply_piecewise_constant, function) for function in PIECEWISE_CONSTANT}
RULES |= {f: partial(_create_like, f) for f in (np.zeros_like, np.ones_like, np.empty_like, np.full_like)}
RULES |= {
    np.add: _add,
    np.subtract: _subtract,
    np.multiply: _multiply,
    np.negative: lambda x: record(-x.value, (x, np.negative)),
    np.positive: lambda x: x.copy(),
    np.copy: lambda x: x.copy(),
    np.where: _select,
    np.clip: _clip,
    np.nan_to_num: _replace_nonfinite,
}


def _divide_by_square(a: Any, b: Any) -> Any:
    """Return a / (a^2 + b^2), which is 0 at the origin, as the gradient of PyTorch's `atan2` is."""
    square = a * a + b * b
    return a / np.where(square == 0, 1, square).astype(square.dtype)
