"""Values that no sample changes, and copies along new axes: with them a Graph combines a parameter with the samples."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from sparkdl._typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.cost import Cost
from sparkdl.nn.initializers import RandomNormal
from sparkdl.nn.layer import Ctx, Initializer, Layer, Params, ParamSpec

__all__ = ["Expand", "Parameter"]


@dataclass(frozen=True)
class Parameter(Layer):
    """y_n = value for every sample, whatever x (N, ...) is; y (N, *shape), value (*shape), drawn by `init`.

    Merged with others in a Graph it is a learned factor, a class token or a query. Unless `learned`, it is a buffer,
    which training leaves as it is (to the rounding of a mean over the batch).
    """

    shape: Sequence[int]
    learned: bool = True
    init: Initializer = RandomNormal(0.02)

    def __post_init__(self) -> None:
        object.__setattr__(self, "shape", _sizes("Parameter", self.shape))

    def out_shape(self, in_shape: Shape) -> Shape:
        return tuple(self.shape)

    def specs(self, in_shape: Shape) -> dict[str, ParamSpec]:
        return {"value": ParamSpec(tuple(self.shape), self.init, self.learned)}

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Shape]:
        return np.broadcast_to(p["value"], (len(x), *self.shape)), x.shape

    def backward(self, p: Params, cache: Shape, dy: Array, g: Params, ctx: Ctx) -> Array:
        if self.learned:
            g["value"][...] += dy.sum(axis=0)
        elif len(dy):
            g["value"][...] += len(dy) * p["value"]
        return np.broadcast_to(np.zeros((), dy.dtype), cache)

    def cost(self, in_shape: Shape) -> Cost:
        """No operations, and nothing moves: y is a view."""
        return Cost(parameters=int(np.prod(self.shape, dtype=np.int64)))


@dataclass(frozen=True)
class Expand(Layer):
    """x (N, ...) -> y (N, *shape): axes of length 1, and new ones before them, repeat what they hold, as in NumPy."""

    shape: Sequence[int]

    def __post_init__(self) -> None:
        object.__setattr__(self, "shape", _sizes("Expand", self.shape))

    def out_shape(self, in_shape: Shape) -> Shape:
        old, new = (1,) * (len(self.shape) - len(in_shape)) + tuple(in_shape), tuple(self.shape)
        if len(old) != len(new) or any(a not in (1, b) for a, b in zip(old, new, strict=True)):
            raise InvalidValueError(
                f"Expand({self.shape}) repeats along axes of length 1; samples are {tuple(in_shape)}."
            )
        return new

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Shape]:
        self.out_shape(x.shape[1:])
        return np.broadcast_to(x.reshape(self._aligned(x.shape)), (len(x), *self.shape)), x.shape

    def backward(self, p: Params, cache: Shape, dy: Array, g: Params, ctx: Ctx) -> Array:
        old = self._aligned(cache)
        repeated = tuple(i for i, (a, b) in enumerate(zip(old, dy.shape, strict=True)) if i and a != b)
        return dy.sum(axis=repeated, keepdims=True).reshape(cache) if repeated else dy.reshape(cache)

    def cost(self, in_shape: Shape) -> Cost:
        return Cost()  # a view

    def _aligned(self, shape: Shape) -> Shape:
        """The shape (N, ...) with axes of length 1 after the rows, until it has as many as y."""
        return (shape[0], *(1,) * (len(self.shape) + 1 - len(shape)), *shape[1:])


def _sizes(layer: str, shape: Sequence[int]) -> Shape:
    sizes = tuple(shape) if isinstance(shape, Sequence) else (shape,)
    if not all(isinstance(n, int | np.integer) and n > 0 for n in sizes):
        raise InvalidValueError(f"{layer}(shape={shape!r}): sizes are integers of at least 1.")
    return tuple(int(n) for n in sizes)
