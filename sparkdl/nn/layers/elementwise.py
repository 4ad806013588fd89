"""Element-wise layers such as Clip, Power and HardSwish, used by mobile architectures and imported ONNX graphs."""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from sparkdl._base.fields import check_choice
from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.initializers import Constant
from sparkdl.nn.layer import Ctx, Initializer, Layer, Params, ParamSpec
from sparkdl.nn.layers.base import SameShapeLayer, require_channel_axis
from sparkdl.ops.elementwise import UNARY_FUNCTIONS, hard_swish, hard_swish_grad


@dataclass(frozen=True)
class Elementwise(SameShapeLayer):
    """Applies a named mathematical function to each element.

    "round", "floor", "ceil", "trunc" and "sign" have zero gradient. "float16" and "bfloat16" round to that precision
    and use the straight-through gradient estimator (Bengio et al. 2013).

    Args:
        function: The function's NumPy name, such as "exp", "sqrt" or "sin", or "erf".
    """

    function: str

    def __post_init__(self) -> None:
        check_choice("Elementwise", "function", self.function, UNARY_FUNCTIONS)

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, tuple[Array, Array]]:
        with np.errstate(all="ignore"):  # NaN and infinity are the intended results outside the domain
            y = UNARY_FUNCTIONS[self.function].value(x)
        return y, (x, y)

    def backward(self, p: Params, cache: tuple[Array, Array], dy: Array, g: Params, ctx: Ctx) -> Array:
        slope = UNARY_FUNCTIONS[self.function].slope
        with np.errstate(all="ignore"):
            dx: Array = np.zeros_like(dy) if slope is None else dy * slope(*cache)
        return dx


@dataclass(frozen=True)
class Affine(SameShapeLayer):
    """Element-wise affine map with fixed coefficients: `y = scale * x + shift`.

    Args:
        scale: Constant factor.
        shift: Constant offset.
    """

    scale: float = 1.0
    shift: float = 0.0

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, None]:
        y = x * self.scale if self.scale != 1 else x
        return (y + self.shift if self.shift != 0 else y), None

    def backward(self, p: Params, cache: None, dy: Array, g: Params, ctx: Ctx) -> Array:
        return dy * self.scale


@dataclass(frozen=True)
class Power(SameShapeLayer):
    """Raises each element to a fixed power: `y = x ** exponent`.

    Args:
        exponent: The power. A fractional exponent gives NaN for negative inputs.
    """

    exponent: float

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Array]:
        return x**self.exponent, x

    def backward(self, p: Params, cache: Array, dy: Array, g: Params, ctx: Ctx) -> Array:
        if self.exponent == 0:
            return np.zeros_like(dy)
        dx: Array = dy * (self.exponent * cache ** (self.exponent - 1))
        return dx


@dataclass(frozen=True)
class Clip(SameShapeLayer):
    """Clamps each element to [low, high]. `Clip(0, 6)` is ReLU6. The gradient is 0 at and beyond the bounds.

    Args:
        low: Lower bound, or None for no bound.
        high: Upper bound, or None for no bound.
    """

    low: float | None = None
    high: float | None = None

    def __post_init__(self) -> None:
        if not self.limits[0] <= self.limits[1]:
            raise InvalidValueError(f"{self}: low must be at most high.")

    @property
    def limits(self) -> tuple[float, float]:
        """The clipping bounds (low, high), with -inf or inf for a bound that is not set."""
        return -math.inf if self.low is None else self.low, math.inf if self.high is None else self.high

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Array]:
        y = np.clip(x, *map(x.dtype.type, self.limits))
        return y, y

    def backward(self, p: Params, cache: Array, dy: Array, g: Params, ctx: Ctx) -> Array:
        low, high = map(cache.dtype.type, self.limits)
        dx: Array = dy * ((cache > low) & (cache < high))
        return dx


@dataclass(frozen=True)
class HardSwish(SameShapeLayer):
    """Cheap approximation of SiLU, applied element-wise: `y = x * clip(x + 3, 0, 6) / 6` (Howard et al. 2019)."""

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Array]:
        return hard_swish(x), x

    def backward(self, p: Params, cache: Array, dy: Array, g: Params, ctx: Ctx) -> Array:
        return hard_swish_grad(cache, dy)


@dataclass(frozen=True)
class PReLU(Layer):
    """Leaky ReLU with a learned slope: `y = x if x > 0 else slope * x` (He et al. 2015).

    Shapes: input and output (N, ..., C); parameter slope (C,), or (1,) if shared.

    Args:
        shared: Whether all channels use one slope.
        init: Initializer for the slope.
    """

    shared: bool = False
    init: Initializer = Constant(0.25)

    def out_shape(self, in_shape: Shape) -> Shape:
        return require_channel_axis(self, in_shape)

    def declare_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        return {"slope": ParamSpec((1,) if self.shared else self.out_shape(in_shape)[-1:], self.init)}

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Array]:
        return np.where(x > 0, x, p["slope"] * x), x

    def backward(self, p: Params, cache: Array, dy: Array, g: Params, ctx: Ctx) -> Array:
        below = np.minimum(cache, 0) * dy
        by_channel = below.reshape(-1, below.shape[-1]).sum(axis=0) if below.size else 0
        g["slope"][...] += np.sum(by_channel) if self.shared else by_channel
        dx: Array = np.where(cache > 0, dy, p["slope"] * dy)
        return dx
