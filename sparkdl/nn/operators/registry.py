"""The table of operators, and what their implementations share."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.typing import Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.autodiff.layers import apply_transposed
from sparkdl.nn.autodiff.traced import stop_gradient
from sparkdl.nn.layer import Ctx, Layer, Params

OPERATORS: dict[str, Callable[..., Any]] = {}


class Run(NamedTuple):
    """The options of one pass, and the floating-point type that stands for every such type of the source model."""

    ctx: Ctx
    dtype: np.dtype[Any]

    def resolve_dtype(self, name: str | None, default: Any = None) -> Any:
        """Return the NumPy type for a stored type name, or `default` for None."""
        if name is None:
            return default
        return self.dtype if name == "float" else np.dtype(name)

    def get_rng(self) -> np.random.Generator:
        """Return the generator of the pass. Raise ValueError if there is none in training."""
        if self.ctx.rng is None:
            raise InvalidValueError("The network draws random numbers in training; pass Ctx(train=True, rng=...).")
        return self.ctx.rng


def register[F: Callable[..., Any]](*aliases: str) -> Callable[[F], F]:
    """Return a decorator that registers a function under its name without underscores at the ends, and its aliases."""

    def add(function: F) -> F:
        OPERATORS.update(dict.fromkeys((function.__name__.strip("_"), *aliases), function))
        return function

    return add


def find_memory_order(x: Any) -> Shape:
    """List the axes of x from the largest stride to the smallest."""
    strides = stop_gradient(x).strides
    return tuple(sorted(range(len(strides)), key=lambda axis: -abs(strides[axis])))


def move_channels_last(ndim: int) -> Shape:
    """Return the axes that transpose (N, C, ...) to (N, ..., C)."""
    return (0, *range(2, ndim), 1)


def apply_channels_last(layer: Layer, p: Params, x: Any, ctx: Ctx) -> Any:
    """Apply a channels-last layer to x (N, C, ...).

    The result is a transposed view. NumPy's element-wise functions keep its memory order, so the next such layer needs
    no copy.
    """
    return apply_transposed(layer, p, x, ctx, move_channels_last)


def expand_option(option: int | Sequence[int], axes: int) -> Any:
    """Return a window option, such as a stride, as one integer for one axis, or else as a tuple."""
    values = (option,) if isinstance(option, int) else tuple(option)
    return values[0] if axes == 1 else values * (axes // len(values))
