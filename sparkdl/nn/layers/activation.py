"""Activation functions without parameters. The output has the shape of the input."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

from sparkdl._base.fields import check_not_negative
from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.cost import Cost, compute_reduction_depth
from sparkdl.nn.gradients import Grads
from sparkdl.nn.layer import Ctx, Layer, Params, add_memory_cost
from sparkdl.nn.layers.base import SameShapeLayer
from sparkdl.ops import activation as act
from sparkdl.ops import softmax as soft
from sparkdl.ops.gelu import gelu, gelu_tanh, gelu_tanh_grad, gelu_with_derivative


@dataclass(frozen=True)
class ReLU(SameShapeLayer):
    """Rectified linear unit, applied element-wise: `y = max(x, 0)`. The gradient at 0 is 0.

    Example:
        >>> from sparkdl import nn
        >>> nn.Sequential([nn.Dense(16), nn.ReLU()]).out_shape((4,))
        (16,)
    """

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Array]:
        y = act.relu(x)
        return y, y

    def backward(self, p: Params, cache: Array, dy: Array, g: Grads, ctx: Ctx) -> Array:
        return act.relu_grad(cache, dy)


@dataclass(frozen=True)
class Tanh(SameShapeLayer):
    """Hyperbolic tangent, applied element-wise: `y = tanh(x)`."""

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Array]:
        y = act.tanh(x)
        return y, y

    def backward(self, p: Params, cache: Array, dy: Array, g: Grads, ctx: Ctx) -> Array:
        return act.tanh_grad(cache, dy)


@dataclass(frozen=True)
class Sigmoid(SameShapeLayer):
    """Logistic sigmoid, applied element-wise: `y = 1 / (1 + exp(-x))`.

    Do not end a classifier with this layer, because `BinaryCrossEntropy` expects logits.
    """

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Array]:
        y = act.sigmoid(x)
        return y, y

    def backward(self, p: Params, cache: Array, dy: Array, g: Grads, ctx: Ctx) -> Array:
        return act.sigmoid_grad(cache, dy)


@dataclass(frozen=True)
class Softmax(Layer):
    """Softmax over the last axis: `y_k = exp(x_k) / sum_j exp(x_j)`.

    Do not end a classifier with this layer. `SoftmaxCrossEntropy` expects logits and converts them to probabilities for
    prediction.
    """

    def out_shape(self, in_shape: Shape) -> Shape:
        return _require_non_scalar_shape(self, in_shape)

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Array]:
        y = soft.softmax(x)
        return y, y

    def backward(self, p: Params, cache: Array, dy: Array, g: Grads, ctx: Ctx) -> Array:
        return soft.softmax_grad(cache, dy)

    def estimate_cost(self, in_shape: Shape) -> Cost:
        """Estimate the forward cost per sample: a maximum, subtraction, exponential, sum and division.

        Args:
            in_shape: Shape of one input sample, without the batch axis.

        Returns:
            The estimated operation counts and memory traffic of one sample's forward pass.
        """
        k = self.out_shape(in_shape)[-1]
        operations = Cost(work=math.prod(in_shape[:-1]) * (5 * k - 2), depth=2 * compute_reduction_depth(k) + 3)
        return add_memory_cost(self, in_shape, operations)


@dataclass(frozen=True)
class LogSoftmax(Layer):
    """Numerically stable log of the softmax over the last axis: `y_k = x_k - log(sum_j exp(x_j))`."""

    def out_shape(self, in_shape: Shape) -> Shape:
        return _require_non_scalar_shape(self, in_shape)

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Array]:
        y = soft.log_softmax(x)
        return y, y

    def backward(self, p: Params, cache: Array, dy: Array, g: Grads, ctx: Ctx) -> Array:
        return soft.log_softmax_grad(cache, dy)

    def estimate_cost(self, in_shape: Shape) -> Cost:
        """Estimate the forward cost per sample: a maximum, exponential, sum, logarithm and two subtractions.

        Args:
            in_shape: Shape of one input sample, without the batch axis.

        Returns:
            The estimated operation counts and memory traffic of one sample's forward pass.
        """
        k = self.out_shape(in_shape)[-1]
        operations = Cost(work=math.prod(in_shape[:-1]) * (5 * k - 1), depth=2 * compute_reduction_depth(k) + 4)
        return add_memory_cost(self, in_shape, operations)


def _require_non_scalar_shape(layer: Layer, in_shape: Shape) -> Shape:
    """Return `in_shape`, or raise ValueError if samples are scalars."""
    if not in_shape:
        raise InvalidValueError(
            f"{layer} normalizes over the last axis of (N, ..., K); got samples of shape (). Add a feature axis."
        )
    return in_shape


@dataclass(frozen=True)
class LeakyReLU(SameShapeLayer):
    """Leaky ReLU, applied element-wise: `y = x if x > 0 else slope * x` (Maas et al. 2013).

    Args:
        slope: Non-negative slope for negative inputs. It is also the gradient at 0.
    """

    slope: float = 0.01

    def __post_init__(self) -> None:
        check_not_negative("LeakyReLU", "slope", self.slope, "the slope")

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Array]:
        y = act.leaky_relu(x, self.slope)
        return y, y

    def backward(self, p: Params, cache: Array, dy: Array, g: Grads, ctx: Ctx) -> Array:
        return act.leaky_relu_grad(cache, dy, self.slope)


@dataclass(frozen=True)
class ELU(SameShapeLayer):
    """Exponential linear unit: `y = x if x > 0 else alpha * (exp(x) - 1)` (Clevert et al. 2016).

    Args:
        alpha: Non-negative scale of the negative part, which saturates at `-alpha`.
    """

    alpha: float = 1.0

    def __post_init__(self) -> None:
        check_not_negative("ELU", "alpha", self.alpha)

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Array]:
        y = act.elu(x, self.alpha)
        return y, y

    def backward(self, p: Params, cache: Array, dy: Array, g: Grads, ctx: Ctx) -> Array:
        return act.elu_grad(cache, dy, self.alpha)


@dataclass(frozen=True)
class GELU(SameShapeLayer):
    """Gaussian error linear unit: `y = x * Phi(x)`, with the standard normal CDF Phi (Hendrycks and Gimpel 2016).

    Args:
        tanh: Whether to approximate Phi by `(1 + tanh(sqrt(2 / pi) * (x + 0.044715 * x^3))) / 2`, which is cheaper and
            accurate to 5e-4.
    """

    tanh: bool = False

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Any]:
        if self.tanh:
            y, tanh = gelu_tanh(x)
            return y, (x, tanh)
        return gelu_with_derivative(x) if ctx.keep else (gelu(x)[0], None)

    def backward(self, p: Params, cache: Any, dy: Array, g: Grads, ctx: Ctx) -> Array:
        if self.tanh:
            x, tanh = cache
            return gelu_tanh_grad(x, tanh, dy)
        dx: Array = dy * cache
        return dx


@dataclass(frozen=True)
class SiLU(SameShapeLayer):
    """Sigmoid linear unit, or swish, applied element-wise: `y = x * sigmoid(x)` (Elfwing et al. 2018)."""

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, tuple[Array, Array]]:
        y, s = act.silu(x)
        return y, (x, s)

    def backward(self, p: Params, cache: tuple[Array, Array], dy: Array, g: Grads, ctx: Ctx) -> Array:
        return act.silu_grad(*cache, dy)


@dataclass(frozen=True)
class Softplus(SameShapeLayer):
    """Smooth approximation of ReLU: `y = log(1 + exp(x))`, computed element-wise without overflow."""

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Array]:
        y = act.softplus(x)
        return y, y

    def backward(self, p: Params, cache: Array, dy: Array, g: Grads, ctx: Ctx) -> Array:
        return act.softplus_grad(cache, dy)


@dataclass(frozen=True)
class LogSigmoid(SameShapeLayer):
    """Logarithm of the sigmoid: `y = -log(1 + exp(-x))`, computed element-wise without overflow."""

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Array]:
        y = act.log_sigmoid(x)
        return y, y

    def backward(self, p: Params, cache: Array, dy: Array, g: Grads, ctx: Ctx) -> Array:
        return act.log_sigmoid_grad(cache, dy)


@dataclass(frozen=True)
class Log(SameShapeLayer):
    """Natural logarithm, applied element-wise. Inputs that are not positive give -inf or NaN."""

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Array]:
        return act.log(x), x

    def backward(self, p: Params, cache: Array, dy: Array, g: Grads, ctx: Ctx) -> Array:
        return act.log_grad(cache, dy)


@dataclass(frozen=True)
class Arctan(SameShapeLayer):
    """Inverse tangent, applied element-wise: `y = arctan(x)`."""

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Array]:
        return act.arctan(x), x

    def backward(self, p: Params, cache: Array, dy: Array, g: Grads, ctx: Ctx) -> Array:
        return act.arctan_grad(cache, dy)


@dataclass(frozen=True)
class Arctanh(SameShapeLayer):
    """Inverse hyperbolic tangent, applied element-wise. Inputs outside (-1, 1) give infinity or NaN."""

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Array]:
        return act.arctanh(x), x

    def backward(self, p: Params, cache: Array, dy: Array, g: Grads, ctx: Ctx) -> Array:
        return act.arctanh_grad(cache, dy)
