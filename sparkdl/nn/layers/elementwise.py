"""Formulas over single entries: activations for small devices, and what imported networks compute between layers."""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from sparkdl._typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.initializers import Constant
from sparkdl.nn.layer import Ctx, Initializer, Layer, Params, ParamSpec
from sparkdl.nn.layers._window import check_choice
from sparkdl.ops.elementwise import UNARY_FUNCTIONS, hard_swish, hard_swish_grad

__all__ = ["Affine", "Clip", "Elementwise", "HardSwish", "PReLU", "Power"]


@dataclass(frozen=True)
class Elementwise(Layer):
    """y = f(x) for each entry, f by its name in NumPy, as "exp", "sqrt" or "sin", or "erf". x, y (N, ...).

    "round", "floor", "ceil", "trunc" and "sign" have no gradient: dx = 0. "float16" and "bfloat16" round to the nearest
    number of that type, and hand the gradient on as if they did not (Bengio et al. 2013).
    """

    function: str

    def __post_init__(self) -> None:
        check_choice("Elementwise", "function", self.function, UNARY_FUNCTIONS)

    def out_shape(self, in_shape: Shape) -> Shape:
        return in_shape

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, tuple[Array, Array]]:
        with np.errstate(all="ignore"):  # where a function has no value, or one beyond the range, IEEE 754 has a word
            y = UNARY_FUNCTIONS[self.function].value(x)
        return y, (x, y)

    def backward(self, p: Params, cache: tuple[Array, Array], dy: Array, g: Params, ctx: Ctx) -> Array:
        slope = UNARY_FUNCTIONS[self.function].slope
        with np.errstate(all="ignore"):
            dx: Array = np.zeros_like(dy) if slope is None else dy * slope(*cache)
        return dx


@dataclass(frozen=True)
class Affine(Layer):
    """y = scale x + shift, with two fixed numbers. x, y (N, ...)."""

    scale: float = 1.0
    shift: float = 0.0

    def out_shape(self, in_shape: Shape) -> Shape:
        return in_shape

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, None]:
        y = x * self.scale if self.scale != 1 else x
        return (y + self.shift if self.shift != 0 else y), None

    def backward(self, p: Params, cache: None, dy: Array, g: Params, ctx: Ctx) -> Array:
        return dy * self.scale


@dataclass(frozen=True)
class Power(Layer):
    """y = x^exponent, with a fixed number. x, y (N, ...). Below 0 only whole exponents have a value."""

    exponent: float

    def out_shape(self, in_shape: Shape) -> Shape:
        return in_shape

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Array]:
        return x**self.exponent, x

    def backward(self, p: Params, cache: Array, dy: Array, g: Params, ctx: Ctx) -> Array:
        if self.exponent == 0:
            return np.zeros_like(dy)
        dx: Array = dy * (self.exponent * cache ** (self.exponent - 1))
        return dx


@dataclass(frozen=True)
class Clip(Layer):
    """y = min(max(x, low), high), where None is no limit. x, y (N, ...). Clip(0, 6) is ReLU6.

    The derivative at the limits and beyond is 0.
    """

    low: float | None = None
    high: float | None = None

    def __post_init__(self) -> None:
        if not self.limits[0] <= self.limits[1]:
            raise InvalidValueError(f"{self}: low must be at most high.")

    @property
    def limits(self) -> tuple[float, float]:
        """Both limits, infinite where there is none."""
        return -math.inf if self.low is None else self.low, math.inf if self.high is None else self.high

    def out_shape(self, in_shape: Shape) -> Shape:
        return in_shape

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Array]:
        y = np.clip(x, *map(x.dtype.type, self.limits))
        return y, y

    def backward(self, p: Params, cache: Array, dy: Array, g: Params, ctx: Ctx) -> Array:
        low, high = map(cache.dtype.type, self.limits)
        dx: Array = dy * ((cache > low) & (cache < high))
        return dx


@dataclass(frozen=True)
class HardSwish(Layer):
    """y = x min(max(x + 3, 0), 6) / 6, close to SiLU and cheaper (Howard et al. 2019). x, y (N, ...)."""

    def out_shape(self, in_shape: Shape) -> Shape:
        return in_shape

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Array]:
        return hard_swish(x), x

    def backward(self, p: Params, cache: Array, dy: Array, g: Params, ctx: Ctx) -> Array:
        return hard_swish_grad(cache, dy)


@dataclass(frozen=True)
class PReLU(Layer):
    """y = x where x > 0, else slope x, with a learned slope for each channel (He et al. 2015). x, y (N, ..., C).

    slope (C,), or (1,) if it is `shared` by all channels, drawn by `init`.
    """

    shared: bool = False
    init: Initializer = Constant(0.25)

    def out_shape(self, in_shape: Shape) -> Shape:
        if not in_shape:
            raise InvalidValueError("PReLU expects samples of shape (..., C); got (). Add a channel axis?")
        return in_shape

    def specs(self, in_shape: Shape) -> dict[str, ParamSpec]:
        return {"slope": ParamSpec((1,) if self.shared else self.out_shape(in_shape)[-1:], self.init)}

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Array]:
        return np.where(x > 0, x, p["slope"] * x), x

    def backward(self, p: Params, cache: Array, dy: Array, g: Params, ctx: Ctx) -> Array:
        below = np.minimum(cache, 0) * dy
        by_channel = below.reshape(-1, below.shape[-1]).sum(axis=0) if below.size else 0
        g["slope"][...] += np.sum(by_channel) if self.shared else by_channel
        dx: Array = np.where(cache > 0, dy, p["slope"] * dy)
        return dx
