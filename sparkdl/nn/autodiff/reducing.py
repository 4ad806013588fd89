"""Derivatives of NumPy's reductions and products."""

from __future__ import annotations

import math
import string
from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidTypeError
from sparkdl.nn.autodiff.traced import REMEDY, RULES, record, record_jointly, stop_gradient


def list_axes(axis: Any, ndim: int) -> Shape:
    """Return the non-negative axes that the `axis` of a reduction stands for."""
    if axis is None:
        return tuple(range(ndim))
    return tuple(a % ndim for a in (axis if isinstance(axis, tuple | list) else (axis,)))


def _keep_axes(shape: Shape, axis: Any) -> Shape:
    """Return the shape of a reduction with `keepdims`."""
    axes = list_axes(axis, len(shape))
    return tuple(1 if i in axes else n for i, n in enumerate(shape))


def _count_terms(shape: Shape, axis: Any) -> int:
    return math.prod(shape[i] for i in list_axes(axis, len(shape)))


def _sum(x: Any, axis: Any = None, dtype: Any = None, *, keepdims: bool = False) -> Any:
    shape = x.shape
    y = x.value.sum(axis, dtype, keepdims=keepdims)
    return record(y, (x, lambda dy: np.broadcast_to(dy.reshape(_keep_axes(shape, axis)), shape)))


def _mean(x: Any, axis: Any = None, dtype: Any = None, *, keepdims: bool = False) -> Any:
    return _sum(x, axis, dtype, keepdims=keepdims) / x.dtype.type(_count_terms(x.shape, axis))


def _average(x: Any, axis: int | None = None, weights: Any = None) -> Any:
    if weights is None:
        return np.mean(x, axis)
    if np.shape(weights) != np.shape(x):
        return np.moveaxis(x, axis or 0, -1) @ weights / np.sum(weights)
    return np.sum(x * weights, axis) / np.sum(weights, axis)


def _var(x: Any, axis: Any = None, *, ddof: float = 0, keepdims: bool = False) -> Any:
    squares = np.square(x - _mean(x, axis, keepdims=True))
    return _sum(squares, axis, keepdims=keepdims) / x.dtype.type(_count_terms(x.shape, axis) - ddof)


def _take_root(x: Any) -> Any:
    """Compute a square root whose gradient at 0 is 0, as the gradients of a norm and a standard deviation are."""
    value = x.value
    y = value**0.5
    return record(y, (x, lambda dy: dy * y / np.where(value == 0, 1, 2 * value)))


def _norm(x: Any, ord: Any = None, axis: Any = None, keepdims: bool = False) -> Any:
    if ord not in (None, "fro") and len(list_axes(axis, x.ndim)) != 1:
        raise InvalidTypeError(f"Automatic differentiation does not support the matrix norm {ord!r}. {REMEDY}")
    if ord in (None, "fro", 2):
        return _take_root(_sum(np.square(x), axis, keepdims=keepdims))
    if ord == 0:
        return np.linalg.norm(x.value, 0, axis, keepdims)
    if math.isinf(ord):
        return _find_extremum(np.max if ord > 0 else np.min, abs(x), axis, keepdims=keepdims)
    value = x.value
    y = np.linalg.norm(value, ord, axis, keepdims)

    def scale_by_share(dy: Array) -> Any:
        shape = _keep_axes(value.shape, axis)
        norm = y.reshape(shape)
        is_smooth = (value != 0) & (norm != 0)  # elsewhere the gradient is 0, as in PyTorch
        shares = np.divide(abs(value), norm, out=np.ones_like(value), where=is_smooth)
        return dy.reshape(shape) * is_smooth * np.sign(value) * shares ** (ord - 1)

    return record(y, (x, scale_by_share))


def _find_extremum(function: Any, x: Any, axis: Any = None, *, keepdims: bool = False) -> Any:
    value = x.value
    y = function(value, axis, keepdims=keepdims)

    def share_among_ties(dy: Array) -> Any:
        shape = _keep_axes(value.shape, axis)
        ties = value == y.reshape(shape)
        return ties * (dy.reshape(shape) / ties.sum(axis, dy.dtype, keepdims=True))

    return record(y, (x, share_among_ties))


def _prod(x: Any, axis: Any = None, *, keepdims: bool = False) -> Any:
    value = x.value

    def multiply_others(dy: Array) -> Any:
        zeros = value == 0
        nonzero = np.where(zeros, 1, value)
        has_other_zero = zeros.sum(axis, keepdims=True) > zeros
        others = np.where(has_other_zero, 0, nonzero.prod(axis, keepdims=True) / nonzero)
        return dy.reshape(_keep_axes(value.shape, axis)) * others

    return record(value.prod(axis, keepdims=keepdims), (x, multiply_others))


def _cumsum(x: Any, axis: int | None = None) -> Any:
    if axis is None:
        return _cumsum(x.reshape(-1), 0)
    return record(x.value.cumsum(axis), (x, lambda dy: np.flip(np.flip(dy, axis).cumsum(axis), axis)))


def _cumprod(x: Any, axis: int | None = None) -> Any:
    if axis is None:
        return _cumprod(x.reshape(-1), 0)
    value = np.moveaxis(x.value, axis, 0)
    y = value.cumprod(0)

    def backpropagate(dy: Array) -> Array:
        # A recurrence instead of a division by x, which may be 0.
        dx = np.moveaxis(dy, axis, 0).copy()
        for i in range(len(dx) - 1, 0, -1):
            dx[i - 1] += dx[i] * value[i]
        dx[1:] *= y[:-1]
        return np.moveaxis(dx, 0, axis)

    return record(np.moveaxis(y, 0, axis), (x, backpropagate))


def _matmul(a: Any, b: Any) -> Any:
    u = np.asarray(stop_gradient(a))
    v = np.asarray(stop_gradient(b))
    if v.ndim == 1:
        return (a @ np.expand_dims(b, 1))[..., 0]
    if u.ndim == 1:
        return (np.expand_dims(a, 0) @ b)[..., 0, :]
    if u.ndim > 2 and v.ndim == 2:  # one product, instead of a sum of one per sample for the gradient of b
        rows = np.reshape(a, (math.prod(u.shape[:-1]), u.shape[-1]))
        return (rows @ b).reshape(*u.shape[:-1], v.shape[1])
    # NumPy computes x @ x.T with the BLAS's symmetric product, which is slow for stacks of small matrices.
    is_symmetric = u.ndim > 2 and u.shape[-2] == v.shape[-1] and u.ctypes.data == v.ctypes.data
    y = u @ (v.copy("K") if is_symmetric else v)

    def differentiate_right(dy: Array) -> Any:
        if v.strides[-2] < v.strides[-1]:  # the gradient of a transposed view gets the same memory order
            return (dy.swapaxes(-1, -2) @ u).swapaxes(-1, -2)
        return u.swapaxes(-1, -2) @ dy

    return record(y, (a, lambda dy: dy @ v.swapaxes(-1, -2)), (b, differentiate_right))


def _tensordot(a: Any, b: Any, axes: Any = 2) -> Any:
    left, right = (range(-axes, 0), range(axes)) if isinstance(axes, int) else map(np.atleast_1d, axes)
    a = np.moveaxis(a, list(left), range(-len(left), 0))
    b = np.moveaxis(b, list(right), range(len(right)))
    rows = a.shape[: a.ndim - len(left)]
    columns = b.shape[len(right) :]
    terms = math.prod(b.shape[: len(right)])
    return (a.reshape(math.prod(rows), terms) @ b.reshape(terms, math.prod(columns))).reshape((*rows, *columns))


def _dot(a: Any, b: Any) -> Any:
    if np.ndim(a) == 0 or np.ndim(b) == 0:
        return a * b
    return _tensordot(a, b, (-1, max(np.ndim(b) - 2, 0)))


def _parse_subscripts(subscripts: str, ndims: Sequence[int]) -> tuple[list[str], str]:
    """Return the subscripts of each operand and of the output, with letters in place of an ellipsis."""
    left, arrow, output = subscripts.replace(" ", "").partition("->")
    terms = left.split(",")
    counts = [ndim - len(term.replace("...", "")) for term, ndim in zip(terms, ndims, strict=True)]
    spare = "".join(c for c in string.ascii_letters if c not in left)[: max(counts)]
    if not arrow:
        output = "..." + "".join(sorted(c for c in left if c.isalpha() and left.count(c) == 1))
    terms = [term.replace("...", spare[len(spare) - count :]) for term, count in zip(terms, counts, strict=True)]
    return terms, output.replace("...", spare)


def _einsum(subscripts: str, *operands: Any, optimize: Any = False) -> Any:
    values = [np.asarray(stop_gradient(x)) for x in operands]
    terms, output = _parse_subscripts(subscripts, [value.ndim for value in values])
    optimize = bool(optimize)

    def differentiate(i: int, dy: Array) -> Any:
        letters = "".join(dict.fromkeys(terms[i]))
        lengths = dict(zip(terms[i], values[i].shape, strict=True))
        others = [output, *terms[:i], *terms[i + 1 :]]
        known = "".join(c for c in letters if c in "".join(others))
        dx = np.einsum(f"{','.join(others)}->{known}", dy, *values[:i], *values[i + 1 :], optimize=optimize)
        dx = np.expand_dims(dx, tuple(axis for axis, c in enumerate(letters) if c not in known))
        dx = dx.sum(tuple(axis for axis, c in enumerate(letters) if lengths[c] == 1), keepdims=True)
        if letters == terms[i]:
            return np.broadcast_to(dx, values[i].shape)
        full = np.zeros_like(values[i])
        np.einsum(f"{terms[i]}->{letters}", full)[...] = dx  # a writable view of the diagonal
        return full

    def backward(dys: Sequence[Any], needs: Sequence[bool]) -> list[Any]:
        return [differentiate(i, dys[0]) if need else None for i, need in enumerate(needs)]

    return record_jointly([np.asarray(np.einsum(subscripts, *values, optimize=optimize))], operands, backward)[0]


RULES |= {function: partial(_find_extremum, function) for function in (np.max, np.amax, np.min, np.amin)}
RULES |= {
    np.sum: _sum,
    np.mean: _mean,
    np.average: _average,
    np.var: _var,
    np.std: lambda *args, **kwargs: _take_root(_var(*args, **kwargs)),
    np.linalg.norm: _norm,
    np.prod: _prod,
    np.cumsum: _cumsum,
    np.cumprod: _cumprod,
    np.trace: lambda *args, **kwargs: np.diagonal(*args, **kwargs).sum(-1),
    np.matmul: _matmul,
    np.tensordot: _tensordot,
    np.dot: _dot,
    np.outer: lambda a, b: np.ravel(a)[:, None] * np.ravel(b),
    np.einsum: _einsum,
}
