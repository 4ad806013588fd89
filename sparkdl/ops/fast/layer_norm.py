"""Numba kernels for layer, RMS and group normalization, which process one cache-resident row or sample at a time."""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import Real1, Real2, inline, kernel, supports_dtypes
from sparkdl.compiled.kernels import Double1, Double2, Real, Real3
from sparkdl.ops.norm import ROW_ELEMENTS, sum_merged_pixels, tile_channels
from sparkdl.ops.scratch import allocate_aligned

ROWS = 32  # rows summed in the dtype of x before the partial sum is added to a float64 total


def layer_norm(x: Array, gamma: Array, beta: Array, eps: float) -> Any:
    """Apply layer normalization to the rows of x. Return the output and each row's mean and 1 / std."""
    if not supports_dtypes(x, gamma, beta):
        return NotImplemented
    y, mean, inv = allocate_aligned(x.shape, x.dtype), np.empty((len(x), 1), x.dtype), np.empty((len(x), 1), x.dtype)
    _compute_layer_norm(np.ascontiguousarray(x), gamma, beta, x.dtype.type(eps), y, mean, inv)
    return y, mean, inv


def layer_norm_grad(x: Array, dy: Array, gamma: Array, mean: Array, inv: Array) -> Any:
    """Return the gradients of layer normalization for the input, the scale gamma and the shift beta."""
    if not supports_dtypes(x, dy, gamma, mean, inv):
        return NotImplemented
    dx, sums = allocate_aligned(x.shape, x.dtype), np.zeros((2, x.shape[1]))
    _compute_layer_norm_grad(np.ascontiguousarray(x), np.ascontiguousarray(dy), gamma, mean, inv, dx, sums)
    return dx, sums[0].astype(x.dtype), sums[1].astype(x.dtype)


def rms_norm(x: Array, gamma: Array, eps: float) -> Any:
    """Apply RMS normalization to the rows of x. Return the output and each row's 1 / RMS."""
    if not supports_dtypes(x, gamma) or gamma.shape != x.shape[1:]:
        return NotImplemented
    y = allocate_aligned(x.shape, x.dtype)
    inv = np.empty((len(x), 1), x.dtype)
    _compute_rms_norm(np.ascontiguousarray(x), np.ascontiguousarray(gamma), x.dtype.type(eps), y, inv)
    return y, inv


def rms_norm_grad(x: Array, dy: Array, gamma: Array, inv: Array) -> Any:
    """Return the gradients of RMS normalization for the input and the scale gamma."""
    if not supports_dtypes(x, dy, gamma, inv) or gamma.shape != x.shape[1:]:
        return NotImplemented
    dx = allocate_aligned(x.shape, x.dtype)
    dgamma = np.zeros(x.shape[1])
    x, dy, gamma, inv = map(np.ascontiguousarray, (x, dy, gamma, inv))
    _compute_rms_norm_grad(x, dy, gamma, inv, dx, dgamma)
    return dx, dgamma.astype(x.dtype)


def group_norm(x: Array, groups: int, gamma: Array, beta: Array, eps: float) -> Any:
    """Apply group normalization to x (samples, pixels, channels). Return the output, the mean and 1 / std."""
    if not supports_dtypes(x, gamma, beta):
        return NotImplemented
    n, _, c = x.shape
    wide = _merge_pixels_for_simd(x)
    y, mean, inv = allocate_aligned(wide.shape, x.dtype), np.empty((n, c), x.dtype), np.empty((n, c), x.dtype)
    _compute_group_norm(
        wide, groups, tile_channels(gamma, wide), tile_channels(beta, wide), x.dtype.type(eps), y, mean, inv
    )
    return y.reshape(x.shape), mean[:, None], inv[:, None]


def group_norm_grad(x: Array, dy: Array, groups: int, gamma: Array, mean: Array, inv: Array) -> Any:
    """Return the gradients of group normalization for the input, the scale gamma and the shift beta."""
    if not supports_dtypes(x, dy, gamma, mean, inv):
        return NotImplemented
    c, wide = x.shape[2], _merge_pixels_for_simd(x)
    dx, sums = allocate_aligned(wide.shape, x.dtype), np.zeros((2, wide.shape[2]))
    _compute_group_norm_grad(
        wide, _merge_pixels_for_simd(dy), groups, tile_channels(gamma, wide), mean[:, 0], inv[:, 0], dx, sums
    )
    dgamma, dbeta = sum_merged_pixels(sums, c).astype(x.dtype)
    return dx.reshape(x.shape), dgamma, dbeta


def _merge_pixels_for_simd(x: Array) -> Array:
    """Reshape (N, P, C) to (N, P / r, r C), so that rows are long enough to vectorize."""
    n, pixels, c = x.shape
    r = math.gcd(pixels, 1 << max(0, (ROW_ELEMENTS // c).bit_length() - 1))
    return np.ascontiguousarray(x).reshape(n, pixels // r, r * c)


@kernel
def _compute_layer_norm(x: Real2, gamma: Real1, beta: Real1, eps: Real, y: Real2, mean: Real2, inv_std: Real2) -> None:
    rows, width = x.shape
    zero, inv_count = x.dtype.type(0), x.dtype.type(1) / x.dtype.type(max(1, width))
    for r in range(rows):
        row, out = x[r], y[r]
        total, square = zero, zero
        for c in range(width):
            total += row[c]
        m = total * inv_count
        for c in range(width):
            d = row[c] - m
            square += d * d
        scale = x.dtype.type(1) / np.sqrt(square * inv_count + eps)
        mean[r, 0], inv_std[r, 0] = m, scale
        for c in range(width):
            out[c] = (row[c] - m) * scale * gamma[c] + beta[c]


@kernel
def _compute_layer_norm_grad(
    x: Real2, dy: Real2, gamma: Real1, mean: Real2, inv_std: Real2, dx: Real2, param_grads: Double2
) -> None:
    rows, width = x.shape
    zero, inv_count = x.dtype.type(0), x.dtype.type(1) / x.dtype.type(max(1, width))
    dgamma, dbeta, h = np.empty(width, x.dtype), np.empty(width, x.dtype), np.empty(width, x.dtype)
    for start in range(0, rows, ROWS):
        dgamma[:] = 0
        dbeta[:] = 0
        for r in range(start, min(start + ROWS, rows)):
            row, d, out = x[r], dy[r], dx[r]
            m, scale, mean_d, mean_dh = mean[r, 0], inv_std[r, 0], zero, zero
            for c in range(width):
                h[c] = (row[c] - m) * scale
            for c in range(width):
                dgamma[c] += d[c] * h[c]
                dbeta[c] += d[c]
            for c in range(width):
                mean_d += d[c] * gamma[c]
                mean_dh += d[c] * gamma[c] * h[c]
            mean_d, mean_dh = mean_d * inv_count, mean_dh * inv_count
            for c in range(width):
                out[c] = (d[c] * gamma[c] - mean_d - h[c] * mean_dh) * scale
        for c in range(width):
            param_grads[0, c] += dgamma[c]
            param_grads[1, c] += dbeta[c]


@kernel
def _compute_rms_norm(x: Real2, gamma: Real1, eps: Real, y: Real2, inv_rms: Real2) -> None:
    rows, width = x.shape
    for r in range(rows):
        row = x[r]
        out = y[r]
        square = x.dtype.type(0)
        for c in range(width):
            square += row[c] * row[c]
        scale = x.dtype.type(1) / np.sqrt(square / x.dtype.type(width) + eps)
        inv_rms[r, 0] = scale
        for c in range(width):
            out[c] = row[c] * scale * gamma[c]


@kernel
def _compute_rms_norm_grad(x: Real2, dy: Real2, gamma: Real1, inv_rms: Real2, dx: Real2, dgamma: Double1) -> None:
    rows, width = x.shape
    partial = np.empty(width, x.dtype)
    for start in range(0, rows, ROWS):
        partial[:] = 0
        for r in range(start, min(start + ROWS, rows)):
            row = x[r]
            d = dy[r]
            out = dx[r]
            scale = inv_rms[r, 0]
            total = x.dtype.type(0)
            for c in range(width):
                product = d[c] * (row[c] * scale)
                partial[c] += product
                total += product * gamma[c]
            slope = total * scale / x.dtype.type(width)
            for c in range(width):
                out[c] = (d[c] * gamma[c] - row[c] * slope) * scale
        for c in range(width):
            dgamma[c] += partial[c]


@inline
def _convert_sums_to_group_means(sums: Any, channels: int, groups: int, inv_count: Any) -> None:
    """Replace each per-channel sum in `sums` by `inv_count` times the total of its channel group, in place."""
    size = channels // groups
    for group in range(groups):
        total = inv_count * 0
        for start in range(group * size, sums.size, channels):
            for c in range(start, start + size):
                total += sums[c]
        for start in range(group * size, sums.size, channels):
            for c in range(start, start + size):
                sums[c] = total * inv_count


@kernel
def _compute_group_norm(
    x: Real3, groups: int, gamma: Real1, beta: Real1, eps: Real, y: Real3, mean: Real2, inv_std: Real2
) -> None:
    n, rows, width = x.shape
    channels = mean.shape[1]
    one, inv_count = x.dtype.type(1), x.dtype.type(groups) / x.dtype.type(max(1, rows * width))
    m, q = np.empty(width, x.dtype), np.empty(width, x.dtype)
    for image in range(n):
        m[:] = 0
        q[:] = 0
        for r in range(rows):
            row = x[image, r]
            for k in range(width):
                m[k] += row[k]
        _convert_sums_to_group_means(m, channels, groups, inv_count)
        for r in range(rows):
            row = x[image, r]
            for k in range(width):
                d = row[k] - m[k]
                q[k] += d * d
        _convert_sums_to_group_means(q, channels, groups, inv_count)
        for k in range(width):
            q[k] = one / np.sqrt(q[k] + eps)
        for c in range(channels):
            mean[image, c], inv_std[image, c] = m[c], q[c]
        for r in range(rows):
            row, out = x[image, r], y[image, r]
            for k in range(width):
                out[k] = (row[k] - m[k]) * q[k] * gamma[k] + beta[k]


@kernel
def _compute_group_norm_grad(
    x: Real3, dy: Real3, groups: int, gamma: Real1, mean: Real2, inv_std: Real2, dx: Real3, param_grads: Double2
) -> None:
    n, rows, width = x.shape
    channels, inv_count = mean.shape[1], x.dtype.type(groups) / x.dtype.type(max(1, rows * width))
    m, a, s, q = np.empty(width, x.dtype), np.empty(width, x.dtype), np.empty(width, x.dtype), np.empty(width, x.dtype)
    for image in range(n):
        for k in range(width):
            m[k], a[k] = mean[image, k % channels], inv_std[image, k % channels]
        s[:] = 0
        q[:] = 0
        for r in range(rows):
            row, d = x[image, r], dy[image, r]
            for k in range(width):
                s[k] += d[k]
                q[k] += d[k] * (row[k] - m[k])
        for k in range(width):
            q[k] *= a[k]
            param_grads[0, k] += q[k]
            param_grads[1, k] += s[k]
            q[k] *= gamma[k]
            s[k] *= gamma[k]
        _convert_sums_to_group_means(s, channels, groups, inv_count)
        _convert_sums_to_group_means(q, channels, groups, inv_count)
        for k in range(width):  # dx = d (gamma inv_std) - (x - mean) (inv_std^2 <d h>) - inv_std <d>
            q[k] *= a[k] * a[k]
            s[k] *= a[k]
            a[k] *= gamma[k]
        for r in range(rows):
            row, d, out = x[image, r], dy[image, r], dx[image, r]
            for k in range(width):
                out[k] = d[k] * a[k] - (row[k] - m[k]) * q[k] - s[k]
