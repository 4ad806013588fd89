"""The fully connected layer."""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from sparkdl._base.fields import check_positive
from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.cost import Cost
from sparkdl.nn.gradients import Grads, add_gradient, add_product_to_gradient, get_accumulator, needs_gradient
from sparkdl.nn.initializers import GlorotUniform
from sparkdl.nn.layer import Ctx, Initializer, Layer, Params, ParamSpec
from sparkdl.nn.layers.base import declare_linear_params, estimate_linear_cost
from sparkdl.ops.int8 import apply_linear
from sparkdl.ops.norm import channel_sum


@dataclass(frozen=True)
class Dense(Layer):
    """Fully connected layer: `y = x W + b`. The number of inputs is inferred.

    Shapes: input (N, D) or (N, T, D); output (N, units) or (N, T, units); parameters W (D, units), b (units,).

    Args:
        units: Number of output features.
        bias: Whether to add a learned bias.
        init: Initializer for the weights.

    Example:
        >>> Dense(10).declare_params((784,))["W"].shape
        (784, 10)
    """

    units: int
    bias: bool = True
    init: Initializer = GlorotUniform()

    def __post_init__(self) -> None:
        check_positive("Dense", "units", self.units)
        if not isinstance(self.bias, bool | np.bool_):
            raise InvalidValueError(
                f"Dense({self.units}, bias={self.bias!r}): bias must be True or False. The number of inputs is "
                "inferred, so pass only the number of outputs, as in Dense(10)."
            )

    def out_shape(self, in_shape: Shape) -> Shape:
        if len(in_shape) not in (1, 2):
            raise InvalidValueError(
                f"Dense(units={self.units}) expects samples of shape (D,), or sequences (T, D); got "
                f"{tuple(in_shape)}. Add a Flatten layer before this layer."
            )
        return (*in_shape[:-1], self.units)

    def declare_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        weights = ParamSpec((in_shape[-1], self.out_shape(in_shape)[-1]), self.init)
        return declare_linear_params(weights, (self.units,), self.bias)

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Array]:
        W = p["W"]
        if x.ndim not in (2, 3) or x.shape[-1] != len(W):
            raise InvalidValueError(
                f"Dense(units={self.units}) expects x of shape (N, {len(W)}) or (N, T, {len(W)}); got {x.shape}. "
                f"Add a Flatten layer before this layer."
            )
        y = apply_linear(flatten_leading_axes(x), W, p["b"] if self.bias else None)
        return y.reshape(*x.shape[:-1], self.units), x

    def backward(self, p: Params, cache: Array, dy: Array, g: Grads, ctx: Ctx) -> Array:
        x = flatten_leading_axes(cache)
        dy = flatten_leading_axes(dy)
        dW = get_accumulator(g, "W")
        outer = ctx.exchange.outer
        if outer is None or not (needs_gradient(g, "W") and outer(dW, x, dy)):
            add_product_to_gradient(dW, x.T, dy)
        if self.bias:
            add_gradient(get_accumulator(g, "b"), channel_sum(dy))
        if not ctx.dx:
            return dy
        return apply_linear(dy, p["W"].T).reshape(cache.shape)

    def estimate_cost(self, in_shape: Shape) -> Cost:
        self.out_shape(in_shape)
        return estimate_linear_cost(self, in_shape, in_shape[-1], self.bias)


def flatten_leading_axes(x: Array) -> Array:
    """Reshape an array to a matrix by merging all axes except the last."""
    return x if x.ndim == 2 else x.reshape(math.prod(x.shape[:-1]), x.shape[-1])
