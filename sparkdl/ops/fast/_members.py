"""Numba kernels for `sparkdl.ops.members`."""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import Real2, supports_dtypes
from sparkdl.compiled.kernels import Real3, kernel_without_fastmath
from sparkdl.compiled.simd import count_lanes, fill_vector, get_pointer, load_vector, store_vector
from sparkdl.ops.scratch import allocate_aligned


def scale_copies(x: Array, scales: Array) -> Any:
    """Multiply the batch x (N, D) by each ensemble member's scales (K, D), giving (N, K, D)."""
    if not supports_dtypes(x, scales) or x.shape[1:] != scales.shape[1:]:
        return NotImplemented
    y = allocate_aligned((len(x), *scales.shape), x.dtype)
    _scale_copies(np.ascontiguousarray(x), np.ascontiguousarray(scales), y)
    return y


def scale_copies_grad(x: Array, scales: Array, dy: Array) -> Any:
    """Return the gradients of `scale_copies` with respect to x and the scales, given dy (N, K, D)."""
    if not supports_dtypes(x, scales, dy) or x.shape[1:] != scales.shape[1:] or dy.shape != (len(x), *scales.shape):
        return NotImplemented
    dx, dscales = allocate_aligned(x.shape, x.dtype), np.zeros(scales.shape, x.dtype)
    _sum_copy_grads(np.ascontiguousarray(x), np.ascontiguousarray(scales), np.ascontiguousarray(dy), dx, dscales)
    return dx, dscales


@kernel_without_fastmath
def _scale_copies(x: Real2, scales: Real2, y: Real3) -> None:
    members, width = scales.shape
    for n in range(len(x)):
        for d in range(0, width, count_lanes(x)):
            value = load_vector(get_pointer(x) + (n * width + d), width - d)
            for k in range(members):
                scale = load_vector(get_pointer(scales) + (k * width + d), width - d)
                store_vector(get_pointer(y) + ((n * members + k) * width + d), value * scale, width - d)


@kernel_without_fastmath
def _sum_copy_grads(x: Real2, scales: Real2, dy: Real3, dx: Real2, dscales: Real2) -> None:
    members, width = scales.shape
    for n in range(len(x)):
        for d in range(0, width, count_lanes(x)):
            value = load_vector(get_pointer(x) + (n * width + d), width - d)
            total = fill_vector(x, 0)
            for k in range(members):
                grad = load_vector(get_pointer(dy) + ((n * members + k) * width + d), width - d)
                total = total + grad * load_vector(get_pointer(scales) + (k * width + d), width - d)
                dscale = get_pointer(dscales) + (k * width + d)
                store_vector(dscale, load_vector(dscale, width - d) + value * grad, width - d)
            store_vector(get_pointer(dx) + (n * width + d), total, width - d)
