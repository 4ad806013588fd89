"""Fuse adjacent layers to save passes over memory, without changing their results."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.nn.gradients import Grads
from sparkdl.nn.layer import Ctx, Layer, Params
from sparkdl.nn.layers.activation import GELU, ReLU, SiLU
from sparkdl.nn.layers.base import SameShapeLayer
from sparkdl.nn.layers.batch_ensemble import MemberDense
from sparkdl.nn.layers.conv import Conv2D
from sparkdl.nn.layers.conv3d import Conv3D
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.dropout import Dropout, draw_dropout_mask
from sparkdl.nn.layers.elementwise import Clip, HardSwish
from sparkdl.nn.layers.normalization import BatchNorm
from sparkdl.nn.layers.pooling import MaxPool2D
from sparkdl.nn.layers.shape import Flatten, Reshape
from sparkdl.ops.activation import relu, relu_grad
from sparkdl.ops.dropout import relu_dropout_grad, relu_dropout_in_place
from sparkdl.ops.gelu import gelu_in_place
from sparkdl.ops.scratch import allocate_aligned, reuse_or_allocate

# Their y and dx are new arrays that only the adjacent layer sees.
NEW_OUTPUT_LAYERS = (Conv2D, Conv3D, Dense, MaxPool2D, MemberDense)
VIEWS = (Flatten, Reshape)  # y is x in another shape
MAX_POOL_2X2 = MaxPool2D()
NORM_ACTIVATIONS = {
    "hard_swish": HardSwish(),
    "relu6": Clip(0, 6),
    "silu": SiLU(),
}  # fused with a BatchNorm before them


@dataclass(frozen=True)
class _ActivatedBatchNorm(Layer):
    """BatchNorm fused with ReLU, or with another activation if one is named."""

    norm: BatchNorm
    activation: str | None
    overwrite_grad: bool = False

    def out_shape(self, in_shape: Shape) -> Shape:
        return self.norm.out_shape(in_shape)

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Any]:
        return self.norm.fused_forward(p, x, ctx, self.activation is None, activation=self.activation)

    def backward(self, p: Params, cache: Any, dy: Array, g: Grads, ctx: Ctx) -> Array:
        return self.norm.fused_backward(p, cache, dy, g, ctx, self.activation is None, overwrite=self.overwrite_grad)


@dataclass(frozen=True)
class _ReLUInPlace(SameShapeLayer):
    """ReLU that overwrites its input."""

    overwrite_grad: bool = False

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Array]:
        relu(x, out=x)
        return x, x

    def backward(self, p: Params, cache: Array, dy: Array, g: Grads, ctx: Ctx) -> Array:
        return relu_grad(cache, dy, overwrite=self.overwrite_grad)


@dataclass(frozen=True)
class _GELUInPlace(SameShapeLayer):
    """Exact GELU that overwrites its input."""

    overwrite_grad: bool = False

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Array | None]:
        derivative = allocate_aligned(x.shape, x.dtype) if ctx.keep else None
        gelu_in_place(x, derivative)
        return x, derivative

    def backward(self, p: Params, cache: Array, dy: Array, g: Grads, ctx: Ctx) -> Array:
        dx: Array = np.multiply(dy, cache, out=reuse_or_allocate(dy, self.overwrite_grad))
        return dx


@dataclass(frozen=True)
class _ReLUDropout(SameShapeLayer):
    """Fused ReLU and Dropout that overwrite their input. The output's zeros serve as the mask of the backward pass."""

    rate: float
    overwrite_grad: bool = False

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, tuple[Array, float]]:
        kept = draw_dropout_mask(self.rate, x.shape, ctx)
        if kept is None:
            relu(x, out=x)
            return x, (x, 0.0)
        relu_dropout_in_place(x, kept, self.rate)
        return x, (x, self.rate)

    def backward(self, p: Params, cache: tuple[Array, float], dy: Array, g: Grads, ctx: Ctx) -> Array:
        y, rate = cache
        return relu_dropout_grad(y, dy, rate, self.overwrite_grad)


@dataclass(frozen=True)
class _ConvMaxPool(Layer):
    """Fused Conv2D and 2x2 MaxPool2D, for forward passes that no backward pass follows."""

    conv: Conv2D

    def out_shape(self, in_shape: Shape) -> Shape:
        return MAX_POOL_2X2.out_shape(self.conv.out_shape(in_shape))

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, None]:
        self.out_shape(x.shape[1:])
        y = self.conv.convolve_and_max_pool(p, x)
        return MAX_POOL_2X2.forward({}, self.conv.forward(p, x, ctx)[0], ctx)[0] if y is None else y, None

    def backward(self, p: Params, cache: None, dy: Array, g: Grads, ctx: Ctx) -> Array:
        raise AssertionError("A convolution that is fused with max pooling saves nothing for the backward pass.")


EXACT = (ReLU, _ReLUInPlace, MaxPool2D, *VIEWS)  # outputs are input values or zeros, so nothing is rounded


def fuse_layers(
    named_layers: Sequence[tuple[str, Layer]], owners: tuple[type[Layer], ...] = NEW_OUTPUT_LAYERS
) -> list[tuple[str, Layer]]:
    """Replace adjacent layers, such as BatchNorm and ReLU, by faster combined layers.

    `named_layers` holds (name, layer) pairs. A fused layer keeps the name of the first layer that it replaces. `owners`
    lists the layer types whose outputs and input gradients are new arrays, which an activation may overwrite. Their
    subclasses do not count, because a subclass may keep its output for the backward pass.

    A ReLU before max pooling is moved after it, where it has fewer values to process.
    """
    fused: list[tuple[str, Layer]] = []
    before: Layer | None = None  # the previous layer, ignoring reshapes
    named_layers = move_relu_after_pooling(list(named_layers))
    for i, (name, layer) in enumerate(named_layers):
        overwrite_grad = i + 1 < len(named_layers) and type(named_layers[i + 1][1]) in owners
        activation = next((key for key, known in NORM_ACTIVATIONS.items() if layer == known), None)
        if (isinstance(layer, ReLU) or activation) and isinstance(before, BatchNorm) and fused[-1][1] is before:
            fused[-1] = fused[-1][0], _ActivatedBatchNorm(before, activation, overwrite_grad)
        elif isinstance(layer, ReLU) and type(before) in owners:
            fused.append((name, _ReLUInPlace(overwrite_grad)))
        elif type(layer) is GELU and not layer.tanh and type(before) in owners:
            fused.append((name, _GELUInPlace(overwrite_grad)))
        elif type(layer) is Dropout and fused and isinstance(fused[-1][1], _ReLUInPlace):
            fused[-1] = fused[-1][0], _ReLUDropout(layer.rate, overwrite_grad)
        else:
            fused.append((name, layer))
        before = before if isinstance(layer, VIEWS) else layer
    return fused


def fuse_convolutions_with_pooling(named_layers: Sequence[tuple[str, Layer]]) -> list[tuple[str, Layer]]:
    """Replace each Conv2D and the 2x2 max pooling after it by one layer, which supports only inference."""
    fused: list[tuple[str, Layer]] = []
    for name, layer in named_layers:
        if fused and type(conv := fused[-1][1]) is Conv2D and layer in (MAX_POOL_2X2, MaxPool2D(2, 2)):
            fused[-1] = fused[-1][0], _ConvMaxPool(conv)
        else:
            fused.append((name, layer))
    return fused


def move_relu_after_pooling(named_layers: list[tuple[str, Layer]]) -> list[tuple[str, Layer]]:
    """Swap each ReLU with the max pooling after it, in place. The result is the same, from fewer values."""
    for i in range(1, len(named_layers) - 1):
        before, layer, after = (part for _, part in named_layers[i - 1 : i + 2])
        if isinstance(layer, ReLU) and isinstance(after, MaxPool2D) and not isinstance(before, BatchNorm):
            named_layers[i : i + 2] = named_layers[i + 1], named_layers[i]
    return named_layers
