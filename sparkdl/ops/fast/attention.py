"""Fused float32 numba kernels for attention, which process one head of one sample at a time within the cache.

The scores are stored transposed, with a row per key. Each SIMD lane then holds one query, so the softmax needs no
reduction across lanes. The returned probabilities are a transposed view of that layout.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import Real1, Real2, inline, subroutine
from sparkdl.compiled.emitter import BYTES
from sparkdl.compiled.kernels import (
    Byte2,
    Operand1,
    Operand2,
    Pointer,
    Real,
    Real4,
    Strided4,
    float32_kernel,
    get_entry_point,
)
from sparkdl.compiled.precision import uses_amx, uses_bfloat16
from sparkdl.compiled.simd import (
    count_lanes,
    fill_vector,
    get_pointer,
    load_vector,
    multiply_add,
    prefetch,
    select_if_equal,
    select_if_greater,
    store_vector,
)
from sparkdl.ops.fast.blocking import choose_block_size, copy_transposed, transpose_square
from sparkdl.ops.fast.elementary import _exp_of_vector, _reciprocal_of_vector
from sparkdl.ops.fast.matmul import get_matmul_workspace, multiply_matrices
from sparkdl.ops.fast.products import AVX512, MAX_TERMS, QUEUE_ELEMENTS, clear_prefetch_queue, multiply_in_tiles
from sparkdl.ops.scratch import allocate_aligned, get_scratch_buffer

LANES = BYTES // 4
MAX_UNBLOCKED = 64  # tokens and head size; a multiple of LANES
# Heads of up to half the width of a tile do not repay packing. They attend with MAX_UNBLOCKED queries at a time.
MAX_NARROW_HEAD = 32 if AVX512 else 0
MIN_AMX_WORK = 64 * 64 * 32  # multiply-adds per head, which take 16 tile products and the packing of 12 tiles
MAX_CAUSAL_BLOCKS = 8  # more would repeat the packing of keys and values too often


def attention(
    q: Array, k: Array, v: Array, keep: Array | None, causal: bool, out: Array, *, for_backward: bool = True,
    bias: Array | None = None,
) -> Any:  # fmt: skip
    """Compute scaled dot-product attention for h heads, writing the result to `out` (N, h, T, d)."""
    if not (_are_heads_supported((q,), (k,)) and _are_heads_supported((out,), (v,))):
        return NotImplemented
    if (q.shape[:3], k.shape[:3]) != (out.shape[:3], v.shape[:3]):
        return NotImplemented
    n, heads, keys, d = k.shape
    transposed = allocate_aligned((n * for_backward, heads, keys, q.shape[2]), q.dtype)
    visible = np.ones((n, keys), np.uint8)
    if keep is not None:
        visible[...] = keep
    scores, zeros = _prepare_scratch(q, v)
    # The last key that each query may attend to.
    limits = np.arange(scores.shape[1], dtype=q.dtype) + np.float32(0 if causal else np.inf)
    attend = get_entry_point(_compute_attention, q.dtype)
    scratch = scores, zeros, get_matmul_workspace(q.dtype)
    blocking = _choose_block_size(q, k, causal), _uses_blocked_product(q, k) or _uses_blocked_product(q, v)
    if max(d, v.shape[3]) <= MAX_NARROW_HEAD and not uses_bfloat16(q.dtype):
        blocking = MAX_UNBLOCKED, False
    addends = q[:0]
    if bias is not None:
        matrices = np.broadcast_to(bias, (*bias.shape[:-2], q.shape[2], keys)).swapaxes(-1, -2)
        if matrices.dtype != q.dtype or matrices.strides[-1] != q.itemsize:
            matrices = np.ascontiguousarray(matrices, q.dtype)
        addends = np.broadcast_to(matrices, (n, *transposed.shape[1:]))
    attend(q, k, v, addends, visible, limits, *blocking, 1 / math.sqrt(d), transposed, out, *scratch)
    return transposed.swapaxes(2, 3)


def attention_grad(
    q: Array, k: Array, v: Array, P: Array, dy: Array, dq: Array, dk: Array, dv: Array, *, causal: bool = False
) -> Any:
    """Backpropagate through attention, writing the query, key and value gradients to dq, dk and dv."""
    keys, d = k.shape[2:]
    if not _are_heads_supported((q, dy, dq), (k, v, dk, dv)) or P.shape != (*q.shape[:3], keys):
        return NotImplemented
    transposed = np.ascontiguousarray(P.swapaxes(2, 3), q.dtype)
    backpropagate = get_entry_point(_compute_attention_grad, q.dtype)
    scratch = *_prepare_scratch(q, v), get_matmul_workspace(q.dtype)
    blocking = _choose_block_size(q, k, causal), _uses_blocked_product(q, k)
    return backpropagate(q, k, v, transposed, dy, *blocking, 1 / math.sqrt(d), dq, dk, dv, *scratch)


def _uses_blocked_product(q: Array, k: Array) -> bool:
    """Return whether a head is large enough to repay packing. Smaller heads are multiplied in place, in float32."""
    queries = q.shape[2]
    keys, d = k.shape[2:]
    return bool(max(queries, keys, d) > MAX_UNBLOCKED or (queries * keys * d >= MIN_AMX_WORK and uses_amx(q.dtype)))


def _choose_block_size(q: Array, k: Array, causal: bool) -> int:
    """Return the tokens per block. Queries skip later blocks of keys, so only causal self-attention is split."""
    tokens: int = max(q.shape[2], k.shape[2])
    if not causal or q.shape[2] != k.shape[2]:
        return tokens
    return MAX_UNBLOCKED * math.ceil(tokens / (MAX_UNBLOCKED * MAX_CAUSAL_BLOCKS))


def _prepare_scratch(q: Array, v: Array) -> tuple[Array, Array]:
    """Return memory for one head's scores (keys, padded queries), and a row of zeros that serves as the bias."""
    vectors = -(-q.shape[2] // LANES)
    width = LANES * (vectors if vectors <= 4 else vectors | 1)  # an odd stride avoids cache conflicts
    scores = get_scratch_buffer("attention", (v.shape[2], width), q.dtype)
    scores[:, q.shape[2] :] = 0
    return scores, np.zeros(max(width, v.shape[3]), q.dtype)


def _are_heads_supported(per_query: tuple[Array, ...], per_key: tuple[Array, ...]) -> bool:
    """Return whether all arrays (N, heads, tokens, d) are non-empty float32 with equal shapes and contiguous rows."""
    n, heads, _, d = per_query[0].shape
    return all(
        x.dtype == np.float32 and x.size and x.shape == (n, heads, group[0].shape[2], d) and x.strides[3] == x.itemsize
        for group in (per_query, per_key)
        for x in group
    )


@inline
def _locate_head(x: Any, sample: int, head: int) -> tuple[Any, int]:
    """Return the pointer and row stride of the float32 matrix x[sample, head]."""
    return get_pointer(x) + (sample * x.strides[0] + head * x.strides[1]) // 4, x.strides[2] // 4


@inline
def _skip_rows(matrix: Any, rows: int) -> tuple[Any, int]:
    return matrix[0] + rows * matrix[1], matrix[1]


@inline
def _prefetch_next_head(head: Any, tokens: int, d: int) -> None:
    """Start loading the head that follows `head`, a pointer and a row stride, in the rows of a projection."""
    for t in range(tokens if tokens <= MAX_UNBLOCKED else 0):
        for j in range(d, 2 * d, LANES):
            prefetch(head[0] + (t * head[1] + j))


@subroutine
def _score_pairs(
    a: Operand1, b: Operand1, out: Operand1, keys: int, queries: int, d: int, blocked: int, zeros: Pointer,
    workspace: Pointer,
) -> None:  # fmt: skip
    """Compute out = a @ b.T for a (keys, d) and b (queries, d). May write to the padding of out's rows.

    `blocked` is the result of `_uses_blocked_product`.
    """
    if blocked:
        multiply_matrices((a[0], a[1], 1), (b[0], 1, b[1]), out, (zeros, 0), keys, d, queries, 0, d, workspace)
        return
    lanes = count_lanes(zeros)
    width = -(-queries // lanes) * lanes
    transposed = workspace + QUEUE_ELEMENTS
    square = transposed + MAX_UNBLOCKED * MAX_UNBLOCKED
    for t in range(0, queries, lanes):
        for j in range(0, d, lanes):
            for i in range(lanes):  # the last query is repeated to fill the square
                store_vector(square + i * lanes, load_vector(b[0] + (min(t + i, queries - 1) * b[1] + j), d - j))
            transpose_square((square, 0, lanes), (transposed, j * width + t, width))
    clear_prefetch_queue(workspace)
    multiply_in_tiles((a[0], a[1], 0, 1), (transposed, 0, width), out, (zeros, 0), 1, d, keys, width, workspace)


@subroutine
def _mix_rows(
    weights: Operand2, b: Operand1, out: Operand1, rows: int, inner: int, d: int, blocked: int, zeros: Pointer,
    workspace: Pointer,
) -> None:  # fmt: skip
    """Compute out = weights @ b for weights (rows, inner) and b (inner, d)."""
    if blocked:
        multiply_matrices(weights, (b[0], b[1], 1), out, (zeros, 0), rows, inner, d, 0, d, workspace)
        return
    # The operands fit the L1 cache, where packing and prefetching would take longer than the product.
    clear_prefetch_queue(workspace)
    left = (weights[0], weights[1], 0, weights[2])
    multiply_in_tiles(left, (b[0], 0, b[1]), out, (zeros, 0), 1, inner, rows, d, workspace)


@float32_kernel
def _compute_attention(
    q: Strided4, k: Strided4, v: Strided4, bias: Strided4, visible: Byte2, limits: Real1, block: int, blocked: int,
    scale: Real, P: Real4, out: Strided4, scores: Real2, zeros: Real1, workspace: Real1,
) -> None:  # fmt: skip
    """Write the attention output to `out`, and the transposed attention probabilities to P.

    `bias` is also transposed. Both P and `bias` may be empty.
    """
    _, heads, keys, queries = P.shape
    n, d, dv = len(q), q.shape[3], v.shape[3]
    remaining_scale = np.float32(1) if len(bias) else scale
    S = (get_pointer(scores), scores.shape[1] if blocked else min(scores.shape[1], block + LANES))
    no_bias = get_pointer(zeros)
    work = get_pointer(workspace)
    for s in range(n):
        for h in range(heads):
            query = _locate_head(q, s, h)
            key = _locate_head(k, s, h)
            value = _locate_head(v, s, h)
            y = _locate_head(out, s, h)
            _prefetch_next_head(query, queries, d)
            _prefetch_next_head(key, keys, d)
            p = get_pointer(P) + (s * heads + h) * keys * queries
            mask = get_pointer(visible) + s * keys
            for first in range(0, queries, block):
                count = min(block, queries - first)
                seen = min(first + block, keys) if limits[0] == 0 else keys
                _score_pairs(key, _skip_rows(query, first), S, seen, count, d, blocked, no_bias, work)
                _prefetch_next_head(value, keys, d)
                _prefetch_next_head(y, queries, d)
                for t in range(first, first + count, LANES):
                    limit = load_vector(get_pointer(limits) + t)
                    columns = S[0] + (t - first)
                    # Without probabilities to store, each turn prefetches another cache line of the next head.
                    line, turn = divmod(t // LANES, 3)
                    source = (key, value, query)[turn]
                    upcoming = (p + t, queries) if len(P) else (source[0] + (d + line * LANES), source[1])
                    addends = _locate_head(bias, s, h)
                    for j in range(seen if len(bias) else 0):
                        addend = load_vector(addends[0] + (j * addends[1] + t), queries - t)
                        score = multiply_add(load_vector(columns + j * S[1]), fill_vector(P, scale), addend)
                        store_vector(columns + j * S[1], score)
                    factor = _exponentiate_columns((columns, S[1]), seen, mask, limit, remaining_scale, upcoming)
                    for j in range(seen):
                        probabilities = load_vector(columns + j * S[1]) * factor
                        store_vector(columns + j * S[1], probabilities)
                        if len(P):
                            store_vector(p + (j * queries + t), probabilities, queries - t)
                for j in range(seen, keys if len(P) else 0):
                    for t in range(first, first + count, LANES):
                        store_vector(p + (j * queries + t), fill_vector(P, 0), queries - t)
                if blocked or seen <= MAX_UNBLOCKED:
                    _mix_rows((S[0], 1, S[1]), value, _skip_rows(y, first), count, seen, dv, blocked, no_bias, work)
                else:
                    _mix_transposed(S, value, _skip_rows(y, first), count, seen, dv, no_bias, work)


@inline
def _mix_transposed(P: Any, v: Any, out: Any, queries: int, keys: int, d: int, zeros: Any, workspace: Any) -> None:
    """Compute out = P.T @ v as (v.T @ P).T, whose tiles read P (keys, padded queries) as it is stored."""
    width = -(-queries // LANES) * LANES
    result = (workspace + QUEUE_ELEMENTS, width)
    terms = choose_block_size(keys, MAX_TERMS, LANES)  # sums in the order of `multiply_matrices`
    clear_prefetch_queue(workspace)
    for j in range(0, keys, terms):
        left, right = (v[0] + j * v[1], 1, 0, v[1]), (P[0] + j * P[1], 0, P[1])
        addend = result if j else (zeros, 0)
        multiply_in_tiles(left, right, result, addend, 1, min(terms, keys - j), d, width, workspace)
    copy_transposed(result[0], width, queries, d, out[0], out[1])


@inline
def _exponentiate_columns(columns: Any, keys: int, visible: Any, limit: Any, scale: Any, upcoming: Any) -> Any:
    """Replace the scores of LANES queries by the numerators of their softmax. Return the reciprocal denominators.

    Key j is masked if `visible[j]` is 0, and for the queries whose `limit` is below j. The columns `upcoming` are
    prefetched meanwhile.
    """
    start, stride = columns
    masked = fill_vector(start, -np.inf)
    zero = fill_vector(start, 0)
    one = fill_vector(start, 1)
    top = masked
    for j in range(keys):
        score = load_vector(start + j * stride) if visible[j] else masked
        score = select_if_greater(fill_vector(start, j), limit, masked, score)
        store_vector(start + j * stride, score)
        top = select_if_greater(score, top, score, top)
    shift = select_if_equal(top, masked, zero, top)
    total = zero
    for j in range(keys):
        numerator = _exp_of_vector((load_vector(start + j * stride) - shift) * fill_vector(start, scale))
        store_vector(start + j * stride, numerator)
        prefetch(upcoming[0] + (j * upcoming[1] + LANES - 1))
        total += numerator
    return _reciprocal_of_vector(select_if_equal(total, zero, one, total))  # a fully masked query stays zero


@float32_kernel
def _compute_attention_grad(
    q: Strided4, k: Strided4, v: Strided4, P: Real4, dy: Strided4, block: int, blocked: int, scale: Real,
    dq: Strided4, dk: Strided4, dv: Strided4, dscores: Real2, zeros: Real1, workspace: Real1,
) -> None:  # fmt: skip
    n, heads, keys, queries = P.shape
    d = q.shape[3]
    dS = (get_pointer(dscores), dscores.shape[1])
    no_bias = get_pointer(zeros)
    work = get_pointer(workspace)
    for s in range(n):
        for h in range(heads):
            query = _locate_head(q, s, h)
            key = _locate_head(k, s, h)
            value = _locate_head(v, s, h)
            dout = _locate_head(dy, s, h)
            dquery = _locate_head(dq, s, h)
            dkey = _locate_head(dk, s, h)
            dvalue = _locate_head(dv, s, h)
            p = get_pointer(P) + (s * heads + h) * keys * queries
            _prefetch_next_head(value, keys, d)
            _prefetch_next_head(dout, queries, d)
            for first in range(0, queries, block):
                count = min(block, queries - first)
                seen = min(first + block, keys)
                part = (dS[0] + first, dS[1])
                _score_pairs(value, _skip_rows(dout, first), part, seen, count, d, blocked, no_bias, work)
                _prefetch_next_head(key, keys, d)
                _prefetch_next_head(dquery, queries, d)
                for t in range(first, first + count, LANES):
                    _backpropagate_softmax((dS[0] + t, dS[1]), (p + t, queries), seen, queries - t, scale)
                _prefetch_next_head(dvalue, keys, d)
                _mix_rows((part[0], 1, dS[1]), key, _skip_rows(dquery, first), count, seen, d, blocked, no_bias, work)
            for first in range(0, keys, block):  # only the queries from `first` on see these keys
                count = min(block, keys - first)
                rest = queries - first
                _prefetch_next_head(query, queries, d)
                left = (p + (first * queries + first), queries, 1)
                target = _skip_rows(dvalue, first)
                _mix_rows(left, _skip_rows(dout, first), target, count, rest, d, blocked, no_bias, work)
                _prefetch_next_head(dkey, keys, d)
                left = (dS[0] + (first * dS[1] + first), dS[1], 1)
                target = _skip_rows(dkey, first)
                _mix_rows(left, _skip_rows(query, first), target, count, rest, d, blocked, no_bias, work)


@inline
def _backpropagate_softmax(grad: Any, probabilities: Any, keys: int, count: int, scale: Any) -> None:
    """Convert the gradient of the probabilities of up to `count` queries to that of their scores, in place."""
    dot = fill_vector(grad[0], 0)
    for j in range(keys):
        p = load_vector(probabilities[0] + j * probabilities[1], count)
        dot = multiply_add(load_vector(grad[0] + j * grad[1]), p, dot)
    for j in range(keys):
        p = load_vector(probabilities[0] + j * probabilities[1], count)
        store_vector(grad[0] + j * grad[1], (load_vector(grad[0] + j * grad[1]) - dot) * p * fill_vector(p, scale))
