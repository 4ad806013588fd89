"""Operators that read or write elements at computed indices."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import reduce
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.errors import InvalidRowError
from sparkdl.nn.autodiff.traced import assign, pass_through, record, record_jointly, stop_gradient
from sparkdl.nn.operators.registry import OPERATORS, register
from sparkdl.ops.embedding import embed, embed_grad, scatter_columns
from sparkdl.ops.embedding_bag import sum_bags, sum_bags_grad

MIN_ROWS = 16  # with fewer rows, listing the positions within a row costs more than it saves


def _to_key(indices: Sequence[Any]) -> tuple[Any, ...]:
    return tuple(slice(None) if index is None else index for index in indices)


def _to_key_along(index: Array, dim: int) -> tuple[Any, ...]:
    key: list[Any] = list(np.indices(index.shape, sparse=True))
    key[dim] = index
    return tuple(key)


def _add_at(x: Any, key: Any, values: Any) -> Any:
    y = np.array(stop_gradient(x))
    np.add.at(y, key, stop_gradient(values))
    return record(y, (x, pass_through), (values, lambda dy: dy[key]))


def _check_indices(indices: Array, size: int, subject: str) -> None:
    for index in (indices.min(initial=0), indices.max(initial=0)):
        if not 0 <= index < size:
            raise InvalidRowError(
                f"{subject} takes integers in 0..{size - 1}; got {index}. Encode the values as indices, or enlarge the "
                "layer."
            )


@register("unsafe_index")
def _index(x: Any, indices: Sequence[Any]) -> Any:
    key = _to_key(indices)
    first = sum(index is None for index in indices)
    is_trailing = 0 < first < len(key) == x.ndim and all(index is None for index in indices[:first])
    if is_trailing and math.prod(x.shape[:first]) >= MIN_ROWS and stop_gradient(x).flags.c_contiguous:
        return _take_columns(x, first, key[first:])
    return x[key[0] if len(key) == 1 else key]


def _take_columns(x: Any, first: int, key: tuple[Any, ...]) -> Any:
    """Index the axes from `first` on. All rows of the earlier axes share one list of positions."""
    shape = x.shape
    rows = math.prod(shape[:first])
    width = math.prod(shape[first:])
    positions = np.arange(width).reshape(shape[first:])[key]
    at = positions.flatten()
    y = stop_gradient(x).reshape(rows, width).take(at, axis=1).reshape(shape[:first] + positions.shape)

    def scatter(dy: Array) -> Array:
        return scatter_columns(dy.reshape(rows, len(at)), at, width).reshape(shape)

    return record(y, (x, scatter))


@register()
def _index_select(x: Any, dim: int, index: Array) -> Any:
    return x[(*(slice(None),) * (dim % x.ndim), index.reshape(-1))]


@register()
def _gather(x: Any, dim: int, index: Array) -> Any:
    _check_indices(index, x.shape[dim], "gather")
    return x[_to_key_along(index, dim)]


@register()
def _index_put(x: Any, indices: Sequence[Any], values: Any, accumulate: bool) -> Any:
    return (_add_at if accumulate else assign)(x, _to_key(indices), values)


@register()
def _scatter(x: Any, dim: int, index: Array, src: Any, value: float | None) -> Any:
    return assign(x, _to_key_along(index, dim), value if src is None else src[tuple(map(slice, index.shape))])


@register()
def _scatter_add(x: Any, dim: int, index: Array, src: Any) -> Any:
    return _add_at(x, _to_key_along(index, dim), src[tuple(map(slice, index.shape))])


@register()
def _index_add(x: Any, dim: int, index: Array, source: Any, alpha: float) -> Any:
    return _add_at(x, (*(slice(None),) * (dim % x.ndim), index), alpha * source)


@register()
def _number_elements(x: Any) -> Any:
    """Return each element's position in C order. A view of the result tells which elements that view of x has."""
    return np.arange(x.size).reshape(x.shape)


@register()
def _put(x: Any, index: Array, source: Any) -> Any:
    return assign(x.reshape(-1), index, source.reshape(index.shape)).reshape(x.shape)


@register()
def _put_into_view(x: Any, views: Sequence[Sequence[Any]], source: Any) -> Any:
    """Return a copy of x with `source` written into a view. `views` lists the operators and arguments of that view."""

    def take(array: Array) -> Array:
        return reduce(lambda base, view: OPERATORS[view[0]](base, *view[1:]), views, array)

    def backward(dys: Sequence[Any], needs: Sequence[bool]) -> list[Any]:
        dx = np.array(dys[0])
        dsource = np.array(take(dx)).reshape(shape)
        take(dx)[...] = 0
        return [dx, dsource]

    value = stop_gradient(x)
    shape = source.shape
    if take(value) is value and source.dtype == x.dtype:
        return source.reshape(x.shape)
    y = np.array(value)
    take(y)[...] = stop_gradient(source).reshape(take(y).shape)
    return record_jointly([y], [x, source], backward)[0] if y.dtype.kind == "f" else y


@register()
def _one_hot(x: Array, num_classes: int) -> Any:
    _check_indices(x, num_classes, "one_hot")
    return (x[..., None] == np.arange(num_classes)).astype(np.int64)


@register()
def _bucketize(x: Any, boundaries: Any, right: bool) -> Any:
    return np.searchsorted(stop_gradient(boundaries), stop_gradient(x), "right" if right else "left")


@register()
def _embedding(weight: Any, indices: Array, padding_idx: int) -> Any:
    size, dim = weight.shape
    _check_indices(indices, size, f"An embedding of {size} rows")
    at = indices.reshape(-1).astype(np.intp, copy=False)

    def scatter(dy: Array) -> Any:
        kept: Any = slice(None) if padding_idx < 0 else at != padding_idx
        return lambda total: embed_grad(total.get_initialized_array(), at[kept], dy.reshape(len(at), dim)[kept])

    return record(embed(stop_gradient(weight), at).reshape(*indices.shape, dim), (weight, scatter))


@register()
def _embedding_bag(
    weight: Any,
    indices: Array,
    offsets: Array,
    mode: int,
    per_sample_weights: Any,
    include_last_offset: bool,
    padding_idx: int | None,
) -> Any:
    """Reduce bags of embeddings by their sum (mode 0), mean (1) or maximum (2). Padding is in no bag."""
    bounds = offsets if include_last_offset else np.append(offsets, len(indices))
    is_constant = per_sample_weights is None or isinstance(per_sample_weights, np.ndarray)
    is_partition = bounds[0] == 0 and bounds[-1] == len(indices) and (bounds[1:] >= bounds[:-1]).all()
    if mode != 2 and is_constant and is_partition:
        return [_sum_bags(weight, indices, bounds, bool(mode), per_sample_weights, padding_idx)]
    places = bounds[:-1, None] + np.arange(np.diff(bounds).max(initial=1))
    is_member = places < bounds[1:, None]
    places = np.where(is_member, places, 0)
    if padding_idx is not None:
        is_member &= indices[places] != padding_idx
    rows = _embedding(weight, indices[places], -1)
    if per_sample_weights is not None:
        rows = rows * per_sample_weights[places][..., None]
    counts = is_member.sum(1, keepdims=True)
    if mode == 2:
        return [np.where(counts > 0, np.where(is_member[..., None], rows, -np.inf).max(1), 0)]
    total = np.where(is_member[..., None], rows, 0).sum(1)
    return [total / np.maximum(counts, 1).astype(total.dtype) if mode else total]


def _sum_bags(table: Any, indices: Array, bounds: Array, is_mean: bool, weights: Any, padding_idx: int | None) -> Any:
    """Sum or average the embeddings of each bag. Bag n consists of `indices[bounds[n] : bounds[n + 1]]`."""
    _check_indices(indices, len(table), f"An embedding of {len(table)} rows")
    factors = np.ones(len(indices), table.dtype) if weights is None else weights.astype(table.dtype)
    if padding_idx is not None:
        factors[indices == padding_idx] = 0
    if is_mean:
        owners = np.repeat(np.arange(len(bounds) - 1), np.diff(bounds))
        factors /= np.bincount(owners, factors).clip(1)[owners]
    bags = (bounds.astype(np.int64, copy=False), indices.astype(np.int64, copy=False), factors)

    def scatter(dy: Array) -> Any:
        return lambda total: sum_bags_grad(total.get_initialized_array(), *bags, dy)

    return record(sum_bags(stop_gradient(table), *bags), (table, scatter))
