"""ONNX emitters for pooling, embedding, attention and recurrent layers."""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.interop.onnx.common import (
    LAYOUTS,
    ExportedTensor,
    RecurrentGateLayout,
    channels_first_order,
    time_major_order,
)
from sparkdl.interop.onnx.emit import Emitter, emit_padding
from sparkdl.interop.onnx.functions import build_attention_function, make_attention_function_name
from sparkdl.interop.onnx.writer import GraphWriter, build_export_error
from sparkdl.nn.layer import Layer, Params
from sparkdl.nn.layers.attention import MultiHeadAttention, PositionalEncoding, build_sinusoidal_encodings
from sparkdl.nn.layers.conv1d import AvgPool1D, MaxPool1D
from sparkdl.nn.layers.embedding import Embedding
from sparkdl.nn.layers.pooling import AvgPool2D, GlobalAvgPool, MaxPool2D
from sparkdl.nn.layers.recurrent import GRU, LSTM, SimpleRNN
from sparkdl.nn.layers.tokens import MarkSteps
from sparkdl.nn.layers.window import build_sliding_window
from sparkdl.ops.window import Pair

Pool = MaxPool2D | AvgPool2D | MaxPool1D | AvgPool1D
MASKING_UNSUPPORTED = "masked time steps are not supported with these options. Train the model without mask_value."
MASKED_SCORE = 1e30  # subtracted from attention scores; finite, so that an empty sequence gives no NaN


def emit_step_mask(writer: GraphWriter, layer: Any, x: ExportedTensor) -> ExportedTensor | None:
    """Emit a mask (N, T, 1) that is 0 at the padding of x (N, T, D) and else 1. Return None if `layer` masks none."""
    if layer.mask_value is None:
        return None
    if layer.mask_value or getattr(layer, "return_sequences", False) or getattr(layer, "causal", False):
        raise build_export_error(layer, MASKING_UNSUPPORTED)
    return _emit_nonzero_mask(writer, x, is_cumulative=False)


def emit_masking(writer: GraphWriter, x: ExportedTensor, keep: ExportedTensor | None) -> ExportedTensor:
    """Zero the steps of x (N, T, D) at which the mask `keep` (N, T, 1) is 0."""
    return x if keep is None else writer.add_node("Mul", [writer.restore_axis_order(x).name, keep.name], x.shape)


def _emit_nonzero_mask(writer: GraphWriter, x: ExportedTensor, is_cumulative: bool) -> ExportedTensor:
    """Emit a mask (N, T, 1) of the nonzero steps. With `is_cumulative`, it is 1 from the first nonzero step on."""
    operands = [writer.restore_axis_order(x).name, writer.add_int_constant(2)]
    sizes = writer.add_node("ReduceL1", operands, (x.shape[0], 1))
    if is_cumulative:
        sizes = writer.add_node("CumSum", [sizes.name, writer.add_int_constant(1)], sizes.shape)
    return writer.add_node("Sign", [sizes.name], sizes.shape)


def _emit_mark_steps(writer: GraphWriter, layer: MarkSteps, p: Params, x: ExportedTensor, path: str) -> ExportedTensor:
    started, nonzero = (_emit_nonzero_mask(writer, x, is_cumulative) for is_cumulative in (True, False))
    silent = writer.add_node("Sub", [started.name, nonzero.name], started.shape)
    mark = writer.add_weight(f"{path}.mark", np.array([layer.MARK]))
    marks = writer.add_node("Mul", [silent.name, mark], silent.shape)
    return writer.add_node("Add", [writer.restore_axis_order(x).name, marks.name], x.shape)


def _emit_pool(writer: GraphWriter, layer: Pool, p: Params, x: ExportedTensor, path: str) -> ExportedTensor:
    """Emit pooling. `ceil_mode` becomes explicit padding, because ONNX runtimes implement it inconsistently."""
    pool = layer.equivalent_2d_layer if isinstance(layer, MaxPool1D | AvgPool1D) else layer
    is_1d = pool is not layer
    shape = layer.out_shape(x.shape)
    image = (1, *x.shape) if is_1d else x.shape
    stride = pool.size if pool.stride is None else pool.stride
    dilation = getattr(pool, "dilation", 1)
    win = build_sliding_window(type(layer).__name__, image, pool.size, stride, pool.padding, dilation)
    axes = zip(image, (1, *shape) if is_1d else shape, win.dilated_kernel_size, win.stride, win.pads, strict=False)
    sides: list[Pair] = [(lo, max(hi, (out - 1) * s + k - n - lo)) for n, out, k, s, (lo, hi) in axes]
    pads, kernel, strides = sides[is_1d:], win.kernel[is_1d:], win.stride[is_1d:]
    x = writer.transpose(x, channels_first_order(x.shape))
    options: dict[str, Any] = {}
    if isinstance(layer, AvgPool2D | AvgPool1D):
        options["count_include_pad"] = int(layer.count_include_pad)
        proper = list(win.pads[is_1d:])
        if layer.count_include_pad and pads != proper:  # average over real padding, but not ceil_mode's
            x = emit_padding(writer, x, dict(enumerate(proper, 1)))
            pads = [(0, wide - side) for (_, wide), (_, side) in zip(pads, proper, strict=True)]
            options["count_include_pad"] = 0
    op = "AveragePool" if options else "MaxPool"
    if op == "MaxPool":
        options["dilations"] = win.dilation[is_1d:]
    options |= {"kernel_shape": kernel, "strides": strides, "pads": [side[end] for end in (0, 1) for side in pads]}
    return writer.add_node(op, [x.name], shape, x.order, **options)


def _emit_global_avg_pool(
    writer: GraphWriter, layer: GlobalAvgPool, p: Params, x: ExportedTensor, path: str
) -> ExportedTensor:
    if (keep := emit_step_mask(writer, layer, x)) is not None:
        time = writer.add_int_constant(1)
        total = writer.add_node("ReduceSum", [writer.restore_axis_order(x).name, time], x.shape[-1:], keepdims=0)
        count = writer.add_node("ReduceSum", [keep.name, time], (1,), keepdims=0)
        count = writer.add_node("Max", [count.name, writer.add_weight("one", np.ones(1))], (1,))
        return writer.add_node("Div", [total.name, count.name], total.shape)
    axes = [x.to_onnx_axis(axis) for axis in range(1, len(x.shape))]
    return writer.add_node("ReduceMean", [x.name, writer.add_int_constant(*sorted(axes))], x.shape[-1:], keepdims=0)


def _emit_embedding(writer: GraphWriter, layer: Embedding, p: Params, x: ExportedTensor, path: str) -> ExportedTensor:
    E = p["E"].copy()
    x = writer.restore_axis_order(x)
    keep = None
    if layer.leading_only and layer.padding_idx is not None:
        padding = writer.add_weight(f"{path}/padding", np.array([layer.padding_idx], float))
        shifted = writer.add_node("Sub", [x.name, padding], x.shape)
        keep = _emit_nonzero_mask(writer, writer.reshape(shifted, (*x.shape, 1)), is_cumulative=True)
    elif layer.padding_idx is not None:
        E[layer.padding_idx] = 0
    at = writer.add_node("Cast", [x.name], x.shape, to=7)  # int64
    y = writer.add_node("Gather", [writer.add_weight(f"{path}/E", E), at.name], layer.out_shape(x.shape), axis=0)
    return emit_masking(writer, y, keep)


def _emit_positional_encoding(
    writer: GraphWriter, layer: PositionalEncoding, p: Params, x: ExportedTensor, path: str
) -> ExportedTensor:
    P = p["P"] if layer.learned else build_sinusoidal_encodings(*x.shape)
    x = writer.restore_axis_order(x)
    y = writer.add_node("Add", [x.name, writer.add_weight(f"{path}/P", P)], x.shape)
    return emit_masking(writer, y, emit_step_mask(writer, layer, x))


def _emit_attention(
    writer: GraphWriter, layer: MultiHeadAttention, p: Params, x: ExportedTensor, path: str
) -> ExportedTensor:
    keep = emit_step_mask(writer, layer, x)
    return emit_masking(writer, emit_attention(writer, layer, p, x, path, keep), keep)


def emit_attention(
    writer: GraphWriter, layer: MultiHeadAttention, p: Params, x: ExportedTensor, path: str, keep: ExportedTensor | None
) -> ExportedTensor:
    """Emit self-attention to the steps at which the mask `keep` (N, T, 1) is 1, or to all."""
    x = writer.restore_axis_order(x)
    t, d = x.shape
    biases = {"b": p["b"], "bo": p["bo"]} if layer.bias else {"b": np.zeros(3 * d), "bo": np.zeros(d)}
    values = {"W": p["W"], "b": biases["b"], "Wo": p["Wo"], "bo": biases["bo"]}
    inputs = [x.name, *(writer.add_weight(f"{path}/{name}", value) for name, value in values.items())]
    if keep is not None:
        keys = writer.reshape(keep, (1, 1, t))
        bias = writer.add_node("Sub", [keys.name, writer.add_weight("one", np.ones(1))], keys.shape)
        bias = writer.add_node("Mul", [bias.name, writer.add_weight("masked", np.array([MASKED_SCORE]))], bias.shape)
        # The causal function takes any mask. Under its own name, `from_onnx` would mistake it for a causal layer.
        function = build_attention_function(layer.heads, d, causal=True)
        function.name = f"MaskedAttention_{layer.heads}x{d // layer.heads}"
        return writer.add_function_call(function.name, [*inputs, bias.name], x, function)
    if layer.causal:
        inputs.append(writer.add_weight(f"later_{t}", np.triu(np.full((t, t), -np.inf, np.float32), 1)))
    name = make_attention_function_name(layer.heads, d, layer.causal)
    options = {"heads": layer.heads, "causal": int(layer.causal), "bias": int(layer.bias)}
    return writer.add_function_call(name, inputs, x, build_attention_function(layer.heads, d, layer.causal), **options)


def _emit_recurrent(
    writer: GraphWriter, layer: LSTM | GRU | SimpleRNN, p: Params, x: ExportedTensor, path: str
) -> ExportedTensor:
    lengths = None
    if (keep := emit_step_mask(writer, layer, x)) is not None:
        x, lengths = _emit_packing(writer, x, keep)
    layout, directions, h = LAYOUTS[type(layer)], 1 + layer.bidirectional, layer.units
    direction = "bidirectional" if layer.bidirectional else "forward"
    for i in range(layer.layers):
        x = writer.transpose(x, time_major_order(x.shape))
        direction_params = [p[name] for name in (f"l{i}", f"l{i}_reverse")[:directions]]
        inputs = [x.name]
        for k in ("W", "U"):
            by_direction = [_reorder_rnn_gates(q[k], layout, h) for q in direction_params]
            inputs.append(writer.add_weight(f"{path}/l{i}/{k}", np.stack(by_direction)))
        if layer.bias:
            biases = np.stack([_concatenate_rnn_biases(q, layout, h) for q in direction_params])
            inputs.append(writer.add_weight(f"{path}/l{i}/b", biases))
        if lengths is not None:
            inputs += [lengths.name] if layer.bias else ["", lengths.name]
        last = i == layer.layers - 1 and not layer.return_sequences
        steps = x.shape[0]
        all_steps = ((steps, directions, h), (1, 2, 0, 3))
        layouts = [None, ((directions, h), (1, 0, 2))] if last else [all_steps]
        options = {"hidden_size": h, "direction": direction, **layout.options}
        (y,) = writer.add_multi_output_node(layout.op, inputs, layouts, **options)
        if last:
            return writer.reshape(y, (directions * h,))
        if directions == 1:
            x = writer.add_node("Squeeze", [y.name, writer.add_int_constant(1)], (steps, h), (1, 0, 2))
        else:
            y = writer.transpose(y, (1, 0, 2, 3))
            merged_shape = writer.add_int_constant(0, 0, directions * h)
            x = writer.add_node("Reshape", [y.name, merged_shape], (steps, directions * h), (1, 0, 2))
    return x


def _emit_packing(
    writer: GraphWriter, x: ExportedTensor, keep: ExportedTensor
) -> tuple[ExportedTensor, ExportedTensor]:
    """Move the unmasked steps of x to the start, where ONNX expects them. Return them and their int32 counts (N,)."""
    layouts = [(keep.shape, keep.order)] * 2
    # TopK breaks ties by position, so the steps keep their order.
    _, order = writer.add_multi_output_node("TopK", [keep.name, writer.add_int_constant(x.shape[0])], layouts, axis=1)
    packed = writer.add_node("GatherND", [writer.restore_axis_order(x).name, order.name], x.shape, batch_dims=1)
    counts = writer.add_node("ReduceSum", [keep.name, writer.add_int_constant(1, 2)], (), keepdims=0)
    return packed, writer.add_node("Cast", [counts.name], (), to=6)


def _reorder_rnn_gates(weight: Array, layout: RecurrentGateLayout, hidden_size: int) -> Array:
    """Transpose an RNN weight from (inputs, gates * hidden) to (gates * hidden, inputs), in ONNX's gate order."""
    return np.concatenate([weight[:, k * hidden_size : (k + 1) * hidden_size].T for k in layout.gates])


def _concatenate_rnn_biases(p: Params, layout: RecurrentGateLayout, hidden_size: int) -> Array:
    """Concatenate the input and recurrent biases in ONNX gate order.

    The recurrent bias is zero, except for the candidate gate of a GRU.
    """
    input_bias = np.concatenate([p["b"][k * hidden_size : (k + 1) * hidden_size] for k in layout.gates])
    recurrent_bias = np.zeros_like(input_bias)
    if "bU" in p:
        recurrent_bias[-hidden_size:] = p["bU"]
    return np.concatenate([input_bias, recurrent_bias])


SEQUENCE_EMITTERS: dict[type[Layer], Emitter] = {
    AvgPool1D: _emit_pool,
    AvgPool2D: _emit_pool,
    Embedding: _emit_embedding,
    GRU: _emit_recurrent,
    GlobalAvgPool: _emit_global_avg_pool,
    LSTM: _emit_recurrent,
    MarkSteps: _emit_mark_steps,
    MaxPool1D: _emit_pool,
    MaxPool2D: _emit_pool,
    MultiHeadAttention: _emit_attention,
    PositionalEncoding: _emit_positional_encoding,
    SimpleRNN: _emit_recurrent,
}
