"""Float32 numba kernels for LSTM and GRU time steps, and for whole sequences of small LSTMs.

Each scalar loop writes to a single array, so that LLVM can vectorize it with few aliasing checks.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import Real1, Real2, inline
from sparkdl.compiled.kernels import Real3, float32_kernel, get_entry_point
from sparkdl.compiled.precision import uses_bfloat16
from sparkdl.compiled.simd import (
    call_by_address,
    count_lanes,
    fill_vector,
    get_pointer,
    load_vector,
    prefer_widest_vectors,
    store_vector,
)
from sparkdl.ops.fast.blocking import PREPACKED, get_substitute
from sparkdl.ops.fast.elementary import sigmoid, tanh
from sparkdl.ops.fast.matmul import get_matmul_workspace, pack_in_bfloat16, pack_panels
from sparkdl.ops.fast.products import TILE_VECTORS, clear_prefetch_queue, multiply_in_tiles, queue_prefetches
from sparkdl.ops.scratch import allocate_aligned, get_scratch_buffer

MAX_FUSED_UNITS = 256  # up to this size, the recurrent weights stay in the cache and one kernel runs all time steps
PANEL = 16 * TILE_VECTORS  # columns per panel of the packed recurrent weights


def lstm(G: Array, U: Array, h0: Array, c0: Array, keep: Array | None) -> Any:
    """Run all time steps of a small LSTM without a mask in one kernel. Return NotImplemented for other LSTMs."""
    if keep is not None or len(U) > MAX_FUSED_UNITS or not _can_use_recurrent_kernel(G, U):
        return NotImplemented
    if not G.shape[2] == U.shape[1] == 4 * len(U):
        return NotImplemented
    steps, shape = len(G), (G.shape[1], len(U))
    h, c, squashed = (allocate_aligned((length, *shape), G.dtype) for length in (steps + 1, steps + 1, steps))
    h[0], c[0] = h0, c0
    _run_lstm_sequence(G, U, h, c, squashed, *_prepare_products(U))
    return h, c, squashed


def lstm_grad(
    gates: Array, U: Array, c: Array, squashed: Array, dy: Array, dh: Array, dc: Array, keep: Array | None
) -> Any:
    """Backpropagate through a small LSTM without a mask in one kernel. Return NotImplemented for other LSTMs.

    `squashed` (T, N, H) is tanh(c_t), as returned by `lstm`.
    """
    if (
        keep is not None
        or len(U) > MAX_FUSED_UNITS
        or not _can_use_recurrent_kernel(gates, U, c, squashed)
        or not len(gates)
    ):
        return NotImplemented
    if not (gates.shape[2] == U.shape[1] == 4 * len(U) and c[1:].shape == squashed.shape == (*gates.shape[:2], len(U))):
        return NotImplemented
    dy, dG = np.ascontiguousarray(dy, U.dtype).reshape(squashed.shape), allocate_aligned(gates.shape, U.dtype)
    dh, dc = (np.full(dy.shape[1:], grad, U.dtype) for grad in (dh + dy[-1], dc))
    buffers = np.zeros(len(U), U.dtype), *_prepare_products(U.T)
    _backpropagate_lstm_sequence(gates, U, c, squashed, dy, dh, dc, dG, *buffers)
    return dG, dh, dc


def lstm_step(G: Array, a: Array, c: Array, new_c: Array, squashed: Array, h: Array) -> Any:
    """Run one LSTM step in place, given the input and recurrent projections G and a (N, 4 H)."""
    if not _can_use_recurrent_kernel(G, a, c, new_c, squashed, h):
        return NotImplemented
    run = get_entry_point(_run_lstm_step, G.dtype)  # may fail, and NumPy then needs G unchanged
    G += a
    return run(G, c, new_c, squashed, h)


def lstm_step_grad(gates: Array, c: Array, squashed: Array, dh: Array, dc: Array, dG: Array) -> Any:
    """Backpropagate through one LSTM time step, in place.

    `c` is the previous cell state, and `squashed` is tanh of the new cell state.
    """
    if not _can_use_recurrent_kernel(gates, c, squashed, dh, dc, dG):
        return NotImplemented
    return _backpropagate_lstm_step(gates, c, squashed, dh, dc, dG)


def gru_step(G: Array, a: Array, b: Array, h: Array, q: Array, new_h: Array) -> Any:
    """Run one GRU time step in place, replacing the input projections G (N, 3 H) by the gate values.

    `a` (N, 3 H) is the recurrent projection h U, and `b` (H,) the recurrent bias of the candidate gate.
    """
    if not _can_use_recurrent_kernel(G, a, b, h, q, new_h):
        return NotImplemented
    return _run_gru_step(G, a, b, h, q, new_h)


def gru_step_grad(gates: Array, h: Array, q: Array, dh: Array, dG: Array, dq: Array, d: Array) -> Any:
    """Backpropagate one GRU step in place."""
    if not _can_use_recurrent_kernel(gates, h, q, dh, dG, dq, d):
        return NotImplemented
    return _backpropagate_gru_step(gates, h, q, dh, dG, dq, d)


def _can_use_recurrent_kernel(*arrays: Array) -> bool:
    return all(v.dtype == np.float32 and v.flags.c_contiguous for v in arrays)


def _prepare_products(weights: Array) -> tuple[Array, Array]:
    """Return the weights packed in bfloat16 or else memory for their float32 panels, and the matching workspace."""
    workspace = get_matmul_workspace(weights.dtype)
    if uses_bfloat16(weights.dtype):
        return pack_in_bfloat16(weights), workspace
    return get_scratch_buffer("lstm", (weights.size + max(weights.shape) * PANEL,), weights.dtype), workspace


@inline
def _multiply_step(a: Any, packed: Any, c: Any, d: Any, rows: int, inner: int, cols: int, workspace: Any) -> None:
    """Compute c = a @ weights + d for the contiguous matrix at the pointer a, and the packed weights."""
    substitute = get_substitute(workspace)
    if substitute:
        right = (packed, PREPACKED, PREPACKED)
        call_by_address(workspace, substitute, (a, inner, 1), right, c, d, rows, inner, cols, 0, 0, workspace)
        return
    for j in range(0, cols, PANEL):
        right = (packed + j * inner, 0, PANEL)
        out = (c[0] + j, c[1])
        addend = (d[0] + j, d[1])
        multiply_in_tiles((a, inner, 0, 1), right, out, addend, 1, inner, rows, min(PANEL, cols - j), workspace)


@float32_kernel
def _run_lstm_sequence(
    projections: Real3, U: Real2, h: Real3, c: Real3, tanh_c: Real3, packed_U: Real1, workspace: Real1
) -> None:
    prefer_widest_vectors(projections)
    (steps, rows, width), units, queue = projections.shape, len(U), get_pointer(workspace)
    if not get_substitute(queue):
        pack_panels((get_pointer(U), width, 1), units, width, get_pointer(packed_U))
    for t in range(steps):
        gates, size = get_pointer(projections) + t * rows * width, rows * units
        clear_prefetch_queue(queue)
        for state in (get_pointer(h) + size, get_pointer(c) + size, get_pointer(tanh_c)):
            queue_prefetches(queue, state + t * size, 0, 1, size)
        queue_prefetches(queue, gates + rows * width, 0, 1, rows * width)
        out = (gates, width)
        _multiply_step(get_pointer(h[t]), get_pointer(packed_U), out, out, rows, units, width, queue)
        _apply_lstm_gates(projections[t], c[t], c[t + 1], tanh_c[t], h[t + 1])


@float32_kernel
def _backpropagate_lstm_sequence(
    gates: Real3, U: Real2, c: Real3, tanh_c: Real3, dy: Real3, dh: Real2, dc: Real2, dG: Real3,
    zeros: Real1, packed_U: Real1, workspace: Real1,
) -> None:  # fmt: skip
    (steps, rows, width), units, queue = gates.shape, len(U), get_pointer(workspace)
    if not get_substitute(queue):
        pack_panels((get_pointer(U), 1, width), width, units, get_pointer(packed_U))
    for t in range(steps - 1, -1, -1):
        _backpropagate_lstm_gates(gates[t], c[t], tanh_c[t], dh, dc, dG[t])
        clear_prefetch_queue(queue)
        for sequence in (get_pointer(gates), get_pointer(dG)):
            queue_prefetches(queue, sequence + (t - 1) * rows * width, 0, 1, rows * width)
        addend = (get_pointer(dy[t - 1]), units) if t else (get_pointer(zeros), 0)
        out = (get_pointer(dh), units)
        _multiply_step(get_pointer(dG[t]), get_pointer(packed_U), out, addend, rows, width, units, queue)


@float32_kernel
def _run_lstm_step(preactivations: Real2, c: Real2, new_c: Real2, tanh_c: Real2, h: Real2) -> None:
    prefer_widest_vectors(preactivations)
    _apply_lstm_gates(preactivations, c, new_c, tanh_c, h)


@float32_kernel
def _backpropagate_lstm_step(
    gates: Real2, c: Real2, tanh_c: Real2, dh: Real2, dc: Real2, dpreactivations: Real2
) -> None:
    _backpropagate_lstm_gates(gates, c, tanh_c, dh, dc, dpreactivations)


@inline
def _apply_lstm_gates(preactivations: Any, c: Any, new_c: Any, tanh_c: Any, h: Any) -> None:
    prefer_widest_vectors(preactivations)
    rows, units = c.shape
    for n in range(rows):
        o, start = get_pointer(preactivations) + 4 * n * units, n * units
        i, f, g = o + units, o + 2 * units, o + 3 * units
        old, new, s, out = (
            get_pointer(c) + start,
            get_pointer(new_c) + start,
            get_pointer(tanh_c) + start,
            get_pointer(h) + start,
        )
        for k in range(3 * units):
            o[k] = sigmoid(o[k])
        for k in range(units):
            g[k] = tanh(g[k])
        for k in range(units):
            new[k] = f[k] * old[k] + i[k] * g[k]
        for k in range(units):
            s[k] = tanh(new[k])
        for k in range(units):
            out[k] = o[k] * s[k]


@inline
def _backpropagate_lstm_gates(gates: Any, c: Any, tanh_c: Any, dh: Any, dc: Any, dpreactivations: Any) -> None:
    (rows, units), one = c.shape, fill_vector(c, 1)
    for row in range(rows):
        for k in range(0, units, count_lanes(c)):
            at, n = row * units + k, units - k
            gate, out = get_pointer(gates) + (4 * row * units + k), get_pointer(dpreactivations) + (4 * row * units + k)
            o, i = load_vector(gate, n), load_vector(gate + units, n)
            f, g = load_vector(gate + 2 * units, n), load_vector(gate + 3 * units, n)
            s, d = load_vector(get_pointer(tanh_c) + at, n), load_vector(get_pointer(dh) + at, n)
            dcell = load_vector(get_pointer(dc) + at, n) + d * o * (one - s * s)
            store_vector(out, d * s * o * (one - o), n)
            store_vector(out + units, dcell * g * i * (one - i), n)
            store_vector(out + 2 * units, dcell * load_vector(get_pointer(c) + at, n) * f * (one - f), n)
            store_vector(out + 3 * units, dcell * i * (one - g * g), n)
            store_vector(get_pointer(dc) + at, dcell * f, n)


@float32_kernel
def _run_gru_step(
    input_proj: Real2, hidden_proj: Real2, b: Real1, h: Real2, candidate_proj: Real2, new_h: Real2
) -> None:
    rows, units = h.shape
    for m in range(rows):
        gates, part, inner, old, out = input_proj[m], hidden_proj[m], candidate_proj[m], h[m], new_h[m]
        r, z, n, more = gates[:units], gates[units : 2 * units], gates[2 * units :], part[2 * units :]
        for k in range(2 * units):
            gates[k] = sigmoid(gates[k] + part[k])
        for k in range(units):
            inner[k] = more[k] + b[k]
        for k in range(units):
            n[k] = tanh(n[k] + r[k] * inner[k])
        for k in range(units):
            out[k] = n[k] + z[k] * (old[k] - n[k])


@float32_kernel
def _backpropagate_gru_step(
    gates: Real2,
    h: Real2,
    candidate_proj: Real2,
    dh: Real2,
    dinput_proj: Real2,
    dcandidate_proj: Real2,
    dhidden_proj: Real2,
) -> None:
    rows, units = h.shape
    one = gates.dtype.type(1)
    for m in range(rows):
        row, out, to_u, old, inner, e, di = (
            gates[m],
            dinput_proj[m],
            dhidden_proj[m],
            h[m],
            candidate_proj[m],
            dh[m],
            dcandidate_proj[m],
        )
        r, z, n = row[:units], row[units : 2 * units], row[2 * units :]
        dr, dz, dn, to_inner = out[:units], out[units : 2 * units], out[2 * units :], to_u[2 * units :]
        for k in range(units):
            dn[k] = e[k] * (one - z[k]) * (one - n[k] * n[k])
        for k in range(units):
            dz[k] = e[k] * (old[k] - n[k]) * z[k] * (one - z[k])
        for k in range(units):
            di[k] = dn[k] * r[k]
        for k in range(units):
            dr[k] = di[k] * inner[k] * (one - r[k])
        for k in range(units):
            e[k] *= z[k]
        for k in range(2 * units):
            to_u[k] = out[k]
        for k in range(units):
            to_inner[k] = di[k]
