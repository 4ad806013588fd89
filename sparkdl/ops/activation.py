"""Elementwise activation functions and their gradients. x, y, dy and dx share one shape and dtype.

Where possible, a gradient is computed from the forward output y, so that the layer need not keep its input.
"""

from __future__ import annotations

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import dispatch_to
from sparkdl.ops.elementwise import hard_swish, hard_swish_grad

# The activations that kernels can apply to their results. A kernel receives the position in this tuple.
FUSED_ACTIVATIONS = (None, "relu", "relu6", "hard_swish", "silu", "sigmoid")


@dispatch_to("sparkdl.ops.fast.activation")
def activate_in_place(x: Array, activation: str | None) -> Array:
    """Apply one of the `FUSED_ACTIVATIONS` to x in place, and return x."""
    if activation in ("relu", "relu6"):
        np.clip(x, 0, 6 if activation == "relu6" else None, out=x)
    elif activation == "silu":
        x *= sigmoid(x)
    elif activation is not None:
        x[...] = {"hard_swish": hard_swish, "sigmoid": sigmoid}[activation](x)
    return x


def backpropagate_activation(x: Array, dy: Array, activation: str) -> Array:
    """Compute the input gradient of one of the `FUSED_ACTIVATIONS` from its input x."""
    if activation in ("relu", "relu6"):
        return dy * ((x > 0) & (x < 6) if activation == "relu6" else x > 0)
    if activation == "hard_swish":
        return hard_swish_grad(x, dy)
    return silu_grad(x, sigmoid(x), dy) if activation == "silu" else sigmoid_grad(sigmoid(x), dy)


@dispatch_to("sparkdl.ops.fast.activation")
def relu(x: Array, out: Array | None = None) -> Array:
    """Compute y = max(x, 0), propagating NaN. `out` may be x itself."""
    return np.maximum(x, 0, out=out)


@dispatch_to("sparkdl.ops.fast.activation")
def relu_grad(y: Array, dy: Array, *, overwrite: bool = False) -> Array:
    """Compute the ReLU gradient from the output y: dx = dy where y > 0, else 0. The derivative at x = 0 is 0.

    With `overwrite`, the result may reuse the memory of dy.
    """
    return dy * (y > 0)


def tanh(x: Array) -> Array:
    """Compute y = tanh x."""
    return np.tanh(x)


@dispatch_to("sparkdl.ops.fast.activation")
def tanh_grad(y: Array, dy: Array) -> Array:
    """Compute the input gradient of tanh from its output y: dx = dy (1 - y^2)."""
    dx: Array = dy * (1 - y * y)
    return dx


@dispatch_to("sparkdl.ops.fast.activation")
def sigmoid(x: Array) -> Array:
    """Compute y = 1 / (1 + e^-x) without overflow, and with full relative precision for small y."""
    e = np.exp(-np.abs(x))
    y: Array = np.where(x < 0, e, 1) / (1 + e)
    return y


@dispatch_to("sparkdl.ops.fast.activation")
def sigmoid_grad(y: Array, dy: Array) -> Array:
    """Compute the input gradient of the sigmoid from its output y: dx = dy y (1 - y)."""
    dx: Array = dy * y * (1 - y)
    return dx


@dispatch_to("sparkdl.ops.fast.activation")
def softplus(x: Array) -> Array:
    """Compute the softplus y = log(1 + e^x), in the stable form max(x, 0) + log(1 + e^-|x|)."""
    return np.maximum(x, 0) + np.log1p(np.exp(-np.abs(x)))


def softplus_grad(y: Array, dy: Array) -> Array:
    """Compute the softplus gradient from the forward output y: dx = dy (1 - e^-y), which equals dy sigmoid(x)."""
    dx: Array = dy * -np.expm1(-y)
    return dx


@dispatch_to("sparkdl.ops.fast.activation")
def leaky_relu(x: Array, slope: float) -> Array:
    """Compute the leaky ReLU: y = x where x > 0, else slope * x."""
    y: Array = np.where(x > 0, x, slope * x)
    return y


@dispatch_to("sparkdl.ops.fast.activation")
def leaky_relu_grad(y: Array, dy: Array, slope: float) -> Array:
    """Compute the leaky ReLU gradient from its output y: dx = dy where y > 0, else slope * dy. Needs slope >= 0."""
    dx: Array = np.where(y > 0, dy, slope * dy)
    return dx


@dispatch_to("sparkdl.ops.fast.activation")
def elu(x: Array, alpha: float) -> Array:
    """Compute the ELU activation: y = x where x > 0, else alpha (e^x - 1)."""
    y: Array = np.where(x > 0, x, alpha * np.expm1(np.minimum(x, 0)))
    return y


@dispatch_to("sparkdl.ops.fast.activation")
def elu_grad(y: Array, dy: Array, alpha: float) -> Array:
    """Compute the input gradient of ELU from its output y: dx = dy where y > 0, else dy (y + alpha)."""
    dx: Array = np.where(y > 0, dy, dy * (y + alpha))
    return dx


@dispatch_to("sparkdl.ops.fast.activation")
def silu(x: Array) -> tuple[Array, Array]:
    """Return the SiLU activation y = x s and the sigmoid s = 1 / (1 + e^-x), which the gradient reuses."""
    s = sigmoid(x)
    return x * s, s


@dispatch_to("sparkdl.ops.fast.activation")
def silu_grad(x: Array, s: Array, dy: Array) -> Array:
    """Compute the input gradient of SiLU, dx = dy s (1 + x (1 - s)), where s = sigmoid(x)."""
    dx: Array = dy * (s * (1 + x * (1 - s)))
    return dx


@dispatch_to("sparkdl.ops.fast.activation")
def gate_by_silu(x: Array, values: Array) -> Array:
    """Compute y = silu(x) values, the gate of SwiGLU (Shazeer 2020)."""
    y: Array = silu(x)[0] * values
    return y


@dispatch_to("sparkdl.ops.fast.activation")
def gate_by_silu_grad(x: Array, values: Array, dy: Array) -> tuple[Array, Array]:
    """Compute the gradients of `gate_by_silu` for x and the values. The sigmoid is computed again, to save memory."""
    gate, s = silu(x)
    return silu_grad(x, s, dy * values), dy * gate


@dispatch_to("sparkdl.ops.fast.activation")
def gate_halves(x: Array) -> Array:
    """Apply `gate_by_silu` to the left and the right half of x (N, 2 H)."""
    y: Array = gate_by_silu(*np.hsplit(x, 2))
    return y


@dispatch_to("sparkdl.ops.fast.activation")
def gate_halves_grad(x: Array, dy: Array) -> Array:
    """Compute the input gradient (N, 2 H) of `gate_halves`."""
    gates, values = np.hsplit(x, 2)
    return np.hstack(gate_by_silu_grad(gates, values, dy))


def log_sigmoid(x: Array) -> Array:
    """Compute y = log(1 / (1 + e^-x)) = -log(1 + e^-x)."""
    return -softplus(-x)


def log_sigmoid_grad(y: Array, dy: Array) -> Array:
    """Compute the input gradient of log-sigmoid from its output y: dx = dy (1 - e^y)."""
    dx: Array = dy * -np.expm1(y)
    return dx


def log(x: Array) -> Array:
    """Compute y = log x; -inf at 0, NaN below."""
    return np.log(x)


def log_grad(x: Array, dy: Array) -> Array:
    """Compute the input gradient of the logarithm, dx = dy / x."""
    dx: Array = dy / x
    return dx


def arctan(x: Array) -> Array:
    """Compute y = arctan x."""
    return np.arctan(x)


def arctan_grad(x: Array, dy: Array) -> Array:
    """Compute the input gradient of arctan, dx = dy / (1 + x^2)."""
    dx: Array = dy / (1 + x * x)
    return dx


def arctanh(x: Array) -> Array:
    """Compute y = arctanh x = log((1 + x) / (1 - x)) / 2; infinite at -1 and 1, NaN beyond."""
    return np.arctanh(x)


def arctanh_grad(x: Array, dy: Array) -> Array:
    """Compute the gradient dx = dy / ((1 - x)(1 + x)), a form that stays precise near -1 and 1."""
    dx: Array = dy / ((1 - x) * (1 + x))
    return dx
