"""Numba kernels that compute activation functions and their gradients in a single pass."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import Real1, Real2, inline, kernel, supports_dtypes
from sparkdl.compiled.kernels import Pointer, Real, float32_kernel, subroutine
from sparkdl.compiled.simd import (
    count_lanes,
    fill_vector,
    get_pointer,
    load_vector,
    multiply_add,
    prefer_widest_vectors,
    select_if_greater,
    store_vector,
)
from sparkdl.ops.activation import FUSED_ACTIVATIONS
from sparkdl.ops.fast import elementary
from sparkdl.ops.fast.elementary import ONE, ZERO
from sparkdl.ops.scratch import allocate_aligned, reuse_or_allocate

RELU, RELU6, HARD_SWISH, SILU, SIGMOID = range(1, len(FUSED_ACTIVATIONS))


def can_fuse(x: Array, activation: str | None) -> bool:
    """Return whether the kernels support an activation for the dtype of x. SiLU and sigmoid need float32."""
    return x.dtype == np.float32 or FUSED_ACTIVATIONS.index(activation) < SILU


def activate_in_place(x: Array, activation: str | None) -> Any:
    """Apply one of the `FUSED_ACTIVATIONS` to x in place, and return x."""
    if not supports_dtypes(x) or not x.flags.carray or not can_fuse(x, activation):
        return NotImplemented
    if activation is not None:
        _activate(x.reshape(-1), FUSED_ACTIVATIONS.index(activation), x.reshape(-1))
    return x


def relu(x: Array, out: Array | None = None) -> Any:
    """Compute y = max(x, 0), propagating NaN. `out` may be x itself."""
    y = allocate_aligned(x.shape, x.dtype) if out is None else out
    if not supports_dtypes(x, y) or not y.flags.c_contiguous or y.shape != x.shape:
        return NotImplemented
    _compute_relu(x.ravel(), y.reshape(-1))
    return y


def relu_grad(y: Array, dy: Array, *, overwrite: bool = False) -> Any:
    """Compute the ReLU gradient from the output y: dx = dy where y > 0, else 0. The derivative at x = 0 is 0."""
    if not supports_dtypes(y, dy) or y.shape != dy.shape:
        return NotImplemented
    dx = reuse_or_allocate(dy, overwrite)
    _compute_relu_grad(y.ravel(), dy.ravel(), dx.reshape(-1))
    return dx


def hard_swish(x: Array) -> Any:
    """Compute y = x min(max(x / 6 + 1 / 2, 0), 1)."""
    if x.dtype != np.float32:
        return NotImplemented
    return _run_elementwise(_activate, x, HARD_SWISH)


def hard_swish_grad(x: Array, dy: Array) -> Any:
    """Compute the input gradient of hard swish."""
    if not x.dtype == dy.dtype == np.float32:
        return NotImplemented
    return _run_elementwise(_backpropagate, x, dy, HARD_SWISH)


def tanh_grad(y: Array, dy: Array) -> Any:
    """Compute the input gradient of tanh from its output y: dx = dy (1 - y^2)."""
    if not supports_dtypes(y, dy):
        return NotImplemented
    return _run_elementwise(_compute_tanh_grad, y, dy)


def sigmoid(x: Array) -> Any:
    """Compute the sigmoid y = 1 / (1 + e^-x)."""
    if x.dtype != np.float32:
        return NotImplemented
    return _run_elementwise(_compute_sigmoid, x)


def sigmoid_grad(y: Array, dy: Array) -> Any:
    """Compute the input gradient of the sigmoid from its output y: dx = dy y (1 - y)."""
    if not supports_dtypes(y, dy):
        return NotImplemented
    return _run_elementwise(_compute_sigmoid_grad, y, dy)


def softplus(x: Array) -> Any:
    """Compute the softplus y = log(1 + e^x), in the stable form max(x, 0) + log(1 + e^-|x|)."""
    if x.dtype != np.float32:
        return NotImplemented
    return _run_elementwise(_compute_softplus, x)


def leaky_relu(x: Array, slope: float) -> Any:
    """Compute the leaky ReLU: y = x where x > 0, else slope * x."""
    return leaky_relu_grad(x, x, slope)


def leaky_relu_grad(y: Array, dy: Array, slope: float) -> Any:
    """Compute the leaky ReLU gradient from its output y: dx = dy where y > 0, else slope * dy. Needs slope >= 0."""
    if not supports_dtypes(y, dy):
        return NotImplemented
    return _run_elementwise(_apply_leaky_relu_slope, y, dy, y.dtype.type(slope))


def elu(x: Array, alpha: float) -> Any:
    """Compute the ELU activation: y = x where x > 0, else alpha (e^x - 1)."""
    if x.dtype != np.float32:
        return NotImplemented
    return _run_elementwise(_compute_elu, x, x.dtype.type(alpha))


def elu_grad(y: Array, dy: Array, alpha: float) -> Any:
    """Compute the input gradient of ELU from its output y: dx = dy where y > 0, else dy (y + alpha)."""
    if not supports_dtypes(y, dy):
        return NotImplemented
    return _run_elementwise(_compute_elu_grad, y, dy, y.dtype.type(alpha))


def silu(x: Array) -> Any:
    """Return the SiLU activation y = x s and the sigmoid s = 1 / (1 + e^-x), which the gradient reuses."""
    if x.dtype != np.float32:
        return NotImplemented
    y, s = allocate_aligned(x.shape, x.dtype), allocate_aligned(x.shape, x.dtype)
    _compute_silu(x.reshape(-1), y.reshape(-1), s.reshape(-1))
    return y, s


def silu_grad(x: Array, s: Array, dy: Array) -> Any:
    """Compute the input gradient of SiLU, dx = dy s (1 + x (1 - s)), where s = sigmoid(x)."""
    if any(a.dtype != np.float32 for a in (x, s, dy)):
        return NotImplemented
    return _run_elementwise(_compute_silu_grad, x, s, dy)


def gate_by_silu(x: Array, values: Array) -> Any:
    """Compute y = silu(x) values."""
    if not x.dtype == values.dtype == np.float32:
        return NotImplemented
    return _run_elementwise(_compute_silu_gate, x, values)


def gate_by_silu_grad(x: Array, values: Array, dy: Array) -> Any:
    """Compute the gradients of `gate_by_silu` for x and the values."""
    if not x.dtype == values.dtype == dy.dtype == np.float32 or not x.shape == values.shape == dy.shape:
        return NotImplemented
    dx = allocate_aligned(x.shape, x.dtype)
    dvalues = allocate_aligned(x.shape, x.dtype)
    _compute_silu_gate_grad(x.ravel(), values.ravel(), dy.ravel(), dx.reshape(-1), dvalues.reshape(-1))
    return dx, dvalues


def gate_halves(x: Array) -> Any:
    """Gate the right half of each row by its left half, without copying the halves."""
    if x.dtype != np.float32:
        return NotImplemented
    y = allocate_aligned((len(x), x.shape[1] // 2), x.dtype)
    _gate_rows(np.ascontiguousarray(x), y)
    return y


def gate_halves_grad(x: Array, dy: Array) -> Any:
    """Compute the input gradient of `gate_halves`."""
    if not x.dtype == dy.dtype == np.float32:
        return NotImplemented
    dx = allocate_aligned(x.shape, x.dtype)
    _gate_rows_grad(np.ascontiguousarray(x), np.ascontiguousarray(dy), dx)
    return dx


def _run_elementwise(compute: Callable[..., None], x: Array, *others: Any) -> Any:
    """Return the output of an elementwise kernel for x and `others`, or NotImplemented if their shapes differ."""
    if any(isinstance(each, np.ndarray) and each.shape != x.shape for each in others):
        return NotImplemented
    y = allocate_aligned(x.shape, x.dtype)
    operands = [each.ravel() if isinstance(each, np.ndarray) else each for each in others]
    compute(x.ravel(), *operands, y.reshape(-1))
    return y


@inline
def _clip_vector(v: Any, high: float) -> Any:
    """Limit a SIMD vector to the range from 0 to `high`, propagating NaN."""
    zero = fill_vector(v, 0)
    v = select_if_greater(zero, v, zero, v)
    return select_if_greater(v, fill_vector(v, high), fill_vector(v, high), v)


@inline
def activate_vector(v: Any, activation: int) -> Any:
    """Apply the function `FUSED_ACTIVATIONS[activation]` to a SIMD vector."""
    if activation >= SILU:
        gate = elementary.sigmoid_of_vector(v)
        return v * gate if activation == SILU else gate
    if activation == HARD_SWISH:
        return v * _clip_vector(multiply_add(v, fill_vector(v, 1 / 6), fill_vector(v, 0.5)), 1.0)
    if activation == RELU:
        return select_if_greater(fill_vector(v, 0), v, fill_vector(v, 0), v)
    return _clip_vector(v, 6.0) if activation else v


@inline
def backpropagate_vector(v: Any, dy: Any, activation: int) -> Any:
    """Compute the input gradient of `activate_vector` at v. The activation must not be None."""
    zero = fill_vector(v, 0)
    one = fill_vector(v, 1)
    if activation >= SILU:
        gate = elementary.sigmoid_of_vector(v)
        return dy * gate * (multiply_add(v, one - gate, one) if activation == SILU else one - gate)
    if activation == HARD_SWISH:
        slope = multiply_add(v, fill_vector(v, 1 / 3), fill_vector(v, 0.5))
        slope = select_if_greater(v, fill_vector(v, -3), slope, zero)
        return dy * select_if_greater(fill_vector(v, 3), v, slope, one)
    dx = select_if_greater(v, zero, dy, zero)
    return select_if_greater(fill_vector(v, 6), v, dx, zero) if activation == RELU6 else dx


@subroutine
def activate_span(x: Pointer, count: int, activation: int, y: Pointer) -> None:
    """Apply `activate_vector` to `count` values. y may be x."""
    whole = count - count % count_lanes(x) if activation == SILU else 0
    for i in range(0, whole, count_lanes(x)):
        store_vector(y + i, activate_vector(load_vector(x + i), SILU))
    for i in range(whole, count, count_lanes(x)):
        store_vector(y + i, activate_vector(load_vector(x + i, count - i), activation), count - i)


@kernel
def _activate(x: Real1, activation: int, y: Real1) -> None:
    activate_span(get_pointer(x), x.size, activation, get_pointer(y))


@float32_kernel
def _backpropagate(x: Real1, dy: Real1, activation: int, dx: Real1) -> None:
    for i in range(0, x.size, count_lanes(x)):
        v, grad = load_vector(get_pointer(x) + i, x.size - i), load_vector(get_pointer(dy) + i, x.size - i)
        store_vector(get_pointer(dx) + i, backpropagate_vector(v, grad, activation), x.size - i)


@kernel
def _compute_relu(x: Real1, y: Real1) -> None:
    zero = fill_vector(x, 0)
    for i in range(0, x.size, count_lanes(x)):  # LLVM would fall back to a scalar loop when y is x
        v = load_vector(get_pointer(x) + i, x.size - i)
        store_vector(get_pointer(y) + i, select_if_greater(zero, v, zero, v), x.size - i)  # propagates NaN


@kernel
def _compute_relu_grad(y: Real1, dy: Real1, dx: Real1) -> None:
    zero = fill_vector(y, 0)
    for i in range(0, y.size, count_lanes(y)):
        output, grad = load_vector(get_pointer(y) + i, y.size - i), load_vector(get_pointer(dy) + i, y.size - i)
        store_vector(get_pointer(dx) + i, select_if_greater(output, zero, grad, zero), y.size - i)


@float32_kernel
def _compute_sigmoid(x: Real1, y: Real1) -> None:
    prefer_widest_vectors(x)
    for i in range(x.size):
        y[i] = elementary.sigmoid(x[i])


@kernel
def _compute_tanh_grad(y: Real1, dy: Real1, dx: Real1) -> None:
    one = y.dtype.type(1)
    for i in range(y.size):
        dx[i] = dy[i] * (one - y[i] * y[i])


@kernel
def _compute_sigmoid_grad(y: Real1, dy: Real1, dx: Real1) -> None:
    one = y.dtype.type(1)
    for i in range(y.size):
        dx[i] = dy[i] * y[i] * (one - y[i])


@float32_kernel
def _compute_softplus(x: Real1, y: Real1) -> None:
    prefer_widest_vectors(x)
    for i in range(x.size):
        v = x[i]
        y[i] = (ZERO if v < ZERO else v) + elementary.log1p(elementary.exp(-abs(v)))


@kernel
def _apply_leaky_relu_slope(gate: Real1, x: Real1, slope: Real, y: Real1) -> None:
    zero = x.dtype.type(0)
    for i in range(x.size):
        v = x[i]
        y[i] = v if gate[i] > zero else slope * v


@float32_kernel
def _compute_elu(x: Real1, alpha: Real, y: Real1) -> None:
    prefer_widest_vectors(x)
    for i in range(x.size):
        v = x[i]
        y[i] = v if v > ZERO else alpha * elementary.expm1(v)


@kernel
def _compute_elu_grad(y: Real1, dy: Real1, alpha: Real, dx: Real1) -> None:
    zero = y.dtype.type(0)
    for i in range(y.size):
        d, v = dy[i], y[i]
        dx[i] = d if v > zero else d * (v + alpha)


@float32_kernel
def _compute_silu(x: Real1, y: Real1, sigmoid_x: Real1) -> None:
    prefer_widest_vectors(x)
    for i in range(x.size):
        gate = elementary.sigmoid(x[i])
        sigmoid_x[i] = gate
        y[i] = x[i] * gate


@float32_kernel
def _compute_silu_grad(x: Real1, sigmoid_x: Real1, dy: Real1, dx: Real1) -> None:
    prefer_widest_vectors(x)
    for i in range(x.size):
        dx[i] = dy[i] * sigmoid_x[i] * (ONE + x[i] * (ONE - sigmoid_x[i]))


@float32_kernel
def _compute_silu_gate(x: Real1, values: Real1, y: Real1) -> None:
    prefer_widest_vectors(x)
    for i in range(x.size):
        y[i] = x[i] * elementary.sigmoid(x[i]) * values[i]


@float32_kernel
def _compute_silu_gate_grad(x: Real1, values: Real1, dy: Real1, dx: Real1, dvalues: Real1) -> None:
    prefer_widest_vectors(x)
    for i in range(x.size):
        v = x[i]
        s = elementary.sigmoid(v)
        d = dy[i] * s
        dx[i] = d * values[i] * (ONE + v * (ONE - s))
        dvalues[i] = d * v


@float32_kernel
def _gate_rows(x: Real2, y: Real2) -> None:
    prefer_widest_vectors(x)
    half = y.shape[1]
    for row in range(len(x)):
        gates = x[row, :half]
        values = x[row, half:]
        for i in range(half):
            y[row, i] = gates[i] * elementary.sigmoid(gates[i]) * values[i]


@float32_kernel
def _gate_rows_grad(x: Real2, dy: Real2, dx: Real2) -> None:
    prefer_widest_vectors(x)
    half = dy.shape[1]
    for row in range(len(x)):
        gates = x[row, :half]
        values = x[row, half:]
        dvalues = dx[row, half:]
        for i in range(half):  # LLVM vectorizes no loop that writes to both halves
            dvalues[i] = elementary.sigmoid(gates[i])
        for i in range(half):
            dx[row, i] = dy[row, i] * dvalues[i] * values[i] * (ONE + gates[i] * (ONE - dvalues[i]))
        for i in range(half):
            dvalues[i] *= dy[row, i] * gates[i]
