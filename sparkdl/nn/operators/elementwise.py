"""Element-wise arithmetic, comparisons and activation functions."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import numpy as np

from sparkdl.compiled.precision import round_to_bfloat16
from sparkdl.errors import InvalidValueError
from sparkdl.nn.autodiff.layers import apply_transposed
from sparkdl.nn.autodiff.traced import pass_through, record, record_jointly, stop_gradient
from sparkdl.nn.containers.fusion import _GELUInPlace, _ReLUInPlace
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers import activation
from sparkdl.nn.layers.elementwise import HardSwish
from sparkdl.nn.operators.registry import OPERATORS, Run, find_memory_order, register
from sparkdl.ops import elementwise, gamma
from sparkdl.ops.activation import gate_by_silu, gate_by_silu_grad
from sparkdl.ops.rotary import rotate_halves, rotate_halves_grad
from sparkdl.ops.softmax import gather_log_softmax, gather_log_softmax_grad

SELU_ALPHA = 1.6732632423543772
SELU_SCALE = 1.0507009873554805

NAMED_AS_IN_NUMPY = (
    *("abs", "absolute", "ceil", "cos", "cosh", "deg2rad", "exp", "exp2", "expm1", "floor", "isfinite", "isinf"),
    *("isnan", "isneginf", "isposinf", "log", "log10", "log1p", "log2", "logical_not", "negative", "sign", "sin"),
    *("sinh", "sqrt", "square", "tan", "trunc"),
)
UNARY = {
    **{name: getattr(np, name) for name in NAMED_AS_IN_NUMPY},
    **{f"a{name}": getattr(np, f"arc{name}") for name in ("sin", "cos", "tan", "sinh", "cosh", "tanh")},
    "bitwise_not": np.invert,
    "neg": np.negative,
    "sgn": np.sign,
}
BINARY: dict[str, Any] = {
    **{f"logical_{name}": getattr(np, f"logical_{name}") for name in ("and", "or", "xor")},
    **{prefix + n: getattr(np, f"bitwise_{n}") for n in ("and", "or", "xor") for prefix in ("", "bitwise_")},
    **{n: getattr(np, n) for n in ("floor_divide", "fmod", "hypot", "logaddexp", "maximum", "minimum", "remainder")},
    **dict.fromkeys(("bitwise_left_shift", "lshift", "ilshift"), np.left_shift),
    **dict.fromkeys(("bitwise_right_shift", "rshift", "irshift"), np.right_shift),
    "atan2": np.arctan2,
    "eq": np.equal,
    "ge": np.greater_equal,
    "gt": np.greater,
    "le": np.less_equal,
    "lt": np.less,
    "mul": np.multiply,
    "ne": np.not_equal,
    "true_divide": np.divide,
}
ACTIVATIONS = {
    "log_sigmoid": activation.LogSigmoid(),
    "relu": activation.ReLU(),
    "sigmoid": activation.Sigmoid(),
    "silu": activation.SiLU(),
    "tanh": activation.Tanh(),
}


def _activate(layer: Layer, x: Any, run: Run) -> Any:
    """Apply an element-wise layer in the memory order of x, since kernels copy any array that is not contiguous."""
    if x.dtype.kind != "f":
        x = x.astype(run.dtype)
    if x.ndim == 0:
        return apply_transposed(layer, {}, x.reshape(1), run.ctx).reshape(())
    if stop_gradient(x).flags.c_contiguous:
        return apply_transposed(layer, {}, x, run.ctx)
    order = find_memory_order(x)
    return apply_transposed(layer, {}, x, run.ctx, lambda _: order)


def _make_unary(function: Any) -> Callable[..., Any]:
    return lambda x: function(x)


def _make_binary(function: Any) -> Callable[..., Any]:
    return lambda x, other: function(x, other)


def _make_activation(layer: Layer) -> Callable[..., Any]:
    return lambda x, *, run: _activate(layer, x, run)


OPERATORS |= {name: _make_unary(function) for name, function in UNARY.items()}
OPERATORS |= {name: _make_binary(function) for name, function in BINARY.items()}
OPERATORS |= {name: _make_activation(layer) for name, layer in ACTIVATIONS.items()}


@register()
def _add(x: Any, other: Any, alpha: float) -> Any:
    return x + (other if alpha == 1 else alpha * other)


@register("special_sinc")
def _sinc(x: Any) -> Any:
    is_zero = x == 0
    angle = math.pi * np.where(is_zero, 1, x)  # so that the gradient at 0 is 0, and not NaN
    return np.where(is_zero, 1, np.sin(angle) / angle)


@register()
def _add_into(x: Any, other: Any) -> Any:
    """Add, reusing the memory of x, which has no other reader."""
    value = stop_gradient(x)
    if (
        not isinstance(value, np.ndarray)
        or np.shape(other) != value.shape
        or np.result_type(stop_gradient(other)) != value.dtype
    ):
        return x + other
    return record(np.add(value, stop_gradient(other), out=value), (x, pass_through), (other, pass_through))


@register()
def _relu_into(x: Any, *, run: Run) -> Any:
    """Apply ReLU, reusing the memory of x, which has no other reader."""
    return _activate(_ReLUInPlace(overwrite_grad=True), x, run)


@register()
def _gelu_into(x: Any, *, run: Run) -> Any:
    """Apply the exact GELU, reusing the memory of x, which has no other reader."""
    return _activate(_GELUInPlace(overwrite_grad=True), x, run)


@register()
def _sub(x: Any, other: Any, alpha: float) -> Any:
    return x - (other if alpha == 1 else alpha * other)


@register()
def _rsub(x: Any, other: Any, alpha: float) -> Any:
    return _sub(other, x, alpha)


@register()
def _div(x: Any, other: Any, rounding_mode: str | None) -> Any:
    if rounding_mode is None:
        return np.divide(x, other)
    if rounding_mode == "floor":
        return np.floor_divide(x, other)
    x = stop_gradient(x)
    other = stop_gradient(other)
    if np.result_type(x, other).kind == "f":
        return np.trunc(x / other)
    return (x - np.fmod(x, other)) // other


@register()
def _pow(x: Any, exponent: Any) -> Any:
    if isinstance(exponent, int | float) and exponent in (3, 4) and x.dtype.kind == "f":
        return x**2 * x if exponent == 3 else (x**2) ** 2  # NumPy's power is 100 times slower for negative numbers
    return x**exponent


@register()
def _reciprocal(x: Any) -> Any:
    return 1 / x


@register()
def _rsqrt(x: Any) -> Any:
    return 1 / np.sqrt(x)


@register()
def _round(x: Any, decimals: int | None) -> Any:
    return np.round(x, decimals or 0)


@register()
def _erf(x: Any) -> Any:
    value = stop_gradient(x)
    y = elementwise.erf(value.reshape(-1)).reshape(value.shape)
    return record(y, (x, lambda dy: dy * np.exp(-value * value) * (2 / math.sqrt(math.pi))))


@register("special_gammaln")
def _lgamma(x: Any, *, run: Run) -> Any:
    value = stop_gradient(x)
    return record(gamma.lgamma(value).astype(run.dtype), (x, lambda dy: dy * gamma.digamma(value).astype(dy.dtype)))


@register("clip")
def _clamp(x: Any, min: Any, max: Any) -> Any:
    return np.clip(x, min, max)


@register()
def _clamp_min(x: Any, min: Any) -> Any:
    return np.clip(x, min, None)


@register()
def _clamp_max(x: Any, max: Any) -> Any:
    return np.clip(x, None, max)


@register()
def _where(condition: Any, self: Any, other: Any) -> Any:
    return np.where(condition, self, other)


@register()
def _masked_fill(x: Any, mask: Any, value: Any) -> Any:
    return np.where(mask, value if hasattr(value, "dtype") else x.dtype.type(value), x)


@register()
def _nan_to_num(x: Any, nan: float | None, posinf: float | None, neginf: float | None) -> Any:
    return np.nan_to_num(x, nan=nan or 0.0, posinf=posinf, neginf=neginf)


@register()
def _gelu(x: Any, approximate: str, *, run: Run) -> Any:
    return _activate(activation.GELU(approximate == "tanh"), x, run)


@register()
def _leaky_relu(x: Any, negative_slope: float, *, run: Run) -> Any:
    if negative_slope < 0:
        return _prelu(x, np.array([negative_slope], x.dtype), run=run)
    return _activate(activation.LeakyReLU(negative_slope), x, run)


@register()
def _prelu(x: Any, weight: Any, *, run: Run) -> Any:
    slopes = weight.reshape(-1, *[1] * (x.ndim - 2)) if x.ndim else weight.reshape(())
    value = stop_gradient(x)
    negative = record(np.minimum(value, 0), (x, lambda dy: dy * (value <= 0)))
    return _add_into(slopes * negative, OPERATORS["relu"](x, run=run))


@register()
def _elu(x: Any, alpha: float, scale: float, input_scale: float, *, run: Run) -> Any:
    if alpha < 0 or input_scale <= 0:
        return scale * np.where(x > 0, x, alpha * np.expm1(np.where(x > 0, 0, x) * input_scale))
    y = _activate(activation.ELU(alpha * input_scale), _scale(x, input_scale), run)
    return _scale(y, scale / input_scale)


def _scale(x: Any, factor: float) -> Any:
    return x if factor == 1 else x * factor


@register()
def _celu(x: Any, alpha: float, *, run: Run) -> Any:
    return _elu(x, alpha, 1, 1 / alpha, run=run)


@register()
def _selu(x: Any, *, run: Run) -> Any:
    return _elu(x, SELU_ALPHA, SELU_SCALE, 1, run=run)


@register()
def _softplus(x: Any, beta: float, threshold: float, *, run: Run) -> Any:
    scaled = _scale(x, beta)
    y = _scale(_activate(activation.Softplus(), scaled, run), 1 / beta)
    is_linear = scaled > threshold
    return np.where(is_linear, x, y) if is_linear.any() else y


@register()
def _hardtanh(x: Any, min_val: float, max_val: float) -> Any:
    value = stop_gradient(x)
    y = np.clip(value, min_val, max_val)
    return record(y, (x, lambda dy: dy * ((y > min_val) & (y < max_val))))


@register()
def _relu6(x: Any) -> Any:
    return _hardtanh(x, 0, 6)


@register()
def _hardsigmoid(x: Any) -> Any:
    return _hardtanh(x / 6 + 0.5, 0, 1)


@register()
def _hardswish(x: Any, *, run: Run) -> Any:
    return _activate(HardSwish(), x, run)


@register()
def _gate_by_silu(x: Any, other: Any, *, run: Run) -> Any:
    """Compute `silu(x) * other`."""
    gate = stop_gradient(x)
    values = stop_gradient(other)
    is_alike = isinstance(values, np.ndarray) and values.shape == gate.shape and values.dtype == gate.dtype == run.dtype
    if not is_alike or not gate.ndim or gate.strides[-1] != gate.itemsize:
        return OPERATORS["silu"](x, run=run) * other
    y = gate_by_silu(gate, values)
    return record_jointly([y], [x, other], lambda dys, _: gate_by_silu_grad(gate, values, dys[0]))[0]


@register()
def _rotate_halves(x: Any, cos: Any, sin: Any, half: int) -> Any:
    """Compute `x * cos + cat([-x[:, :, :, half:], x[:, :, :, :half]], -1) * sin`."""
    has_fixed_angles = all(isinstance(each, np.ndarray) and each.dtype == x.dtype for each in (cos, sin))
    is_fusable = has_fixed_angles and x.ndim == 4 and sin.shape[-1:] == x.shape[-1:] == (2 * half,)
    if not is_fusable or np.broadcast_shapes(x.shape, cos.shape, sin.shape) != x.shape:
        return x * cos + np.concatenate([-x[:, :, :, half:], x[:, :, :, :half]], -1) * sin
    return record(rotate_halves(stop_gradient(x), cos, sin), (x, lambda dy: rotate_halves_grad(dy, cos, sin)))


@register()
def _softmax(x: Any, dim: int, *, run: Run) -> Any:
    return _normalize_axis(activation.Softmax(), x, dim, run)


@register()
def _log_softmax(x: Any, dim: int, *, run: Run) -> Any:
    return _normalize_axis(activation.LogSoftmax(), x, dim, run)


@register()
def _gather_log_softmax(x: Any, dim: int, axis: int, index: Any, *, run: Run) -> Any:
    """Compute `gather(log_softmax(x, dim), axis, index)`, the core of a cross-entropy, without the other classes."""
    is_by_row = x.ndim == 2 and dim % 2 == axis % 2 == 1 and index.shape == (len(x), 1) and x.dtype == run.dtype
    if not is_by_row or not index.size or index.min() < 0 or index.max() >= x.shape[1]:
        return OPERATORS["gather"](_log_softmax(x, dim, run=run), axis, index)
    z = stop_gradient(x)
    y, shifts = gather_log_softmax(z, index[:, 0])
    return record(y[:, None], (x, lambda dy: gather_log_softmax_grad(z, index[:, 0], shifts, dy[:, 0])))


def _normalize_axis(layer: Layer, x: Any, dim: int, run: Run) -> Any:
    last = np.moveaxis(x, dim, -1)
    rows = last.reshape(math.prod(last.shape[:-1]), last.shape[-1]).astype(run.dtype, copy=False)
    return np.moveaxis(apply_transposed(layer, {}, rows, run.ctx).reshape(last.shape), -1, dim)


@register("to_copy")
def _to(x: Any, dtype: str | None, *, run: Run) -> Any:
    target = run.resolve_dtype(dtype, x.dtype)
    return x if target == x.dtype else x.astype(target)


@register()
def _round_to(x: Any, dtype: str) -> Any:
    """Round to the nearest "float16" or "bfloat16", and keep the type."""
    value = np.asarray(stop_gradient(x))
    rounded = value.astype(np.float16) if dtype == "float16" else round_to_bfloat16(value)
    return record(rounded.astype(value.dtype), (x, pass_through))


@register()
def _detach(x: Any) -> Any:
    return stop_gradient(x)


@register()
def _replace_values(x: Any, values: Any) -> Any:
    """Return `values` with the gradient of x, as a write to `x.data` does."""
    return record(stop_gradient(values), (x, pass_through))


@register()
def _assert_async(x: Any, assert_msg: str | None) -> None:
    if not np.all(x):
        raise InvalidValueError(f"An assertion in the network failed: {assert_msg}. Check the feature values.")
