"""Layers that output a learned tensor (`Parameter`) or broadcast their input (`Expand`), for `Graph` networks."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.cost import Cost
from sparkdl.nn.initializers import RandomNormal
from sparkdl.nn.layer import Ctx, Initializer, Layer, Params, ParamSpec
from sparkdl.nn.layers.base import ViewLayer


@dataclass(frozen=True)
class Parameter(Layer):
    """Outputs the same learned tensor for every sample, ignoring the input's values.

    Use it in a `Graph` as a class token, a query or a learned scale.

    Shapes: input (N, ...); output (N, *shape); parameter value (*shape).

    Args:
        shape: Shape of the tensor.
        learned: Whether it is trained. Otherwise it is a buffer that stays constant up to rounding.
        init: Initializer for the tensor.
    """

    shape: Sequence[int]
    learned: bool = True
    init: Initializer = RandomNormal(0.02)

    def __post_init__(self) -> None:
        object.__setattr__(self, "shape", _validate_shape("Parameter", self.shape))

    def out_shape(self, in_shape: Shape) -> Shape:
        return tuple(self.shape)

    def declare_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        return {"value": ParamSpec(tuple(self.shape), self.init, self.learned)}

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Shape]:
        return np.broadcast_to(p["value"], (len(x), *self.shape)), x.shape

    def backward(self, p: Params, cache: Shape, dy: Array, g: Params, ctx: Ctx) -> Array:
        if self.learned:
            g["value"][...] += dy.sum(axis=0)
        elif len(dy):
            g["value"][...] += len(dy) * p["value"]
        return np.broadcast_to(np.zeros((), dy.dtype), cache)

    def estimate_cost(self, in_shape: Shape) -> Cost:
        """Estimate the layer's forward cost. Only its parameters are counted, because it performs no arithmetic.

        Args:
            in_shape: Shape of one input sample, without the batch axis.

        Returns:
            The estimated operation counts and memory traffic of one sample's forward pass.
        """
        return Cost(parameters=int(np.prod(self.shape, dtype=np.int64)))


@dataclass(frozen=True)
class Expand(ViewLayer):
    """Broadcasts each sample to a larger shape by NumPy's rules.

    Args:
        shape: Output shape, without the batch axis.
    """

    shape: Sequence[int]

    def __post_init__(self) -> None:
        object.__setattr__(self, "shape", _validate_shape("Expand", self.shape))

    def out_shape(self, in_shape: Shape) -> Shape:
        old, new = (1,) * (len(self.shape) - len(in_shape)) + tuple(in_shape), tuple(self.shape)
        if len(old) != len(new) or any(a not in (1, b) for a, b in zip(old, new, strict=True)):
            raise InvalidValueError(
                f"Expand({self.shape}) only repeats along axes of length 1; got input shape {tuple(in_shape)}."
            )
        return new

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Shape]:
        self.out_shape(x.shape[1:])
        return np.broadcast_to(x.reshape(self._insert_broadcast_axes(x.shape)), (len(x), *self.shape)), x.shape

    def backward(self, p: Params, cache: Shape, dy: Array, g: Params, ctx: Ctx) -> Array:
        old = self._insert_broadcast_axes(cache)
        repeated = tuple(i for i, (a, b) in enumerate(zip(old, dy.shape, strict=True)) if i and a != b)
        return dy.sum(axis=repeated, keepdims=True).reshape(cache) if repeated else dy.reshape(cache)

    def _insert_broadcast_axes(self, shape: Shape) -> Shape:
        """Insert axes of length 1 after the batch axis until `shape` has the output's rank."""
        return (shape[0], *(1,) * (len(self.shape) + 1 - len(shape)), *shape[1:])


def _validate_shape(layer: str, shape: Sequence[int]) -> Shape:
    sizes = tuple(shape) if isinstance(shape, Sequence) else (shape,)
    if not all(isinstance(n, int | np.integer) and n > 0 for n in sizes):
        raise InvalidValueError(f"{layer}(shape={shape!r}): sizes must be integers of at least 1.")
    return tuple(int(n) for n in sizes)
