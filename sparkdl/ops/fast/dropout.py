"""Numba kernels for `sparkdl.ops.dropout`."""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import Real1, kernel, supports_dtypes
from sparkdl.compiled.kernels import Bool1, Real
from sparkdl.compiled.simd import (
    count_lanes,
    fill_vector,
    get_pointer,
    load_bytes_as_vector,
    load_vector,
    select_if_greater,
    store_vector,
)
from sparkdl.ops.scratch import allocate_aligned, reuse_or_allocate


def apply_dropout(x: Array, kept: Array, rate: float) -> Any:
    """Apply dropout: zero x where the mask `kept` is False, and scale the rest by 1 / (1 - rate)."""
    if not supports_dtypes(x) or kept.shape != x.shape or kept.dtype != bool:
        return NotImplemented
    y = allocate_aligned(x.shape, x.dtype)
    _apply_dropout_mask(x.ravel(), kept.ravel(), _compute_scale(x, rate), 0, y.reshape(-1))
    return y


def relu_dropout_in_place(x: Array, kept: Array, rate: float) -> Any:
    """Compiled version of `ops.dropout.relu_dropout_in_place`."""
    if not supports_dtypes(x) or not x.flags.carray:
        return NotImplemented
    flat = x.reshape(-1)
    return _apply_dropout_mask(flat, kept.ravel(), _compute_scale(x, rate), 1, flat)


def relu_dropout_grad(y: Array, dy: Array, rate: float, overwrite: bool) -> Any:
    """Compiled version of `ops.dropout.relu_dropout_grad`."""
    if not supports_dtypes(y, dy) or y.shape != dy.shape:
        return NotImplemented
    dx = reuse_or_allocate(dy, overwrite)
    _scale_where_positive(y.ravel(), dy.ravel(), _compute_scale(y, rate), dx.reshape(-1))
    return dx


def _compute_scale(x: Array, rate: float) -> Any:
    return x.dtype.type(1 / (1 - rate) if rate < 1 else 1)


@kernel
def _apply_dropout_mask(x: Real1, kept: Bool1, scale: Real, relu: int, y: Real1) -> None:
    zero = fill_vector(x, 0)
    mask = kept.view(np.uint8)
    for i in range(0, x.size, count_lanes(x)):
        v = load_vector(get_pointer(x) + i, x.size - i)
        if relu:
            v = select_if_greater(zero, v, zero, v)  # propagates NaN
        v = v * fill_vector(x, scale) * load_bytes_as_vector(x, get_pointer(mask) + i, mask.size - i)
        store_vector(get_pointer(y) + i, v, x.size - i)


@kernel
def _scale_where_positive(y: Real1, dy: Real1, scale: Real, dx: Real1) -> None:
    zero = fill_vector(y, 0)
    for i in range(0, y.size, count_lanes(y)):
        output = load_vector(get_pointer(y) + i, y.size - i)
        grad = load_vector(get_pointer(dy) + i, y.size - i) * fill_vector(y, scale)
        store_vector(get_pointer(dx) + i, select_if_greater(output, zero, grad, zero), y.size - i)
