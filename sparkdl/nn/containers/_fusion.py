"""Neighbours of a chain that take fewer passes over memory together; what they compute is what they would alone."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from sparkdl._typing import Array, Shape
from sparkdl.nn.layer import Ctx, Grads, Layer, Params
from sparkdl.nn.layers.activation import ReLU
from sparkdl.nn.layers.conv import Conv2D
from sparkdl.nn.layers.conv3d import Conv3D
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.normalization import BatchNorm
from sparkdl.nn.layers.pooling import MaxPool2D
from sparkdl.nn.layers.shape import Flatten, Reshape
from sparkdl.ops.activation import relu, relu_grad

__all__ = ["EXACT", "OWNERS", "chain"]

OWNERS = (Conv2D, Conv3D, Dense, MaxPool2D)  # y is a new array that only the next layer sees
VIEWS = (Flatten, Reshape)  # y is x in another shape


@dataclass(frozen=True)
class _ReLUOfBatchNorm(Layer):
    """y = max(norm(x), 0): a normalisation and the ReLU after it."""

    norm: BatchNorm

    def out_shape(self, in_shape: Shape) -> Shape:
        return self.norm.out_shape(in_shape)

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Any]:
        return self.norm.normalise(p, x, ctx, relu=True)

    def backward(self, p: Params, cache: Any, dy: Array, g: Grads, ctx: Ctx) -> Array:
        return self.norm.denormalise(p, cache, dy, g, ctx, relu=True)


@dataclass(frozen=True)
class _ReLUInPlace(Layer):
    """y = max(x, 0), written over x."""

    def out_shape(self, in_shape: Shape) -> Shape:
        return in_shape

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Array]:
        relu(x, out=x)
        return x, x

    def backward(self, p: Params, cache: Array, dy: Array, g: Grads, ctx: Ctx) -> Array:
        return relu_grad(cache, dy)


EXACT = (ReLU, _ReLUInPlace, MaxPool2D, *VIEWS)  # y has no numbers but those of x, and zeros


def chain(named: Sequence[tuple[str, Layer]], owners: tuple[type[Layer], ...] = OWNERS) -> list[tuple[str, Layer]]:
    """The named layers of a chain, its fused neighbours in place of the first of them, under its name.

    A ReLU before a maximum comes after it, where there is less to do: neither the result nor a gradient changes.
    """
    found: list[tuple[str, Layer]] = []
    before: Layer | None = None  # the last layer but for views
    for name, layer in _ordered(list(named)):
        if isinstance(layer, ReLU) and isinstance(before, BatchNorm) and found[-1][1] is before:
            found[-1] = found[-1][0], _ReLUOfBatchNorm(before)
        elif isinstance(layer, ReLU) and isinstance(before, owners):
            found.append((name, _ReLUInPlace()))
        else:
            found.append((name, layer))
        before = before if isinstance(layer, VIEWS) else layer
    return found


def _ordered(named: list[tuple[str, Layer]]) -> list[tuple[str, Layer]]:
    for i in range(1, len(named) - 1):
        before, layer, after = (part for _, part in named[i - 1 : i + 2])
        if isinstance(layer, ReLU) and isinstance(after, MaxPool2D) and not isinstance(before, BatchNorm):
            named[i : i + 2] = named[i + 1], named[i]
    return named
