"""Import ONNX's RNN, LSTM and GRU operators, and the attention and activation functions that sparkdl exports."""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.errors import InvalidValueError
from sparkdl.interop.onnx._origins import derive_leaf
from sparkdl.interop.onnx.common import LAYOUTS, RecurrentGateLayout
from sparkdl.interop.onnx.convert_math import make_layer_converter
from sparkdl.interop.onnx.convert_shape import select_indices
from sparkdl.interop.onnx.operator import OnnxNode
from sparkdl.interop.onnx.reader import Converter, GraphImportContext
from sparkdl.interop.onnx.tensors import SymbolicTensor
from sparkdl.nn.layers.activation import LogSigmoid, SiLU
from sparkdl.nn.layers.attention import MultiHeadAttention

ACTIVATIONS = {"RNN": ["Tanh"], "GRU": ["Sigmoid", "Tanh"], "LSTM": ["Sigmoid", "Tanh", "Tanh"]}
LENGTHS, STATES = 4, (5, 6)  # input positions of sequence_lens and of the initial states


def _convert_recurrent(reader: GraphImportContext, op: OnnxNode) -> None:
    cls: Any = {layout.op: cls for cls, layout in LAYOUTS.items()}[op.kind]
    layout, direction = LAYOUTS[cls], op.get_attribute("direction")
    x = reader.get_tensor_input(op)
    batch_first = bool(op.get_attribute("layout"))
    directions = 2 if direction == "bidirectional" else 1
    x = reader.tensors.move_axes_last(x, [1 if batch_first else 0, 2], forbid_other_axes=True)
    _check_recurrent_options(reader, op, layout, x.shape[0], directions)
    W, U = reader.get_constant_input(op, 1), reader.get_constant_input(op, 2)
    hidden_size = U.shape[-1]
    if op.get_attribute("hidden_size") not in (None, hidden_size):
        raise InvalidValueError(
            f"hidden_size must match the weights ({hidden_size}); got {op.get_attribute('hidden_size')}"
        )
    B = reader.get_constant_input(op, 3) if op.has_input(3) else None
    params: dict[str, Array] = {}
    for k in range(directions):
        weights = _convert_rnn_weights(W[k], U[k], None if B is None else B[k], layout, hidden_size)
        params |= {f"{'l0_reverse' if k else 'l0'}/{key}": a for key, a in weights.items()}
    params = {name: derive_leaf(a, f"{op.kind.lower()}/{name}", [W, U, B]) for name, a in params.items()}
    time_steps = range(x.shape[0])
    if direction == "reverse":
        x = select_indices(reader, x, 1 if batch_first else 0, time_steps[::-1])
    rows = x.axes[0 if batch_first else 1]
    batch_size = reader.tensors.rows if rows else 1
    options: dict[str, Any] = {"bidirectional": directions == 2, "bias": B is not None}
    if reader.is_output_used(op, 0):
        y = reader.net.add_layer(cls(hidden_size, return_sequences=True, **options), x.node_output, params)
        sequence_shape = (len(time_steps), batch_size, directions, hidden_size)
        sequence = reader.tensors.reshape(SymbolicTensor(*y, ((1,), rows, (2,))), sequence_shape)
        if direction == "reverse":
            sequence = select_indices(reader, sequence, 0, time_steps[::-1])
        reader.set_output(op, sequence.transpose((1, 0, 2, 3) if batch_first else (0, 2, 1, 3)))
    if reader.is_output_used(op, 1):
        y = reader.net.add_layer(cls(hidden_size, **options), x.node_output, params)
        last = reader.tensors.reshape(SymbolicTensor(*y, (rows, (1,))), (batch_size, directions, hidden_size))
        reader.set_output(op, last.transpose((0, 1, 2) if batch_first else (1, 0, 2)), 1)


def _check_recurrent_options(
    reader: GraphImportContext, op: OnnxNode, layout: RecurrentGateLayout, time_steps: int, directions: int
) -> None:
    """Raise ValueError for variable sequence lengths, nonzero initial states or non-default activations."""
    if op.has_input(LENGTHS) and (reader.get_constant_input(op, LENGTHS) != time_steps).any():
        raise InvalidValueError(
            f"variable sequence lengths are not supported; all must be {time_steps}. Export the model with padded "
            "sequences, without pack_padded_sequence or sequence_lens"
        )
    for i in STATES:
        if op.has_input(i) and np.any(reader.get_constant_input(op, i)):
            raise InvalidValueError(
                "a recurrent operator is supported only without a starting state: "
                f"the initial state (input {i}) must be zero"
            )
    supported = ACTIVATIONS[op.kind] * directions
    activations = [name.decode() for name in op.get_attribute("activations") or []]
    if activations and activations[: len(supported)] != supported:  # RNN's default lists two directions
        raise InvalidValueError(
            f"the recurrent operator's activations must be {', '.join(supported)}; got {', '.join(activations)}"
        )
    for name, value in layout.options.items():
        if op.get_attribute(name) != value:
            raise InvalidValueError(f"attribute {name} must be {value}; got {op.get_attribute(name)}")


def _convert_rnn_weights(
    W: Array, U: Array, B: Array | None, layout: RecurrentGateLayout, hidden_size: int
) -> dict[str, Array]:
    """Convert an ONNX RNN's input weights W, recurrent weights U and biases B, for one direction, to parameters."""
    places = [layout.gates.index(k) for k in range(len(layout.gates))]

    def reorder_gates(a: Array) -> Array:
        """Reorder the per-gate blocks of an RNN weight from ONNX's order to sparkdl's, and transpose the weight."""
        return np.concatenate([a[k * hidden_size : (k + 1) * hidden_size].T for k in places], axis=-1)

    params = {"W": reorder_gates(W), "U": reorder_gates(U)}
    if B is None:
        return params
    b, recurrent_bias = reorder_gates(B[: len(B) // 2]), reorder_gates(B[len(B) // 2 :])
    if layout.op == "GRU":
        params["bU"] = recurrent_bias[-hidden_size:].copy()
        recurrent_bias[-hidden_size:] = 0
    return params | {"b": b + recurrent_bias}


def _convert_attention(reader: GraphImportContext, op: OnnxNode) -> None:
    heads, causal, bias = map(op.get_attribute, ("heads", "causal", "bias"))
    layer = MultiHeadAttention(heads, bool(causal), bias=bool(bias))
    params = {name: reader.get_constant_input(op, i) for i, name in enumerate(("W", "b", "Wo", "bo"), 1)}
    op.seen.add(5)  # the mask of causal attention, which follows from the option
    used = {name: a for name, a in params.items() if layer.bias or not name.startswith("b")}
    reader.set_layer_output(op, layer, reader.tensors.to_onnx_order(reader.get_tensor_input(op)), used)


def find_function_converter(name: str) -> Converter | None:
    """Return the importer for a custom ONNX function that sparkdl exports, such as "SiLU", or None if unknown."""
    if name.startswith("MultiHeadAttention"):
        return _convert_attention
    layer = {"SiLU": SiLU(), "LogSigmoid": LogSigmoid()}.get(name)
    return None if layer is None else make_layer_converter(lambda op: layer)


RECURRENT: dict[str, Converter] = dict.fromkeys(ACTIVATIONS, _convert_recurrent)
