"""Layers that reshape, index, pad and reduce. Axes are numbered from 0 and exclude the batch axis."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from sparkdl._base.fields import check_choice
from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.cost import Cost, compute_reduction_depth
from sparkdl.nn.gradients import Grads
from sparkdl.nn.layer import Ctx, Layer, Params, add_memory_cost
from sparkdl.nn.layers.base import CopyLayer, ViewLayer


@dataclass(frozen=True)
class Flatten(ViewLayer):
    """Flattens each sample to a vector in row-major order: (N, ...) -> (N, D).

    Example:
        >>> from sparkdl import nn
        >>> nn.Flatten().out_shape((4, 4, 8))
        (128,)
    """

    def out_shape(self, in_shape: Shape) -> Shape:
        return (math.prod(in_shape),)

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Shape]:
        # NumPy cannot infer a size of -1 for an empty batch.
        return x.reshape(len(x), math.prod(x.shape[1:])), x.shape

    def backward(self, p: Params, cache: Shape, dy: Array, g: Grads, ctx: Ctx) -> Array:
        return dy.reshape(cache)


@dataclass(frozen=True)
class Reshape(ViewLayer):
    """Reshapes each sample in row-major order: (N, ...) -> (N, *shape).

    Args:
        shape: Output shape without the batch axis. One size may be -1, and is then inferred.
    """

    shape: Sequence[int]

    def __post_init__(self) -> None:
        shape = self.shape if isinstance(self.shape, Sequence) else (self.shape,)
        if not all(isinstance(n, int | np.integer) for n in shape) or min(shape, default=1) < -1 or 0 in shape:
            raise InvalidValueError(
                f"Reshape(shape={self.shape!r}): sizes must be integers of at least 1, or -1 for one of them."
            )
        if list(shape).count(-1) > 1:
            raise InvalidValueError(
                f"Reshape(shape={self.shape!r}): only one size can be inferred, so at most one may be -1."
            )
        object.__setattr__(self, "shape", tuple(int(n) for n in shape))

    def out_shape(self, in_shape: Shape) -> Shape:
        size, known = math.prod(in_shape), math.prod(n for n in self.shape if n != -1)
        if size % known if -1 in self.shape else size != known:
            raise InvalidValueError(
                f"Reshape({self.shape}) does not fit the {size} entries of samples {tuple(in_shape)}. "
                "Both shapes must have the same number of elements."
            )
        return tuple(size // known if n == -1 else n for n in self.shape)

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Shape]:
        return x.reshape(len(x), *self.out_shape(x.shape[1:])), x.shape

    def backward(self, p: Params, cache: Shape, dy: Array, g: Grads, ctx: Ctx) -> Array:
        return dy.reshape(cache)


@dataclass(frozen=True)
class Permute(ViewLayer):
    """Reorders the axes of each sample. `Permute((1, 0))` turns (N, T, C) into (N, C, T).

    Args:
        order: For each output axis, the input axis that it comes from, numbered from 0 without the batch axis.
    """

    order: Sequence[int]

    def __post_init__(self) -> None:
        if not isinstance(self.order, Sequence) or sorted(self.order) != list(range(len(self.order))):
            raise InvalidValueError(
                f"Permute(order={self.order!r}): order must name each axis of a sample once, counted from 0."
            )
        object.__setattr__(self, "order", tuple(int(i) for i in self.order))

    def out_shape(self, in_shape: Shape) -> Shape:
        if len(in_shape) != len(self.order):
            raise InvalidValueError(
                f"Permute({self.order}) expects {len(self.order)} axes; got input shape {tuple(in_shape)}."
            )
        return tuple(in_shape[i] for i in self.order)

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, None]:
        self.out_shape(x.shape[1:])
        return x.transpose(0, *(i + 1 for i in self.order)), None

    def backward(self, p: Params, cache: None, dy: Array, g: Grads, ctx: Ctx) -> Array:
        back = sorted(range(len(self.order)), key=self.order.__getitem__)
        return dy.transpose(0, *(i + 1 for i in back))


@dataclass(frozen=True)
class Slice(ViewLayer):
    """Selects `start:stop:step` along one axis, with Python's slicing rules.

    Args:
        axis: The sample axis, numbered from 0 without the batch axis.
        start: First index.
        stop: End index, exclusive.
        step: Step between indices. It may be negative.
    """

    axis: int
    start: int | None = None
    stop: int | None = None
    step: int = 1

    def __post_init__(self) -> None:
        if self.step == 0:
            raise InvalidValueError(f"{self}: the step must not be 0.")

    def out_shape(self, in_shape: Shape) -> Shape:
        n = len(range(_get_axis_length(self, self.axis, in_shape))[self._python_slice])
        if n == 0:
            raise InvalidValueError(
                f"{self} selects no elements from samples of shape {tuple(in_shape)}. "
                "The slice must select at least one element."
            )
        return _replace_axis_length(in_shape, self.axis, n)

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Shape]:
        self.out_shape(x.shape[1:])
        return x[_build_axis_index(self.axis, self._python_slice)], x.shape

    def backward(self, p: Params, cache: Shape, dy: Array, g: Params, ctx: Ctx) -> Array:
        dx = np.zeros(cache, dy.dtype)
        dx[_build_axis_index(self.axis, self._python_slice)] = dy
        return dx

    @property
    def _python_slice(self) -> slice:
        return slice(self.start, self.stop, self.step)


@dataclass(frozen=True)
class Take(CopyLayer):
    """Gathers fixed indices along one axis, like `numpy.take`.

    Args:
        axis: The sample axis, numbered from 0 without the batch axis.
        indices: Non-negative indices, which may repeat.
    """

    axis: int
    indices: Sequence[int]

    def __post_init__(self) -> None:
        object.__setattr__(self, "indices", tuple(int(i) for i in self.indices))
        if not self.indices or min(self.indices) < 0:
            raise InvalidValueError(f"{self}: indices must be a non-empty list of integers >= 0.")

    def out_shape(self, in_shape: Shape) -> Shape:
        n = _get_axis_length(self, self.axis, in_shape)
        if max(self.indices) >= n:
            raise InvalidValueError(
                f"{self}: index out of range; axis {self.axis} of samples {tuple(in_shape)} has {n} entries."
            )
        return _replace_axis_length(in_shape, self.axis, len(self.indices))

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Shape]:
        self.out_shape(x.shape[1:])
        return x.take(self.indices, axis=self.axis + 1), x.shape

    def backward(self, p: Params, cache: Shape, dy: Array, g: Params, ctx: Ctx) -> Array:
        dx = np.zeros(cache, dy.dtype)
        np.add.at(np.moveaxis(dx, self.axis + 1, 0), list(self.indices), np.moveaxis(dy, self.axis + 1, 0))
        return dx


@dataclass(frozen=True)
class Pad(CopyLayer):
    """Pads one axis with a constant.

    Args:
        axis: The sample axis, numbered from 0 without the batch axis.
        before: Number of elements to prepend.
        after: Number of elements to append.
        value: The fill value.
    """

    axis: int
    before: int = 0
    after: int = 0
    value: float = 0.0

    def __post_init__(self) -> None:
        if min(self.before, self.after) < 0:
            raise InvalidValueError(f"{self}: the padding sizes (before and after) must be at least 0.")

    def out_shape(self, in_shape: Shape) -> Shape:
        length = self.before + _get_axis_length(self, self.axis, in_shape) + self.after
        return _replace_axis_length(in_shape, self.axis, length)

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, int]:
        self.out_shape(x.shape[1:])
        sides = [(self.before, self.after) if i == self.axis + 1 else (0, 0) for i in range(x.ndim)]
        return np.pad(x, sides, constant_values=self.value), x.shape[self.axis + 1]

    def backward(self, p: Params, cache: int, dy: Array, g: Params, ctx: Ctx) -> Array:
        dx: Array = dy[_build_axis_index(self.axis, slice(self.before, self.before + cache))]
        return dx


def _get_axis_length(layer: Layer, axis: int, in_shape: Shape) -> int:
    if not 0 <= axis < len(in_shape):
        raise InvalidValueError(
            f"{layer}: samples of shape {tuple(in_shape)} have no axis {axis}; axes count from 0 and exclude the batch "
            "axis."
        )
    return in_shape[axis]


def _replace_axis_length(in_shape: Shape, axis: int, n: int) -> Shape:
    return (*in_shape[:axis], n, *in_shape[axis + 1 :])


def _build_axis_index(axis: int, axis_slice: slice) -> tuple[slice, ...]:
    """Build a NumPy index tuple that slices a batch along one axis, numbered without the batch axis."""
    return (slice(None),) * (axis + 1) + (axis_slice,)


@dataclass(frozen=True)
class Reduce(Layer):
    """Reduces each sample over the given axes and removes them. Tied maxima or minima share the gradient equally.

    Args:
        how: "mean", "sum", "max" or "min".
        axes: The sample axes, numbered from 0 without the batch axis.
    """

    how: str
    axes: Sequence[int]

    def __post_init__(self) -> None:
        check_choice("Reduce", "how", self.how, ("mean", "sum", "max", "min"))
        axes = self.axes if isinstance(self.axes, Sequence) else (self.axes,)
        object.__setattr__(self, "axes", tuple(sorted(int(axis) for axis in axes)))
        if not self.axes or self.axes[0] < 0 or len(set(self.axes)) < len(self.axes):
            raise InvalidValueError(
                f"{self}: axes must be a non-empty list of distinct integers >= 0, numbered without the batch axis."
            )

    def out_shape(self, in_shape: Shape) -> Shape:
        if self.axes[-1] >= len(in_shape):
            raise InvalidValueError(f"{self}: samples of shape {tuple(in_shape)} have no axis {self.axes[-1]}.")
        return tuple(n for i, n in enumerate(in_shape) if i not in self.axes)

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Array]:
        self.out_shape(x.shape[1:])
        if self.how in ("max", "min"):
            return getattr(x, self.how)(axis=self._batched_reduction_axes), x
        # The cache holds only the shape of x.
        return getattr(x, self.how)(axis=self._batched_reduction_axes), np.broadcast_to(np.zeros((), x.dtype), x.shape)

    def backward(self, p: Params, cache: Array, dy: Array, g: Params, ctx: Ctx) -> Array:
        expanded = np.expand_dims(dy, self._batched_reduction_axes)
        if self.how in ("max", "min"):
            chosen = cache == getattr(cache, self.how)(axis=self._batched_reduction_axes, keepdims=True)
            share = expanded / chosen.sum(axis=self._batched_reduction_axes, keepdims=True).astype(dy.dtype)
            dx: Array = chosen * share
            return dx
        if self.how == "mean":
            expanded = expanded / math.prod(cache.shape[axis] for axis in self._batched_reduction_axes)
        return np.broadcast_to(expanded, cache.shape)

    def estimate_cost(self, in_shape: Shape) -> Cost:
        terms = math.prod(in_shape[axis] for axis in self.axes)
        mean = self.how == "mean"
        work = (terms - 1 + mean) * math.prod(self.out_shape(in_shape))
        return add_memory_cost(self, in_shape, Cost(work=work, depth=compute_reduction_depth(terms) + mean))

    @property
    def _batched_reduction_axes(self) -> tuple[int, ...]:
        """The axes to reduce in a batched array: each of `axes` plus 1, because axis 0 is the batch axis."""
        return tuple(axis + 1 for axis in self.axes)
