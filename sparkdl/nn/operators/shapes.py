"""Operators that reshape, slice, join and pad. All but the last two kinds return views."""

from __future__ import annotations

import operator
from collections.abc import Sequence
from typing import Any

import numpy as np

from sparkdl.nn.autodiff.traced import invert_permutation
from sparkdl.nn.operators.registry import OPERATORS, find_memory_order, register
from sparkdl.ops.pad import NUMPY_MODES

# Python arithmetic on the lengths of axes.
SIZE_FUNCTIONS = ("add", "sub", "mul", "floordiv", "truediv", "mod", "pow", "neg", "eq", "ne", "lt", "le", "gt", "ge")

OPERATORS |= {f"size_{name}": getattr(operator, name) for name in SIZE_FUNCTIONS}
OPERATORS |= {"size_sym_max": max, "size_sym_min": min, "size_sym_float": float, "getitem": operator.getitem}


@register()
def _sym_size(x: Any, dim: int) -> Any:
    return x.shape[dim]


@register()
def _sym_numel(x: Any) -> Any:
    return x.size


@register()
def _reshape(x: Any, shape: Sequence[int]) -> Any:
    return x.reshape(shape)


@register()
def _permute(x: Any, dims: Sequence[int]) -> Any:
    return x.transpose(dims)


@register("swapdims")
def _transpose(x: Any, dim0: int, dim1: int) -> Any:
    order = list(range(x.ndim))
    order[dim0], order[dim1] = order[dim1], order[dim0]
    return x.transpose(order)


@register("numpy_T")
def _t(x: Any) -> Any:
    return x.T


@register()
def _expand(x: Any, size: Sequence[int]) -> Any:
    own = (1,) * (len(size) - x.ndim) + x.shape
    shape = tuple(kept if n == -1 else n for n, kept in zip(size, own, strict=True))
    return x if shape == x.shape else np.broadcast_to(x, shape)


@register()
def _expand_as(x: Any, other: Any) -> Any:
    return np.broadcast_to(x, other.shape)


def _index_axis(x: Any, dim: int, key: Any) -> Any:
    return x[(*(slice(None),) * (dim % x.ndim), key, ...)]


@register()
def _select(x: Any, dim: int, index: int) -> Any:
    return _index_axis(x, dim, index)


@register()
def _slice(x: Any, dim: int, start: int | None, end: int | None, step: int) -> Any:
    key = slice(start, end, step)
    return x if len(range(x.shape[dim])[key]) == x.shape[dim] else _index_axis(x, dim, key)


@register()
def _split_with_sizes(x: Any, split_sizes: Sequence[int], dim: int) -> Any:
    return np.split(x, np.cumsum(split_sizes[:-1], dtype=int), dim)


@register()
def _split(x: Any, split_size: int | Sequence[int], dim: int) -> Any:
    if isinstance(split_size, Sequence):
        return _split_with_sizes(x, split_size, dim)
    return np.split(x, range(split_size, x.shape[dim], split_size or 1), dim)


@register("unsafe_chunk")
def _chunk(x: Any, chunks: int, dim: int) -> Any:
    return _split(x, -(-x.shape[dim] // chunks), dim) if x.shape[dim] else [x] * chunks


@register()
def _unbind(x: Any, dim: int) -> Any:
    return [part.squeeze(dim) for part in np.split(x, x.shape[dim], dim)] if x.shape[dim] else []


@register()
def _diagonal(x: Any, offset: int, dim1: int, dim2: int) -> Any:
    return np.diagonal(x, offset, dim1, dim2)


@register()
def _unfold(x: Any, dimension: int, size: int, step: int) -> Any:
    windows = np.lib.stride_tricks.sliding_window_view(x, size, dimension)
    return _index_axis(windows, dimension % x.ndim, slice(None, None, step))


@register()
def _flip(x: Any, dims: Sequence[int]) -> Any:
    return x[tuple(slice(None, None, -1 if i in dims or i - x.ndim in dims else 1) for i in range(x.ndim))]


@register("concat", "concatenate")
def _cat(tensors: Sequence[Any], dim: int) -> Any:
    # PyTorch skips empty vectors, whatever the shape of the other tensors.
    return np.concatenate([x for x in tensors if x.shape != (0,)] or tensors, dim)


@register()
def _stack(tensors: Sequence[Any], dim: int) -> Any:
    return np.stack(tensors, dim)


@register()
def _repeat(x: Any, repeats: Sequence[int]) -> Any:
    shape = (1,) * (len(repeats) - x.ndim) + x.shape
    pairs = list(zip(repeats, shape, strict=True))
    copies = np.broadcast_to(x.reshape([m for n in shape for m in (1, n)]), [m for pair in pairs for m in pair])
    return copies.reshape([times * n for times, n in pairs])


@register()
def _roll(x: Any, shifts: Sequence[int], dims: Sequence[int]) -> Any:
    return np.roll(x, shifts, dims or None)


@register()
def _tril(x: Any, diagonal: int) -> Any:
    return np.tril(x, diagonal)


@register()
def _triu(x: Any, diagonal: int) -> Any:
    return np.triu(x, diagonal)


@register("constant_pad_nd")
def _pad(x: Any, pad: Sequence[int], mode: str | None, value: float | None) -> Any:
    widths = [(0, 0)] * (x.ndim - len(pad) // 2) + list(zip(pad[-2::-2], pad[::-2], strict=True))
    if min(pad) < 0:
        x = x[tuple(slice(max(-before, 0), min(after, 0) or None) for before, after in widths)]
        widths = [(max(before, 0), max(after, 0)) for before, after in widths]
    order = find_memory_order(x)  # np.pad would put the channels of channels-last memory first
    options: Any = {"mode": NUMPY_MODES[mode]} if mode in NUMPY_MODES else {"constant_values": value or 0}
    return np.pad(x.transpose(order), [widths[axis] for axis in order], **options).transpose(invert_permutation(order))
