"""Per-channel sums and batch normalization.

x, y, dy and dx have shape (N, ..., C), and each channel is reduced over its n values. Statistics are returned as
float64 sums, so synchronized batch normalization only needs an allreduce between two of these functions.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.compiled import dispatch_to
from sparkdl.ops.activation import activate_in_place, backpropagate_activation

Gate = tuple[Array, Array]

ROW_ELEMENTS = 1024  # pixels are merged into rows of up to this length, because NumPy is slow on short rows
BLOCK_ELEMENTS = 1 << 17  # a block and its temporaries stay in the cache


@dispatch_to("sparkdl.ops.fast.norm")
def channel_sum(x: Array) -> Array:
    """Sum x (N, ..., C) over all but the channel axis, in the dtype of x."""
    return sum_merged_pixels(merge_pixels_into_rows(x).sum(axis=0), x.shape[-1])


@dispatch_to("sparkdl.ops.fast.norm")
def sum_axes(x: Array, axes: Shape, factors: Array | None = None) -> Array:
    """Sum x, or its product with `factors`, over some non-negative axes. The result keeps them, with the length 1."""
    total: Array = (x if factors is None else x * factors).sum(axes, keepdims=True)
    return total


@dispatch_to("sparkdl.ops.fast.norm")
def channel_sums_and_square_sums(x: Array) -> Array:
    """Return the per-channel sums of x and x^2, shape (2, C), for x (N, ..., C).

    To avoid cancellation when the variance is small relative to the mean, the differences d = x - p from a pivot p are
    summed. Then sum x = n p + sum d and sum x^2 = n p^2 + 2 p sum d + sum d^2, in float64.
    """
    c = x.shape[-1]
    n, wide = x.size // c, merge_pixels_into_rows(x)
    p = channel_sum(x[:1]) / max(1, x[:1].size // c)
    sums, pivot = np.zeros((2, wide.shape[1])), tile_channels(p, wide)
    for (block,) in _iter_cache_blocks(wide):
        d = block - pivot
        sums += d.sum(axis=0), np.einsum("rc,rc->c", d, d)
    d1, d2 = sum_merged_pixels(sums, c)
    p = p.astype(np.float64)
    return np.stack((n * p + d1, (n * p + 2 * d1) * p + d2))


def compute_mean_var(sums: Array, n: int) -> tuple[Array, Array]:
    """Convert moment sums (2, C) over n values to the mean and biased variance. Both are 0 if n = 0."""
    mean, square = sums / max(1, n)
    return mean, np.maximum(square - mean * mean, 0)


@dispatch_to("sparkdl.ops.fast.norm")
def batch_norm(
    x: Array, mean: Array, scale: Array, shift: Array, relu: bool = False, *, activation: str | None = None
) -> Array:
    """Compute y = (x - mean) scale + shift with per-channel vectors (C,), followed by ReLU or another activation."""
    wide = merge_pixels_into_rows(x)
    y = np.empty_like(wide)
    m, a, b = (tile_channels(v, wide) for v in (mean, scale, shift))
    for block, out in _iter_cache_blocks(wide, y):
        np.subtract(block, m, out=out)
        out *= a
        out += b
        activate_in_place(out, "relu" if relu else activation)
    return y.reshape(x.shape)


@dispatch_to("sparkdl.ops.fast.norm")
def activation_grad_and_sums(
    x: Array, dy: Array, mean: Array, gate: Gate, activation: str, overwrite: bool
) -> tuple[Array, Array]:
    """Backpropagate through the activation of `batch_norm`. Return that gradient and its `batch_norm_grad_sums`.

    `gate` holds the scale and the shift. With `overwrite`, the gradient may reuse the memory of dy.
    """
    dz = backpropagate_activation(batch_norm(x, mean, *gate), dy, activation)
    return dz, batch_norm_grad_sums(x, dz, mean)


@dispatch_to("sparkdl.ops.fast.norm")
def batch_norm_grad_sums(x: Array, dy: Array, mean: Array, relu: Gate | None = None) -> Array:
    """Return the per-channel sums of dy and dy (x - mean), shape (2, C).

    For a fused ReLU, pass `relu` = (scale, shift); dy is then masked where the output was not positive.
    """
    wide = merge_pixels_into_rows(x)
    m, sums = tile_channels(mean, wide), np.zeros((2, wide.shape[1]))
    gate = None if relu is None else [tile_channels(v, wide) for v in relu]
    for block, d in _iter_cache_blocks(wide, merge_pixels_into_rows(dy)):
        centered = block - m
        d = _mask_relu_grad(d, centered, gate)
        sums += d.sum(axis=0), np.einsum("rc,rc->c", centered, d)
    return sum_merged_pixels(sums, x.shape[-1])


@dispatch_to("sparkdl.ops.fast.norm")
def batch_norm_grad(
    x: Array,
    dy: Array,
    mean: Array,
    inv: Array,
    scale: Array,
    sums: Array,
    n: int,
    relu: Gate | None = None,
    *,
    overwrite: bool = False,
) -> Array:
    """Compute the input gradient of batch normalization from `batch_norm_grad_sums` over n values.

    dx = scale (dy - sum(dy) / n - (x - mean) inv^2 sum(dy (x - mean)) / n), inv = 1 / sqrt(var + eps) (C,)
    (Ioffe & Szegedy 2015, section 3). With `overwrite`, the result may reuse the memory of dy.
    """
    wide = merge_pixels_into_rows(x)
    dx = np.empty_like(wide)
    offset, slope = sums / max(1, n) * (np.ones_like(inv), inv**2)
    m, a, k, c = (tile_channels(v, wide) for v in (mean, scale, slope * scale, offset * scale))
    gate = None if relu is None else [tile_channels(v, wide) for v in relu]
    for block, d, out in _iter_cache_blocks(wide, merge_pixels_into_rows(dy), dx):
        centered = block - m
        np.multiply(_mask_relu_grad(d, centered, gate), a, out=out)
        centered *= k
        out -= centered
        out -= c
    return dx.reshape(x.shape)


def _mask_relu_grad(dy: Array, centered: Array, scale_and_shift: list[Array] | None) -> Array:
    """Zero the gradient `dy` where the fused ReLU was inactive. `scale_and_shift` is None if there is no ReLU."""
    return dy if scale_and_shift is None else dy * (centered * scale_and_shift[0] + scale_and_shift[1] > 0)


def merge_pixels_into_rows(x: Array) -> Array:
    """Reshape (N, ..., C) to (n / r, r C), merging r pixels per row so that the rows vectorize well."""
    c = x.shape[-1]
    n = x.size // c
    r = math.gcd(n, 1 << max(0, (ROW_ELEMENTS // c).bit_length() - 1)) or 1
    return x.reshape(n // r, r * c)


def tile_channels(v: Array, wide: Array) -> Array:
    """Repeat a per-channel vector (C,) so that it broadcasts against rows that hold r pixels each (..., r C).

    `v` is the vector, and `wide` holds the rows. The result has the dtype of the rows.
    """
    row = np.empty((wide.shape[-1] // len(v), len(v)), wide.dtype)
    row[...] = v  # three times faster than np.tile, which matters for small layers
    return row.reshape(-1)


def sum_merged_pixels(rows: Array, c: int) -> Array:
    """Sum rows that hold r pixels each (..., r C) over their pixels, giving (..., C).

    `c` is the number of channels C.
    """
    total: Array = rows.reshape(*rows.shape[:-1], -1, c).sum(axis=-2)
    return total


def _iter_cache_blocks(*arrays: Array) -> Iterator[tuple[Array, ...]]:
    """Yield matching cache-sized row blocks of the arrays."""
    rows, length = arrays[0].shape
    step = max(1, BLOCK_ELEMENTS // length)
    for start in range(0, rows, step):
        yield tuple(a[start : start + step] for a in arrays)
