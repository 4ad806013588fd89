"""Recurrent operators, on the built-in cells."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any

import numpy as np

from sparkdl.nn.autodiff.traced import record_jointly, stop_gradient
from sparkdl.nn.initializers import Zeros
from sparkdl.nn.layers.recurrent import Cell, ElmanCell, GRUCell, LSTMCell
from sparkdl.nn.operators.registry import OPERATORS, Run

CELLS: dict[str, Any] = {"lstm": LSTMCell, "gru": GRUCell, "rnn_tanh": ElmanCell}


def _move_output_gate_first(w: Any) -> Any:
    """Reorder PyTorch's gates (input, forget, candidate, output) to those of `LSTMCell`."""
    units = len(w) // 4
    return np.concatenate([w[3 * units :], w[: 3 * units]])


def _convert_weights(kind: str, weights: Sequence[Any]) -> dict[str, Any]:
    """Convert PyTorch's w_ih, w_hh and optional b_ih and b_hh to the parameters of a cell."""
    w_ih, w_hh, *biases = map(_move_output_gate_first, weights) if kind == "lstm" else weights
    p = {"W": w_ih.T, "U": w_hh.T}
    if biases and kind == "gru":  # the reset gate scales the candidate's second bias
        gates = 2 * w_hh.shape[1]
        p["b"] = np.concatenate([biases[0][:gates] + biases[1][:gates], biases[0][gates:]])
        p["bU"] = biases[1][gates:]
    elif biases:
        p["b"] = biases[0] + biases[1]
    return p


def _run_cell(cell: Cell, weights: dict[str, Any], x: Any, state: Sequence[Any]) -> Sequence[Any]:
    """Return the outputs (T, N, H) of a built-in cell for x (T, N, D), followed by the final state."""
    p = {name: np.ascontiguousarray(stop_gradient(value)) for name, value in weights.items()}
    steps, *initial = (np.ascontiguousarray(stop_gradient(a), p["U"].dtype) for a in (x, *state))
    y, final, cache = cell.forward(p, steps, tuple(initial), None)
    shapes = [a.shape for a in (y, *final)]

    def backward(dys: Sequence[Any], needs: Sequence[bool]) -> list[Any]:
        dy, *dfinal = (np.zeros(s, steps.dtype) if d is None else d.copy() for d, s in zip(dys, shapes, strict=True))
        g = {name: np.zeros_like(value) for name, value in p.items()}
        dx, dinitial = cell.backward(p, cache, dy, tuple(dfinal), None, g, needs[0])
        return [dx, *dinitial, *g.values()]

    return record_jointly([y, *final], [x, *state, *weights.values()], backward)


def _run_direction(kind: str, weights: Sequence[Any], x: Any, state: Sequence[Any]) -> Sequence[Any]:
    p = _convert_weights(kind, weights)
    if kind in CELLS:
        return _run_cell(CELLS[kind](len(p["U"]), "b" in p, Zeros(), Zeros()), p, x, state)
    hs = list(state)
    for projected in x @ p["W"] + p.get("b", 0):  # the ReLU cell has no kernel
        h = projected + hs[-1] @ p["U"]
        hs.append(h * (h > 0))
    return [np.stack(hs[1:]), hs[-1]]


def _run_layers(
    kind: str,
    x: Any,
    hx: Any,
    params: Sequence[Any],
    has_biases: bool,
    num_layers: int,
    dropout: float,
    train: bool,
    bidirectional: bool,
    batch_first: bool,
    *,
    run: Run,
) -> Any:
    states = hx if kind == "lstm" else [hx]
    count = 4 if has_biases else 2
    x = x.transpose(1, 0, 2) if batch_first else x
    finals: list[Sequence[Any]] = []
    for layer in range(num_layers):
        if layer:
            x = OPERATORS["dropout"](x, dropout, train, run=run)
        ys = []
        for is_reversed in range(1 + bidirectional):
            i = len(finals)
            weights = params[i * count : (i + 1) * count]
            y, *final = _run_direction(kind, weights, x[::-1] if is_reversed else x, [state[i] for state in states])
            ys.append(y[::-1] if is_reversed else y)
            finals.append(final)
        x = np.concatenate(ys, 2) if bidirectional else ys[0]
    return [x.transpose(1, 0, 2) if batch_first else x, *(np.stack(parts) for parts in zip(*finals, strict=True))]


def _run_one_step(kind: str, x: Any, hx: Any, w_ih: Any, w_hh: Any, b_ih: Any, b_hh: Any) -> Any:
    weights = [w_ih, w_hh] if b_ih is None else [w_ih, w_hh, b_ih, b_hh]
    _, *final = _run_direction(kind, weights, x[None], hx if kind == "lstm" else [hx])
    return final if kind == "lstm" else final[0]


for _kind in (*CELLS, "rnn_relu"):
    OPERATORS[_kind] = functools.partial(_run_layers, _kind)
    OPERATORS[f"{_kind}_cell"] = functools.partial(_run_one_step, _kind)
