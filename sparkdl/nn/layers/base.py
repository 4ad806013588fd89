"""Base classes and shape checks that several families of layers share."""

from __future__ import annotations

import math
from abc import abstractmethod
from typing import Any

from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.cost import Cost, estimate_dot_product_cost
from sparkdl.nn.gradients import Grads
from sparkdl.nn.initializers import Zeros
from sparkdl.nn.layer import Ctx, Layer, Params, ParamSpec, add_memory_cost
from sparkdl.nn.layers.window import sequence_to_image_shape


class SameShapeLayer(Layer):
    """Base class for layers that accept samples of any shape, and return samples of that shape."""

    def out_shape(self, in_shape: Shape) -> Shape:
        return in_shape


class ViewLayer(Layer):
    """Base class for layers that return a view of their input, and so cost nothing."""

    def estimate_cost(self, in_shape: Shape) -> Cost:
        return Cost()


class CopyLayer(Layer):
    """Base class for layers that only copy values, and so cost memory traffic but no arithmetic."""

    def estimate_cost(self, in_shape: Shape) -> Cost:
        return add_memory_cost(self, in_shape, Cost())


class Layer1D(Layer):
    """Base class for layers that run a 2D layer on sequences (N, T, C), as images (N, 1, T, C) with one row."""

    @property
    @abstractmethod
    def equivalent_2d_layer(self) -> Layer:
        """The 2D layer that does the work."""

    def out_shape(self, in_shape: Shape) -> Shape:
        return self.equivalent_2d_layer.out_shape(self._to_image_shape(in_shape))[1:]

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Any]:
        self._to_image_shape(x.shape[1:])
        y, cache = self.equivalent_2d_layer.forward(self._to_2d_params(p), x[:, None], ctx)
        return y[:, 0], cache

    def backward(self, p: Params, cache: Any, dy: Array, g: Grads, ctx: Ctx) -> Array:
        dx = self.equivalent_2d_layer.backward(self._to_2d_params(p), cache, dy[:, None], self._to_2d_params(g), ctx)
        return dx[:, 0]

    def estimate_cost(self, in_shape: Shape) -> Cost:
        return self.equivalent_2d_layer.estimate_cost(self._to_image_shape(in_shape))

    def _to_image_shape(self, in_shape: Shape) -> Shape:
        return sequence_to_image_shape(type(self).__name__, in_shape)

    def _to_2d_params(self, params: Any) -> Any:
        """View the parameters, or their gradients, as those of the 2D layer."""
        return params


def to_2d_layer(layer: Layer1D) -> Layer:
    """Return the layer that computes the same on images of height 1."""
    return layer.equivalent_2d_layer


def require_channel_axis(layer: Layer, in_shape: Shape) -> Shape:
    """Return `in_shape`, or raise ValueError if samples are scalars."""
    if not in_shape:
        raise InvalidValueError(
            f"{type(layer).__name__} expects samples of shape (..., C); got (). Add a channel axis with Reshape((1,))."
        )
    return in_shape


def declare_linear_params(weights: ParamSpec, bias_shape: Shape, has_bias: bool) -> dict[str, ParamSpec]:
    """Return the parameters of a dense or convolutional layer: `W`, and optionally `b`, which starts at zero."""
    return {"W": weights, "b": ParamSpec(bias_shape, Zeros())} if has_bias else {"W": weights}


def estimate_linear_cost(layer: Layer, in_shape: Shape, terms: int, has_bias: bool) -> Cost:
    """Return the cost per sample of a layer whose every output is a dot product of `terms` inputs and weights."""
    outputs = math.prod(layer.out_shape(in_shape))
    return add_memory_cost(layer, in_shape, estimate_dot_product_cost(outputs, terms, has_bias))
