"""Derivatives of NumPy's functions that reshape, join, split or gather elements."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import partial
from itertools import accumulate
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.errors import InvalidTypeError
from sparkdl.nn.autodiff.traced import (
    REMEDY,
    RULES,
    assign,
    invert_permutation,
    pass_through,
    record,
    record_jointly,
    stop_gradient,
)
from sparkdl.ops.pad import sum_padded_copies

RESHAPES = (np.reshape, np.ravel, np.expand_dims, np.squeeze, np.atleast_1d, np.atleast_2d)
GATHERS = (
    np.take,
    np.take_along_axis,
    np.repeat,
    np.tile,
    np.flip,
    np.fliplr,
    np.flipud,
    np.delete,
    np.diagonal,
    np.lib.stride_tricks.sliding_window_view,
)
COPYING_PAD_MODES = ("edge", "reflect", "symmetric", "wrap")


def _reshape(function: Any, x: Any, *args: Any, **kwargs: Any) -> Any:
    if kwargs.get("order", "C") != "C" or any(isinstance(arg, str) and arg != "C" for arg in args):
        raise InvalidTypeError(f'Automatic differentiation supports {function.__name__} only in order "C". {REMEDY}')
    shape = x.shape
    return record(function(x.value, *args, **kwargs), (x, lambda dy: dy.reshape(shape)))


def _move_axes(function: Any, x: Any, *args: Any, **kwargs: Any) -> Any:
    # The lengths of an empty probe name its axes.
    return x.transpose(function(np.empty(range(x.ndim)), *args, **kwargs).shape)


def _gather(function: Any, x: Any, *args: Any, **kwargs: Any) -> Any:
    """Apply a function that only copies elements. The same call on their positions tells where gradients belong."""
    shape = x.shape

    def scatter(dy: Array) -> Array:
        size = math.prod(shape)
        positions = function(np.arange(size).reshape(shape), *args, **kwargs)
        return np.bincount(positions.reshape(-1), dy.reshape(-1), size).reshape(shape)

    return record(function(x.value, *args, **kwargs), (x, scatter))


def _roll(x: Any, shift: Any, axis: Any = None) -> Any:
    return record(np.roll(x.value, shift, axis), (x, lambda dy: np.roll(dy, np.negative(shift), axis)))


def _pad(x: Any, pad_width: Any, mode: Any = "constant", **kwargs: Any) -> Any:
    widths = np.broadcast_to(pad_width, (x.ndim, 2))
    shape = x.shape

    def sum_copies(dy: Array) -> Array:
        for axis in np.flatnonzero(widths.any(1)).tolist():
            dy = sum_padded_copies(dy, axis, widths[axis], np.pad(np.arange(shape[axis]), widths[axis], mode))
        return dy

    if mode in COPYING_PAD_MODES and not kwargs:
        return record(np.pad(x.value, pad_width, mode), (x, sum_copies))
    if mode != "constant":
        raise InvalidTypeError(f"Automatic differentiation does not support np.pad with mode {mode!r}. {REMEDY}")
    inside = tuple(slice(before, before + n) for (before, _), n in zip(widths, x.shape, strict=True))
    return record(np.pad(x.value, pad_width, **kwargs), (x, lambda dy: dy[inside]))


def _concatenate(arrays: Sequence[Any], axis: int | None = 0) -> Any:
    if axis is None:
        return _concatenate([np.ravel(x) for x in arrays])
    arrays = list(arrays)
    y = np.concatenate([stop_gradient(x) for x in arrays], axis)
    ends = list(accumulate(np.shape(x)[axis] for x in arrays))
    return record_jointly([y], arrays, lambda dys, _: np.split(dys[0], ends[:-1], axis))[0]


def _stack(arrays: Sequence[Any], axis: int = 0) -> Any:
    arrays = list(arrays)
    y = np.stack([stop_gradient(x) for x in arrays], axis)
    return record_jointly([y], arrays, lambda dys, _: list(np.moveaxis(dys[0], axis, 0)))[0]


def _split(function: Any, x: Any, indices_or_sections: Any, axis: int = 0) -> list[Any]:
    parts = function(x.value, indices_or_sections, axis)
    if sum(part.size for part in parts) > x.size:  # decreasing indices give parts that overlap
        return [np.take(x, at, axis) for at in function(np.arange(x.shape[axis]), indices_or_sections)]
    # The gradient gets the memory order of x, so that undoing an earlier transpose and reshape copies nothing.
    order = tuple(sorted(range(x.ndim), key=lambda i: -abs(x.value.strides[i])))
    shape = [x.shape[i] for i in order]

    def join(dys: Sequence[Any], needs: Sequence[bool]) -> list[Any]:
        dx = np.empty(shape, next(dy.dtype for dy in dys if dy is not None)).transpose(invert_permutation(order))
        for part, dy in zip(function(dx, indices_or_sections, axis), dys, strict=True):
            part[...] = 0 if dy is None else dy
        return [dx]

    return list(record_jointly(parts, [x], join))


def _subtract_neighbors(x: Any, n: int = 1, axis: int = -1) -> Any:
    before = (slice(None),) * (axis % x.ndim)
    for _ in range(n):
        x = x[(*before, slice(1, None))] - x[(*before, slice(-1))]
    return x


def _keep_triangle(function: Any, x: Any, k: int = 0) -> Any:
    return np.where(function(np.ones(x.shape[-2:], bool), k), x, 0)


def _take_or_build_diagonal(x: Any, k: int = 0) -> Any:
    if x.ndim == 2:
        return np.diagonal(x, k)
    mask = np.diag(np.ones(len(x), bool), k)
    return assign(np.zeros(mask.shape, x.dtype), mask, x)


RULES |= {function: partial(_reshape, function) for function in RESHAPES}
RULES |= {function: partial(_gather, function) for function in GATHERS}
RULES |= {function: partial(_move_axes, function) for function in (np.swapaxes, np.moveaxis)}
RULES |= {function: partial(_split, function) for function in (np.split, np.array_split)}
RULES |= {function: partial(_keep_triangle, function) for function in (np.tril, np.triu)}
RULES |= {
    np.transpose: lambda x, axes=None: x.transpose(axes),
    np.broadcast_to: lambda x, shape: record(np.broadcast_to(x.value, shape), (x, pass_through)),
    np.concatenate: _concatenate,
    np.stack: _stack,
    np.hstack: lambda arrays: _concatenate([np.atleast_1d(x) for x in arrays], int(np.ndim(arrays[0]) > 1)),
    np.vstack: lambda arrays: _concatenate([np.atleast_2d(x) for x in arrays]),
    np.column_stack: lambda arrays: _concatenate([x[:, None] if x.ndim == 1 else x for x in arrays], 1),
    np.pad: _pad,
    np.roll: _roll,
    np.diff: _subtract_neighbors,
    np.diag: _take_or_build_diagonal,
    np.sort: lambda x, axis=-1: np.take_along_axis(x, np.argsort(x, axis, "stable"), axis),
}
