"""RNN, LSTM and GRU recurrences, and backpropagation through time.

Arrays are time-major. G (T, N, K H) holds the input projections x_t W + b of K concatenated gates, and U (H, K H) the
recurrent weights. States h and c have shape (T + 1, N, H) and start with the initial state. `keep` (T, N, 1) is an
optional mask; masked steps leave the state unchanged.

Only the sequential part is computed here. The caller computes the input projections and the weight gradients with one
matrix product each over all steps.
"""

from __future__ import annotations

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import dispatch_to
from sparkdl.ops.matmul import add_matmul, matmul
from sparkdl.ops.packed_weights import PackedWeights
from sparkdl.ops.scratch import allocate_aligned


def rnn(G: Array, U: Array, h0: Array, keep: Array | None) -> Array:
    """Run h_t = tanh(G_t + h_{t-1} U) and return all states (T + 1, N, H) (Elman 1990).

    On entry, G holds the input projections x_t W + b of all T steps. U holds the recurrent weights.
    """
    h, a = _allocate_states(G, h0), np.empty_like(h0)
    with PackedWeights(U).reuse():
        for t in range(len(G)):
            matmul(h[t], U, a)
            a += G[t]
            np.tanh(a, out=h[t + 1])
            _carry_masked_state(keep, t, h)
    return h


def rnn_grad(h: Array, U: Array, dy: Array, dh: Array, keep: Array | None) -> tuple[Array, Array]:
    """Backpropagate output gradients dy (T, N, H) and the final state's gradient dh. Return dG and dh_0.

    dG is the gradient of the input projections x_t W + b. The suffix _0 marks an initial state.
    """
    dG, U_transposed = 1 - h[1:] * h[1:], np.ascontiguousarray(U.T)
    dh = dh.copy()
    with PackedWeights(U_transposed).reuse():
        for t in reversed(range(len(dG))):
            dh += dy[t]
            carried = _remove_grad_of_masked_samples(keep, t, dh)
            dG[t] *= dh
            matmul(dG[t], U_transposed, dh)
            _restore_masked_grad(carried, dh)
    return dG, dh


@dispatch_to("sparkdl.ops.fast.recurrent")
def lstm(G: Array, U: Array, h0: Array, c0: Array, keep: Array | None) -> tuple[Array, Array, Array]:
    """Run an LSTM. Return h and c (T + 1, N, H) and tanh(c_t) (T, N, H), and overwrite G with the gates.

    G_t + h_{t-1} U is split into the sigmoid gates o, i, f and the tanh gate g, in this order. Then c_t = f c_{t-1} + i
    g and h_t = o tanh(c_t) (Hochreiter & Schmidhuber 1997; Gers et al. 2000).

    On entry, G holds the input projections x_t W + b of all T steps. U holds the recurrent weights.
    """
    h, c, squashed = _allocate_states(G, h0), _allocate_states(G, c0), allocate_aligned((len(G), *h0.shape), h0.dtype)
    a = allocate_aligned((len(h0), U.shape[1]), h0.dtype)
    with PackedWeights(U).reuse():
        for t in range(len(G)):
            matmul(h[t], U, a)
            lstm_step(G[t], a, c[t], c[t + 1], squashed[t], h[t + 1])
            _carry_masked_state(keep, t, c)
            _carry_masked_state(keep, t, h)
    return h, c, squashed


@dispatch_to("sparkdl.ops.fast.recurrent")
def lstm_step(G: Array, a: Array, c: Array, new_c: Array, squashed: Array, h: Array) -> None:
    """Run one LSTM step in place, given the input and recurrent projections G and a (N, 4 H).

    Overwrites G with the gates, and writes `new_c`, `squashed` = tanh(new_c) and `h`, each (N, H).
    """
    units = c.shape[1]
    G += a
    _sigmoid(G[:, : 3 * units])
    o, i, f, g = _split_gates(G, units)
    np.tanh(g, out=g)
    np.multiply(f, c, out=new_c)
    np.multiply(i, g, out=h)
    new_c += h
    np.tanh(new_c, out=squashed)
    np.multiply(o, squashed, out=h)


@dispatch_to("sparkdl.ops.fast.recurrent")
def lstm_grad(
    gates: Array, U: Array, c: Array, squashed: Array, dy: Array, dh: Array, dc: Array, keep: Array | None
) -> tuple[Array, Array, Array]:
    """Backpropagate dy (T, N, H) and the final states' gradients through an LSTM. Return dG, dh_0 and dc_0.

    dG is the gradient of the input projections x_t W + b. The suffix _0 marks an initial state.

    `squashed` (T, N, H) is tanh(c_t), as returned by `lstm`.
    """
    dG, U_transposed = np.empty(gates.shape, gates.dtype), np.ascontiguousarray(U.T)
    dh, dc = dh.copy(), dc.copy()
    with PackedWeights(U_transposed).reuse():
        for t in reversed(range(len(dG))):
            dh += dy[t]
            h_carried, c_carried = (
                _remove_grad_of_masked_samples(keep, t, dh),
                _remove_grad_of_masked_samples(keep, t, dc),
            )
            lstm_step_grad(gates[t], c[t], squashed[t], dh, dc, dG[t])
            matmul(dG[t], U_transposed, dh)
            _restore_masked_grad(h_carried, dh)
            _restore_masked_grad(c_carried, dc)
    return dG, dh, dc


@dispatch_to("sparkdl.ops.fast.recurrent")
def lstm_step_grad(gates: Array, c: Array, squashed: Array, dh: Array, dc: Array, dG: Array) -> None:
    """Backpropagate through one LSTM time step, in place.

    Write the gradient of the gates' pre-activations to dG (N, 4 H). Replace the cell state's gradient dc (N, H) by the
    gradient of the previous cell state.

    `c` is the previous cell state, and `squashed` is tanh of the new cell state.
    """
    units = dh.shape[1]
    dc_from_h = squashed * squashed  # dh/dc = o (1 - tanh(c)^2)
    np.subtract(1, dc_from_h, out=dc_from_h)
    dc_from_h *= gates[:, :units]
    dc_from_h *= dh
    dc += dc_from_h
    _lstm_gate_derivatives(gates, c, squashed, dG)
    step = dG.reshape(len(dh), 4, units)
    step[:, 0] *= dh
    step[:, 1:] *= dc[:, None]
    dc *= gates[:, 2 * units : 3 * units]


def gru(G: Array, U: Array, b: Array | None, h0: Array, keep: Array | None) -> tuple[Array, Array]:
    """Run a GRU. Return h (T + 1, N, H) and q (T, N, H), and overwrite G with the gates r, z and n.

    r and z are sigmoids of their slices of G_t + h_{t-1} U. In the third slice, q = h_{t-1} U + b and n = tanh(G_t + r
    q). Then h_t = (1 - z) n + z h_{t-1} (Cho et al. 2014, with the reset gate applied after the product).

    On entry, G holds the input projections x_t W + b of all T steps. U holds the recurrent weights.
    """
    units = h0.shape[1]
    h, q = _allocate_states(G, h0), allocate_aligned((len(G), *h0.shape), h0.dtype)
    a, bias = allocate_aligned((len(h0), 3 * units), h0.dtype), np.zeros(units, h0.dtype) if b is None else b
    with PackedWeights(U).reuse():
        for t in range(len(G)):
            matmul(h[t], U, a)
            gru_step(G[t], a, bias, h[t], q[t], h[t + 1])
            _carry_masked_state(keep, t, h)
    return h, q


@dispatch_to("sparkdl.ops.fast.recurrent")
def gru_step(G: Array, a: Array, b: Array, h: Array, q: Array, new_h: Array) -> None:
    """Run one GRU time step in place, replacing the input projections G (N, 3 H) by the gate values.

    Write the next hidden state to `new_h` (N, H), and the candidate gate's recurrent term to `q` (N, H).

    `a` (N, 3 H) is the recurrent projection h U, and `b` (H,) the recurrent bias of the candidate gate.
    """
    units = h.shape[1]
    sigmoids = G[:, : 2 * units]
    sigmoids += a[:, : 2 * units]
    _sigmoid(sigmoids)
    r, z, n = _split_gates(G, units)
    np.add(a[:, 2 * units :], b, out=q)
    np.multiply(r, q, out=new_h)
    n += new_h
    np.tanh(n, out=n)
    np.subtract(h, n, out=new_h)
    new_h *= z
    new_h += n


def gru_grad(
    gates: Array, U: Array, h: Array, q: Array, dy: Array, dh: Array, keep: Array | None
) -> tuple[Array, Array, Array]:
    """Backpropagate dy (T, N, H) and the final state's gradient through a GRU. Return dG, dq and dh_0.

    The gradient of the recurrent projection is dG (T, N, 3 H) with its third slice replaced by dq (T, N, H).

    `q` is the recurrent term of the candidate gate, as returned by `gru`.
    """
    units = dh.shape[1]
    dG, dq = np.empty(gates.shape, gates.dtype), np.empty(q.shape, q.dtype)
    dh, d, U_transposed = dh.copy(), allocate_aligned((len(dh), 3 * units), dh.dtype), np.ascontiguousarray(U.T)
    with PackedWeights(U_transposed).reuse():
        for t in reversed(range(len(dG))):
            dh += dy[t]
            carried = _remove_grad_of_masked_samples(keep, t, dh)
            gru_step_grad(gates[t], h[t], q[t], dh, dG[t], dq[t], d)
            add_matmul(d, U_transposed, dh)
            _restore_masked_grad(carried, dh)
    return dG, dq, dh


@dispatch_to("sparkdl.ops.fast.recurrent")
def gru_step_grad(gates: Array, h: Array, q: Array, dh: Array, dG: Array, dq: Array, d: Array) -> None:
    """Backpropagate one GRU step in place.

    Writes dG (N, 3 H), dq (N, H) and the recurrent projection's gradient d (N, 3 H), and multiplies dh by the update
    gate.

    `h` is the previous hidden state, and `q` the recurrent term of the candidate gate.
    """
    units = dh.shape[1]
    r, z, n = _split_gates(gates, units)
    dr, dz, dn = _split_gates(dG, units)
    new = np.subtract(1, z, out=dq)
    np.multiply(n, n, out=dn)  # dh (1 - z) (1 - n^2)
    np.subtract(1, dn, out=dn)
    dn *= new
    dn *= dh
    np.subtract(h, n, out=dz)  # dh (h - n) z (1 - z)
    dz *= new
    dz *= z
    dz *= dh
    np.multiply(dn, r, out=dq)
    np.subtract(1, r, out=dr)  # dn q r (1 - r)
    dr *= q
    dr *= dq
    d[:, : 2 * units], d[:, 2 * units :] = dG[:, : 2 * units], dq
    dh *= z


def _allocate_states(projections: Array, initial_state: Array) -> Array:
    states = allocate_aligned((len(projections) + 1, *initial_state.shape), initial_state.dtype)
    states[0] = initial_state
    return states


def _split_gates(gates: Array, units: int) -> list[Array]:
    """Split an array (..., K H) into K views, one per gate."""
    return [gates[..., k : k + units] for k in range(0, gates.shape[-1], units)]


def _lstm_gate_derivatives(gates: Array, c: Array, tanh_c: Array, out: Array) -> None:
    """Write the derivatives with respect to the LSTM gates' pre-activations to `out` (N, 4 H).

    The output gate gets the derivative of the hidden state h. The other gates get the derivative of the cell state c.
    """
    units = tanh_c.shape[1]
    _, i, _, g = _split_gates(gates, units)
    sigmoids = out[:, : 3 * units]
    np.subtract(1, gates[:, : 3 * units], out=sigmoids)
    sigmoids *= gates[:, : 3 * units]
    to_o, to_i, to_f, to_g = _split_gates(out, units)
    to_o *= tanh_c
    to_i *= g
    to_f *= c
    np.multiply(g, g, out=to_g)
    np.subtract(1, to_g, out=to_g)
    to_g *= i


def _sigmoid(a: Array) -> None:
    """Apply the sigmoid in place. Overflow of e^-a gives 0."""
    np.negative(a, out=a)
    with np.errstate(over="ignore"):
        np.exp(a, out=a)
    a += 1
    np.divide(1, a, out=a)


def _carry_masked_state(mask: Array | None, t: int, states: Array) -> None:
    """Carry the previous state forward for samples whose step t is masked, in place."""
    if mask is not None:
        np.copyto(states[t + 1], states[t], where=~mask[t])


def _remove_grad_of_masked_samples(mask: Array | None, t: int, grad: Array) -> Array | None:
    """Zero the gradient `grad` in place for samples whose step t is masked, and return the removed values."""
    if mask is None:
        return None
    carried: Array = np.where(mask[t], 0, grad)
    grad *= mask[t]
    return carried


def _restore_masked_grad(removed_grad: Array | None, grad: Array) -> None:
    if removed_grad is not None:
        grad += removed_grad
