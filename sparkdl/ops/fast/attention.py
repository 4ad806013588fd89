"""Fused float32 numba kernels for attention, which process one head of one sample at a time within the cache."""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.compiled import Byte2, Real, Real1, Real2, Strided4, float32_kernel, get_entry_point, inline
from sparkdl.compiled.simd import (
    count_lanes,
    fill_vector,
    get_pointer,
    load_bytes_as_vector,
    load_vector,
    max_of_elements,
    multiply_add,
    prefer_widest_vectors,
    select_if_greater,
    store_vector,
    sum_of_elements,
)
from sparkdl.ops.fast.elementary import ONE, ZERO, exp
from sparkdl.ops.fast.matmul import get_matmul_workspace, multiply_matrices
from sparkdl.ops.scratch import allocate_aligned, get_scratch_buffer

__all__ = ["attention", "attention_grad"]


def attention(q: Array, k: Array, v: Array, keep: Array | None, causal: bool, out: Array) -> Any:
    """Compute scaled dot-product attention for h heads, writing the result to `out` (N, h, T, d)."""
    if not _are_heads_supported((q, out), (k, v)):
        return NotImplemented
    n, _, keys, d = k.shape
    P, visible = allocate_aligned((*q.shape[:3], keys), q.dtype), np.ones((n, keys), np.uint8)
    if keep is not None:
        visible[...] = keep
    zeros, attend = np.zeros(max(keys, d), q.dtype), get_entry_point(_compute_attention, q.dtype)
    attend(q, k, v, visible, int(causal), 1 / math.sqrt(d), P, out, zeros, get_matmul_workspace(q.dtype))
    return P


def attention_grad(q: Array, k: Array, v: Array, P: Array, dy: Array, dq: Array, dk: Array, dv: Array) -> Any:
    """Backpropagate through attention, writing the query, key and value gradients to dq, dk and dv."""
    keys, d = k.shape[2:]
    if not _are_heads_supported((q, dy, dq), (k, v, dk, dv)) or P.shape != (*q.shape[:3], keys):
        return NotImplemented
    P, dS = np.ascontiguousarray(P, q.dtype), get_scratch_buffer("attention", P.shape[2:], q.dtype)
    zeros, backpropagate = np.zeros(max(keys, d), q.dtype), get_entry_point(_compute_attention_grad, q.dtype)
    return backpropagate(q, k, v, P, dy, 1 / math.sqrt(d), dq, dk, dv, dS, zeros, get_matmul_workspace(q.dtype))


def _are_heads_supported(per_query: tuple[Array, ...], per_key: tuple[Array, ...]) -> bool:
    """Return whether all arrays (N, heads, tokens, d) are non-empty float32 with equal shapes and contiguous rows."""
    n, heads, _, d = per_query[0].shape
    return all(
        x.dtype == np.float32 and x.size and x.shape == (n, heads, group[0].shape[2], d) and x.strides[3] == x.itemsize
        for group in (per_query, per_key)
        for x in group
    )


@inline
def _get_head_pointer_and_stride(x: Any, sample: int, head: int) -> tuple[Any, int]:
    """Return the pointer and row stride of the float32 matrix x[sample, head]."""
    return get_pointer(x) + (sample * x.strides[0] + head * x.strides[1]) // 4, x.strides[2] // 4


@float32_kernel
def _compute_attention(
    q: Strided4, k: Strided4, v: Strided4, visible: Byte2, causal: int, scale: Real, P: Strided4, out: Strided4,
    zeros: Real1, workspace: Real1,
) -> None:  # fmt: skip
    prefer_widest_vectors(q)
    (n, heads, queries, keys), d = P.shape, q.shape[3]
    no_bias, work = (get_pointer(zeros), 0), get_pointer(workspace)
    for s in range(n):
        for h in range(heads):
            (pq, sq), (pk, sk), (pv, sv) = (
                _get_head_pointer_and_stride(q, s, h),
                _get_head_pointer_and_stride(k, s, h),
                _get_head_pointer_and_stride(v, s, h),
            )
            scores = _get_head_pointer_and_stride(P, s, h)[0]
            multiply_matrices((pq, sq, 1), (pk, 1, sk), (scores, keys), no_bias, queries, d, keys, d, d, work)
            for t in range(queries):
                limit = min(t + 1, keys) if causal else keys
                _mask_and_subtract_max(scores + t * keys, keys, get_pointer(visible) + s * keys, limit)
            for i in range(queries * keys):  # one loop over all rows vectorizes even for short sequences
                scores[i] = exp(scores[i] * scale)
            for t in range(queries):
                _divide_by_row_sum(scores + t * keys, keys)
            multiply_matrices(
                (scores, keys, 1),
                (pv, sv, 1),
                _get_head_pointer_and_stride(out, s, h),
                no_bias,
                queries,
                keys,
                d,
                0,
                d,
                work,
            )


@inline
def _mask_and_subtract_max(row: Any, num_keys: int, visible: Any, limit: int) -> None:
    """Subtract the largest unmasked attention score from a row, in place, and set masked scores to -inf.

    A score is masked if its byte in `visible` is 0, or if its index is `limit` or more.
    """
    masked = top = fill_vector(row, -np.inf)
    zero = fill_vector(row, 0)
    for j in range(0, num_keys, count_lanes(row)):
        v = select_if_greater(
            load_bytes_as_vector(row, visible + j, limit - j), zero, load_vector(row + j, num_keys - j), masked
        )
        top = select_if_greater(v, top, v, top)
    largest = max_of_elements(top)
    shift = fill_vector(row, largest if largest > -np.inf else ZERO)
    for j in range(0, num_keys, count_lanes(row)):
        v = load_vector(row + j, num_keys - j) - shift
        store_vector(
            row + j, select_if_greater(load_bytes_as_vector(row, visible + j, limit - j), zero, v, masked), num_keys - j
        )


@inline
def _divide_by_row_sum(row: Any, num_keys: int) -> None:
    partial = fill_vector(row, 0)
    for j in range(0, num_keys, count_lanes(row)):
        partial += load_vector(row + j, num_keys - j)
    total = sum_of_elements(partial)
    factor = fill_vector(row, ONE / total if total != ZERO else ONE)  # a fully masked row stays zero
    for j in range(0, num_keys, count_lanes(row)):
        store_vector(row + j, load_vector(row + j, num_keys - j) * factor, num_keys - j)


@float32_kernel
def _compute_attention_grad(
    q: Strided4, k: Strided4, v: Strided4, P: Strided4, dy: Strided4, scale: Real, dq: Strided4, dk: Strided4,
    dv: Strided4, dS: Real2, zeros: Real1, workspace: Real1,
) -> None:  # fmt: skip
    (n, heads, queries, keys), d = P.shape, q.shape[3]
    no_bias, work, ds = (get_pointer(zeros), 0), get_pointer(workspace), get_pointer(dS)
    for s in range(n):
        for h in range(heads):
            (pq, sq), (pk, sk), (pv, sv) = (
                _get_head_pointer_and_stride(q, s, h),
                _get_head_pointer_and_stride(k, s, h),
                _get_head_pointer_and_stride(v, s, h),
            )
            (py, sy), p = _get_head_pointer_and_stride(dy, s, h), _get_head_pointer_and_stride(P, s, h)[0]
            multiply_matrices((py, sy, 1), (pv, 1, sv), (ds, keys), no_bias, queries, d, keys, d, d, work)
            for t in range(queries):
                _backpropagate_softmax_row(ds + t * keys, p + t * keys, keys, scale)
            multiply_matrices(
                (p, 1, keys), (py, sy, 1), _get_head_pointer_and_stride(dv, s, h), no_bias, keys, queries, d, 0, d, work
            )
            multiply_matrices(
                (ds, keys, 1),
                (pk, sk, 1),
                _get_head_pointer_and_stride(dq, s, h),
                no_bias,
                queries,
                keys,
                d,
                0,
                d,
                work,
            )
            multiply_matrices(
                (ds, 1, keys),
                (pq, sq, 1),
                _get_head_pointer_and_stride(dk, s, h),
                no_bias,
                keys,
                queries,
                d,
                0,
                d,
                work,
            )


@inline
def _backpropagate_softmax_row(grad: Any, probabilities: Any, num_keys: int, scale: Any) -> None:
    partial = fill_vector(grad, 0)
    for j in range(0, num_keys, count_lanes(grad)):
        partial = multiply_add(
            load_vector(grad + j, num_keys - j), load_vector(probabilities + j, num_keys - j), partial
        )
    dot, factor = fill_vector(grad, sum_of_elements(partial)), fill_vector(grad, scale)
    for j in range(0, num_keys, count_lanes(grad)):
        centered = load_vector(grad + j, num_keys - j) - dot
        store_vector(grad + j, centered * load_vector(probabilities + j, num_keys - j) * factor, num_keys - j)
