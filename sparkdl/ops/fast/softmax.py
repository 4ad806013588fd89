"""Numba kernels for `sparkdl.ops.softmax` and `sparkdl.ops.attention`, in float32."""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import Index1, Real1, Real2, inline
from sparkdl.compiled.kernels import Double1, Real, float32_kernel
from sparkdl.compiled.simd import (
    count_lanes,
    fill_vector,
    get_pointer,
    load_vector,
    max_of_elements,
    prefetch,
    select_if_greater,
    store_vector,
    sum_of_elements,
)
from sparkdl.ops.fast.elementary import ONE, ZERO, _exp_of_vector, exp
from sparkdl.ops.scratch import allocate_aligned

AHEAD = 512  # elements between the current position and the prefetched one


def softmax(z: Array) -> Any:
    """Compute the softmax over the last axis of the logits z: y_k = e^z_k / sum_j e^z_j."""
    if z.dtype != np.float32 or not z.size:
        return NotImplemented
    y = np.array(z, order="C")
    _apply_softmax_in_place(_flatten_leading_axes(y), ONE)
    return y


def softmax_grad(y: Array, dy: Array) -> Any:
    """Compute the input gradient of the softmax from its output y."""
    if not y.dtype == dy.dtype == np.float32 or y.shape != dy.shape or not y.size:
        return NotImplemented
    dz = np.subtract(dy, dy[..., :1], order="C")  # gives exactly 0 for a constant dy
    _compute_softmax_grad(_flatten_leading_axes(dz), _flatten_leading_axes(np.ascontiguousarray(y)), ONE)
    return dz


def log_softmax(z: Array) -> Any:
    """Compute the log-softmax over the last axis of the logits z: y_k = z_k - log sum_j e^z_j."""
    if z.dtype != np.float32 or not z.size:
        return NotImplemented
    y = np.empty(z.shape, z.dtype)
    np.copyto(y, z)
    _compute_log_softmax(_flatten_leading_axes(y), z.max(axis=-1).reshape(-1))
    return y


def cross_entropy_and_grad(z: Array, y: Array, a: Array, w: Array, u: Array | None) -> Any:
    """Return the summed softmax cross-entropy and its gradient dz (N, K).

    z holds the logits and y the class indices. `a` and `w` weight the true class and the label smoothing term of each
    row. `u` is the label smoothing mass per class, or None.
    """
    if z.dtype != np.float32:
        return NotImplemented
    dz, u = np.empty(z.shape, z.dtype), np.zeros(0) if u is None else u
    z, y, a, w = map(np.ascontiguousarray, (z, y.astype(np.int64, copy=False), a, w))
    return _compute_cross_entropy_and_grad(z, y, a, w, u, dz), dz


def gather_log_softmax(z: Array, y: Array) -> Any:
    """Compute the log-softmax of the logits z at the classes y, and each row's maximum and sum of exponentials."""
    if z.dtype != np.float32:
        return NotImplemented
    shifts = np.empty((len(z), 2), z.dtype)
    _sum_exponentials(np.ascontiguousarray(z), shifts)
    return z[np.arange(len(z)), y] - shifts[:, 0] - np.log(shifts[:, 1]), shifts


def gather_log_softmax_grad(z: Array, y: Array, shifts: Array, dy: Array) -> Any:
    """Compute the gradient of `gather_log_softmax` in one pass."""
    if not z.dtype == shifts.dtype == dy.dtype == np.float32:
        return NotImplemented
    dz = allocate_aligned(z.shape, z.dtype)
    _scale_exponentials(np.ascontiguousarray(z), shifts, -dy / shifts[:, 1], dz)
    dz[np.arange(len(z)), y] += dy
    return dz


def softmax_in_place(S: Array, scale: float) -> Any:
    """Replace the scores S (..., T) by softmax(scale S), in place. A fully masked row becomes zeros."""
    if S.dtype != np.float32 or not S.size or not S.flags.c_contiguous:
        return NotImplemented
    _apply_softmax_in_place(_flatten_leading_axes(S), np.float32(scale))
    return None


def softmax_grad_in_place(S: Array, P: Array, scale: float) -> Any:
    """Convert S, the gradient of the attention probabilities P, to the gradient of the scores, in place."""
    if S.dtype != np.float32 or P.dtype != np.float32 or not (S.flags.c_contiguous and P.flags.c_contiguous):
        return NotImplemented
    _compute_softmax_grad(_flatten_leading_axes(S), _flatten_leading_axes(P), np.float32(scale))
    return None


def _flatten_leading_axes(a: Array) -> Array:
    return a.reshape(math.prod(a.shape[:-1]), a.shape[-1])


@float32_kernel
def _apply_softmax_in_place(scores: Real2, scale: Real) -> None:
    rows, width = scores.shape
    for r in range(rows):
        row, total = scores[r], ZERO
        top = _find_row_max(get_pointer(row), width)
        shift = top if top > -np.inf else ZERO  # a fully masked row has maximum -inf
        for k in range(width):
            row[k] = exp((row[k] - shift) * scale)
        for k in range(width):
            total += row[k]
        factor = ONE / total if total != ZERO else ONE
        for k in range(width):
            row[k] *= factor


@float32_kernel
def _compute_log_softmax(z: Real2, row_max: Real1) -> None:
    rows, width = z.shape
    for r in range(rows):
        row, total = z[r], ZERO
        for k in range(width):
            row[k] -= row_max[r]
        for k in range(width):
            total += exp(row[k])
        log_sum = np.log(total)
        for k in range(width):
            row[k] -= log_sum


@float32_kernel
def _compute_cross_entropy_and_grad(
    z: Real2, y: Index1, target_weights: Double1, smoothing_weights: Double1, smoothing_mass: Double1, dz: Real2
) -> float:
    rows, width = z.shape
    loss, smooth = 0.0, 0.0
    for k in range(smoothing_mass.size):  # with .sum(), loading this kernel would make numba import SciPy
        smooth += smoothing_mass[k]
    for r in range(rows):
        row, out, total, dot = z[r], dz[r], ZERO, 0.0
        top = _find_row_max(get_pointer(row), width)
        for k in range(width):
            out[k] = exp(row[k] - top)
        for k in range(width):
            total += out[k]
        for k in range(smoothing_mass.size):
            dot += smoothing_mass[k] * (row[k] - top)
        scale, log_sum = target_weights[r] + smoothing_weights[r] * smooth, np.log(np.float64(total))
        loss += scale * log_sum - target_weights[r] * (row[y[r]] - top) - smoothing_weights[r] * dot
        factor, part = np.float32(scale / total), np.float32(smoothing_weights[r])
        for k in range(width):
            out[k] *= factor
        for k in range(smoothing_mass.size):
            out[k] -= part * np.float32(smoothing_mass[k])
        out[y[r]] -= np.float32(target_weights[r])
    return loss


@float32_kernel
def _sum_exponentials(z: Real2, shifts: Real2) -> None:
    width = z.shape[1]
    whole = width - width % count_lanes(z)
    for r in range(len(z)):
        row = get_pointer(z) + r * width
        top = _find_row_max(row, width)
        totals = fill_vector(z, 0)
        for k in range(0, whole, count_lanes(z)):
            prefetch(row + (width + k))
            totals += _exp_of_vector(load_vector(row + k) - fill_vector(z, top))
        total = sum_of_elements(totals)
        for k in range(whole, width):
            total += exp(row[k] - top)
        shifts[r, 0] = top
        shifts[r, 1] = total


@float32_kernel
def _scale_exponentials(z: Real2, shifts: Real2, factors: Real1, out: Real2) -> None:
    width = z.shape[1]
    for r in range(len(z)):
        row = get_pointer(z) + r * width
        target = get_pointer(out) + r * width
        top = fill_vector(z, shifts[r, 0])
        factor = fill_vector(z, factors[r])
        for k in range(0, width, count_lanes(z)):
            prefetch(row + (k + AHEAD))
            prefetch(target + (k + AHEAD))
            store_vector(target + k, _exp_of_vector(load_vector(row + k, width - k) - top) * factor, width - k)


@inline
def _find_row_max(row: Any, width: int) -> Any:
    """Return the maximum of `width` values at a pointer, ignoring NaN."""
    whole = width - width % count_lanes(row)
    tops = fill_vector(row, -np.inf)
    for k in range(0, whole, count_lanes(row)):
        v = load_vector(row + k)
        tops = select_if_greater(v, tops, v, tops)
    top = max_of_elements(tops)
    for k in range(whole, width):
        top = row[k] if row[k] > top else top
    return top


@float32_kernel
def _compute_softmax_grad(grad: Real2, probabilities: Real2, scale: Real) -> None:
    rows, width = grad.shape
    for r in range(rows):
        row, p, dot = grad[r], probabilities[r], ZERO
        for k in range(width):
            dot += row[k] * p[k]
        for k in range(width):
            row[k] = (row[k] - dot) * p[k] * scale
