"""Operators that reduce, accumulate or sort along axes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np

from sparkdl.nn.autodiff.reducing import list_axes
from sparkdl.nn.autodiff.traced import record, stop_gradient
from sparkdl.nn.operators.registry import OPERATORS, register
from sparkdl.ops.norm import sum_axes

Dims = int | Sequence[int] | None


def _to_axes(x: Any, dim: Dims) -> Any:
    """Convert ATen's dimensions to NumPy's axes. No dimensions means all of them."""
    if dim is None or x.ndim == 0:
        return None
    return dim if isinstance(dim, int) else tuple(dim) or None


def _make_reduction(function: Any) -> Callable[..., Any]:
    return lambda x, dim, keepdim: function(x, _to_axes(x, dim), keepdims=bool(keepdim))


def _make_extremum(reduce: Any, locate: Any, compare: Any) -> Callable[..., Any]:
    def find(x: Any, dim: int | None, keepdim: bool | None, other: Any) -> Any:
        if other is not None:
            return compare(x, other)
        if dim is None:
            return reduce(x)
        at = locate(x, dim, keepdims=True)
        return [part if keepdim else part.squeeze(dim) for part in (np.take_along_axis(x, at, dim), at)]

    return find


def _make_dispersion(function: Any) -> Callable[..., Any]:
    def measure(x: Any, dim: Dims, unbiased: bool | None, correction: float | None, keepdim: bool | None) -> Any:
        ddof = int(unbiased is not False) if correction is None else correction
        return function(x, _to_axes(x, dim), ddof=ddof, keepdims=bool(keepdim))

    return measure


OPERATORS |= {
    name: _make_reduction(getattr(np, name)) for name in ("all", "amax", "amin", "any", "argmax", "argmin", "prod")
}
OPERATORS |= {
    "max": _make_extremum(np.max, np.argmax, np.maximum),
    "min": _make_extremum(np.min, np.argmin, np.minimum),
    "std": _make_dispersion(np.std),
    "var": _make_dispersion(np.var),
}


@register()
def _sum(x: Any, dim: Dims, keepdim: bool | None, *, is_mean: bool = False) -> Any:
    axes = _to_axes(x, dim)
    if axes is None or x.dtype.kind != "f" or not x.size:
        reduce: Callable[..., Any] = np.mean if is_mean else np.sum
        return reduce(x, axes, keepdims=bool(keepdim))
    shape = x.shape
    total = sum_axes(stop_gradient(x), list_axes(axes, x.ndim))
    count = x.size // total.size if is_mean else 1
    y = record(total / count, (x, lambda dy: np.broadcast_to(dy / count, shape)))
    return y if keepdim else y.squeeze(axes)


OPERATORS["mean"] = partial(_sum, is_mean=True)


@register()
def _var_mean(x: Any, dim: Dims, unbiased: bool | None, correction: float | None, keepdim: bool | None) -> Any:
    return [OPERATORS["var"](x, dim, unbiased, correction, keepdim), OPERATORS["mean"](x, dim, keepdim)]


@register()
def _std_mean(x: Any, dim: Dims, unbiased: bool | None, correction: float | None, keepdim: bool | None) -> Any:
    return [OPERATORS["std"](x, dim, unbiased, correction, keepdim), OPERATORS["mean"](x, dim, keepdim)]


@register()
def _logsumexp(x: Any, dim: Dims, keepdim: bool) -> Any:
    axes = _to_axes(x, dim)
    top = stop_gradient(x).max(axes, keepdims=True)
    top = np.where(np.isfinite(top), top, 0)
    y = np.log(np.exp(x - top).sum(axes, keepdims=True)) + top
    return y if keepdim else y.squeeze(axes)


@register()
def _linalg_vector_norm(x: Any, ord: float | None, dim: Dims, keepdim: bool) -> Any:
    axes = _to_axes(x, dim)
    if ord in (None, 2) and x.dtype.kind == "f" and x.ndim:
        value = stop_gradient(x)
        norm = np.sqrt(sum_axes(value, list_axes(axes, x.ndim), value))
        y = record(norm, (x, lambda dy: value * (dy / np.where(norm == 0, np.inf, norm))))
        return y if keepdim else y.squeeze(axes)
    reduced = np.arange(x.ndim) if axes is None else np.atleast_1d(axes) % x.ndim
    kept = [n for axis, n in enumerate(x.shape) if axis not in reduced]
    vectors = np.moveaxis(x, reduced, range(-len(reduced), 0)).reshape(*kept, np.prod(np.take(x.shape, reduced)))
    y = np.linalg.norm(vectors, ord, -1)
    return np.expand_dims(y, tuple(reduced)) if keepdim else y


@register()
def _cdist(x: Any, x2: Any, p: float, compute_mode: int | None) -> Any:
    return np.linalg.norm(x[..., :, None, :] - x2[..., None, :, :], p, -1)


@register()
def _cumsum(x: Any, dim: int) -> Any:
    return np.cumsum(x, dim)


@register()
def _logcumsumexp(x: Any, dim: int) -> Any:
    if x.ndim == 0:
        return x
    value = stop_gradient(x)
    y = np.logaddexp.accumulate(value, dim)

    def sum_later_terms(dy: Any) -> Any:
        """Compute the sum of dy[j] exp(x[i] - y[j]) over j >= i for the positive dy, in logarithms."""
        terms = np.where((dy > 0) & (y > -np.inf), np.log(dy, dtype=np.float64) - y, -np.inf)
        return np.exp(value + np.flip(np.logaddexp.accumulate(np.flip(terms, dim), dim), dim))

    return record(y, (x, lambda dy: (sum_later_terms(dy) - sum_later_terms(-dy)).astype(y.dtype)))


@register()
def _cumprod(x: Any, dim: int) -> Any:
    return np.cumprod(x, dim)


@register()
def _argsort(x: Any, dim: int, descending: bool) -> Any:
    value = stop_gradient(x)
    if descending:
        value = -value if value.dtype.kind == "f" else ~value
    return np.argsort(value, dim, "stable")


@register()
def _sort(x: Any, dim: int, descending: bool) -> Any:
    return _topk(x, x.shape[dim], dim, descending)


@register()
def _topk(x: Any, k: int, dim: int, largest: bool) -> Any:
    at = _argsort(x, dim, largest).take(np.arange(k), dim)
    return [np.take_along_axis(x, at, dim), at]


@register()
def _median(x: Any, dim: int | None, keepdim: bool | None) -> Any:
    if dim is None:
        return _median(x.reshape(-1), 0, False)[0]
    at = _argsort(x, dim, False).take([(x.shape[dim] - 1) // 2], dim)
    return [part if keepdim else part.squeeze(dim) for part in (np.take_along_axis(x, at, dim), at)]
