"""How recurrent operators are read, and the functions that `to_onnx` writes: `(reader, operator)` puts the outputs."""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.errors import InvalidValueError
from sparkdl.nn.layers.activation import LogSigmoid, SiLU
from sparkdl.nn.layers.attention import MultiHeadAttention
from sparkdl.nn.onnx.common import LAYOUTS, GateLayout
from sparkdl.nn.onnx.operator import Operator
from sparkdl.nn.onnx.reader import Reader, Taker
from sparkdl.nn.onnx.take_move import entries_of
from sparkdl.nn.onnx.tensors import Tensor

__all__ = ["RECURRENT", "function_of"]

ACTIVATIONS = {"RNN": ["Tanh"], "GRU": ["Sigmoid", "Tanh"], "LSTM": ["Sigmoid", "Tanh", "Tanh"]}
LENGTHS, STATES = 4, (5, 6)  # places of inputs


def _recurrent(r: Reader, op: Operator) -> None:
    cls: Any = {layout.op: cls for cls, layout in LAYOUTS.items()}[op.kind]
    layout, direction = LAYOUTS[cls], op.option("direction")
    x, by_rows, ways = r.value(op), bool(op.option("layout")), 2 if direction == "bidirectional" else 1
    x = r.tensors.axes_last(x, [1 if by_rows else 0, 2], alone=True)
    _check(r, op, layout, x.shape[0], ways)
    W, U = r.constant(op, 1), r.constant(op, 2)
    h = U.shape[-1]
    if op.option("hidden_size") not in (None, h):
        raise InvalidValueError(f"its hidden_size is {op.option('hidden_size')}, and its weights are for {h}")
    B = r.constant(op, 3) if op.has(3) else None
    params: dict[str, Array] = {}
    for k in range(ways):
        way = _ways(W[k], U[k], None if B is None else B[k], layout, h)
        params |= {f"{'l0_reverse' if k else 'l0'}/{key}": a for key, a in way.items()}
    steps = range(x.shape[0])
    if direction == "reverse":
        x = entries_of(r, x, 1 if by_rows else 0, steps[::-1])
    rows = x.axes[0 if by_rows else 1]
    options: dict[str, Any] = {"bidirectional": ways == 2, "bias": B is not None}
    if r.is_used(op, 0):
        y = r.net.layer(cls(h, return_sequences=True, **options), x.samples, params)
        whole = r.tensors.reshaped(Tensor(*y, ((1,), rows, (2,))), (len(steps), r.tensors.rows if rows else 1, ways, h))
        if direction == "reverse":
            whole = entries_of(r, whole, 0, steps[::-1])
        r.put(op, _ordered(whole, (1, 0, 2, 3) if by_rows else (0, 2, 1, 3)))
    if r.is_used(op, 1):
        y = r.net.layer(cls(h, **options), x.samples, params)
        last = r.tensors.reshaped(Tensor(*y, (rows, (1,))), (r.tensors.rows if rows else 1, ways, h))
        r.put(op, _ordered(last, (0, 1, 2) if by_rows else (1, 0, 2)), 1)


def _ordered(x: Tensor, order: tuple[int, ...]) -> Tensor:
    return x._replace(axes=tuple(x.axes[i] for i in order))


def _check(r: Reader, op: Operator, layout: GateLayout, steps: int, ways: int) -> None:
    """Raise ValueError unless all steps count, states begin with zeros, and gates are the usual ones."""
    if op.has(LENGTHS) and (r.constant(op, LENGTHS) != steps).any():
        raise InvalidValueError(f"sequences have lengths of their own; known is that all {steps} steps count")
    for i in STATES:
        if op.has(i) and np.any(r.constant(op, i)):
            raise InvalidValueError(f"its input {i} is not zero; states here begin with zeros")
    usual = ACTIVATIONS[op.kind] * ways
    found = [name.decode() for name in op.option("activations") or []]
    if found and found[: len(usual)] != usual:  # the default of RNN names one for each of two directions
        raise InvalidValueError(f"its activations are {', '.join(found)}; known are {', '.join(usual)}")
    for name, value in layout.options.items():
        if op.option(name) != value:
            raise InvalidValueError(f"{name} is {op.option(name)}; known is {value}")


def _ways(W: Array, U: Array, B: Array | None, layout: GateLayout, h: int) -> dict[str, Array]:
    """The parameters of one direction."""
    places = [layout.gates.index(k) for k in range(len(layout.gates))]

    def ours(a: Array) -> Array:
        """(K H, ...) -> (..., K H), the gates in our order."""
        return np.concatenate([a[k * h : (k + 1) * h].T for k in places], axis=-1)

    params = {"W": ours(W), "U": ours(U)}
    if B is None:
        return params
    b, of_state = ours(B[: len(B) // 2]), ours(B[len(B) // 2 :])
    if layout.op == "GRU":
        params["bU"] = of_state[-h:].copy()
        of_state[-h:] = 0
    return params | {"b": b + of_state}


def _attention(r: Reader, op: Operator) -> None:
    layer = MultiHeadAttention(op.option("heads"), bool(op.option("causal")), bias=bool(op.option("bias")))
    params = {name: r.constant(op, i) for i, name in enumerate(("W", "b", "Wo", "bo"), 1)}
    op.seen.add(5)  # the mask of causal attention, which follows from the option
    used = {name: a for name, a in params.items() if layer.bias or not name.startswith("b")}
    r.put(op, r.tensors.layer(layer, r.tensors.in_order(r.value(op)), used))


def function_of(name: str) -> Taker | None:
    """How a function is read that `to_onnx` wrote."""
    if name.startswith("MultiHeadAttention"):
        return _attention
    layer = {"SiLU": SiLU(), "LogSigmoid": LogSigmoid()}.get(name)
    return None if layer is None else lambda r, op: r.put(op, r.tensors.layer(layer, r.value(op)))


RECURRENT: dict[str, Taker] = dict.fromkeys(ACTIVATIONS, _recurrent)
