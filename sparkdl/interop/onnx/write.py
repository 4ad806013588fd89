"""Export a network to ONNX by walking its containers and calling an emitter for each layer."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from sparkdl._base.inputs import Inputs
from sparkdl._base.typing import Array
from sparkdl.interop.onnx.common import BOOL, ExportedTensor
from sparkdl.interop.onnx.emit import EMITTERS
from sparkdl.interop.onnx.emit_math import FORMULA_EMITTERS
from sparkdl.interop.onnx.emit_sequence import SEQUENCE_EMITTERS, emit_attention, emit_masking, emit_step_mask
from sparkdl.interop.onnx.emit_tabular import TABLE_EMITTERS, emit_tabular_input
from sparkdl.interop.onnx.writer import GraphWriter, build_export_error
from sparkdl.nn.containers.checkpointed import Checkpointed
from sparkdl.nn.containers.graph import DEFAULT_INPUT, Graph, Merge
from sparkdl.nn.containers.sequential import Concat, Residual, Sequential
from sparkdl.nn.layer import Layer, Params, config_name_of
from sparkdl.nn.layers.attention import MultiHeadAttention
from sparkdl.nn.layers.dropout import Dropout
from sparkdl.nn.layers.transformer import STAGES, TransformerBlock
from sparkdl.nn.model import Model
from sparkdl.nn.param_tree import ParamTree

if TYPE_CHECKING:
    from onnx import ModelProto


Walker = Callable[[GraphWriter, Any, Params, ExportedTensor, str], ExportedTensor]
MERGES = {"add": "Add", "subtract": "Sub", "multiply": "Mul", "divide": "Div"}


def to_onnx(model: Model, params: Array) -> ModelProto:
    """Export a network in evaluation mode to a float32 ONNX model with opset 21.

    The graph maps (N, *in_shape) to the raw outputs (N, *out_shape), such as logits. Images stay channels-last. Each
    named input becomes a graph input, with int64 for indices. Attention, SiLU and log-sigmoid are embedded as local
    functions. To include preprocessing and probabilities, use `TrainedModel.save_onnx`.

    Args:
        model: The network with its input shape.
        params: Flat parameter vector.

    Returns:
        A ModelProto, which `onnx.save` can write to a file.

    Raises:
        ValueError: If a layer cannot be exported, such as a locally connected or custom layer.
        ImportError: If the `onnx` extra is not installed.

    Example:
        >>> import numpy as np
        >>> from sparkdl import nn
        >>> from sparkdl.nn.onnx import from_onnx
        >>> model = nn.Model(nn.Dense(2), nn.MSE(), (3,))
        >>> from_onnx(to_onnx(model, np.zeros(8, np.float32))).in_shape
        (3,)
    """
    writer, shape = GraphWriter(), model.in_shape
    x = emit_tabular_input(writer, shape) if isinstance(shape, Inputs) else writer.add_input("input", shape)
    proto: ModelProto = writer.build_model_proto(emit_network(writer, model, params, x))
    return proto


def emit_network(writer: GraphWriter, model: Model, params: Array, x: ExportedTensor) -> ExportedTensor:
    """Add the ONNX nodes of a whole network to `writer`, starting from the tensor x. Return the output tensor."""
    writer.whole = x.name if writer.parts else ""
    return _emit_layer(writer, model.net, model.layout.view_by_layer(params), x, "")


def _emit_layer(writer: GraphWriter, layer: Layer, p: Params, x: ExportedTensor, path: str) -> ExportedTensor:
    """Add the ONNX nodes of a layer and its sublayers to the exported graph. Return the output tensor."""
    walker = WALKERS.get(type(layer))
    if (untied := layer.untie(p)) is not None:
        return _emit_untied_network(writer, *untied, x, path or config_name_of(type(layer)))
    if walker is None:
        raise build_export_error(
            layer, f"this layer type is not supported. Supported: {', '.join(sorted(cls.__name__ for cls in WALKERS))}."
        )
    y: ExportedTensor = walker(writer, layer, p, x, path or config_name_of(type(layer)))
    return y


def _emit_sequential(writer: GraphWriter, layer: Sequential, p: Params, x: ExportedTensor, path: str) -> ExportedTensor:
    for name, inner, _ in layer.children(x.shape):
        x = _emit_layer(writer, inner, p.get(name, {}), x, f"{path}/{name}")
    return x


def _emit_branches(writer: GraphWriter, layer: Any, p: Params, x: ExportedTensor, path: str) -> list[ExportedTensor]:
    branches = layer.children(x.shape)
    return [_emit_layer(writer, inner, p.get(name, {}), x, f"{path}/{name}") for name, inner, _ in branches]


def _emit_residual(writer: GraphWriter, layer: Residual, p: Params, x: ExportedTensor, path: str) -> ExportedTensor:
    ys = _emit_branches(writer, layer, p, x, path)
    return writer.combine_elementwise("Add", ys if layer.shortcut is not None else [*ys, x])


def _emit_concat(writer: GraphWriter, layer: Concat, p: Params, x: ExportedTensor, path: str) -> ExportedTensor:
    ys = _emit_branches(writer, layer, p, x, path)
    return ys[0] if len(ys) == 1 else writer.concatenate(ys)


def _emit_gradient_checkpointed_block(
    writer: GraphWriter, layer: Checkpointed, p: Params, x: ExportedTensor, path: str
) -> ExportedTensor:
    return _emit_layer(writer, layer.block, p.get("block", {}), x, f"{path}/block")


def _emit_graph(writer: GraphWriter, layer: Graph, p: Params, x: ExportedTensor, path: str) -> ExportedTensor:
    layers = {node.name: node.layer for node in layer.nodes}
    values = {DEFAULT_INPUT: x}
    if layer.inputs:
        parts = writer.split_columns(writer.restore_axis_order(x), [math.prod(i.shape) for i in layer.inputs])
        values = {i.name: writer.reshape(part, i.shape) for i, part in zip(layer.inputs, parts, strict=True)}
    for node in layer.nodes:
        ys = [values[name] for name in node.inputs]
        y = ys[0]
        if len(ys) > 1:
            y = _emit_branch_merge(writer, node.merge, ys)
        owner = node.name if node.layer is not None else node.shares
        inner = layers.get(owner or "")
        if owner and inner is not None:
            y = _emit_layer(writer, inner, p.get(owner, {}), y, f"{path}/{owner}")
        values[node.name] = y
    outs = [values[name] for name in layer.outputs]
    return outs[0] if len(outs) == 1 else writer.concatenate([writer.reshape(y, (math.prod(y.shape),)) for y in outs])


def _emit_untied_network(
    writer: GraphWriter, inner: Layer, values: Mapping[str, Array], x: ExportedTensor, path: str
) -> ExportedTensor:
    """Export a network that `from_onnx` gave tied weights. Each use of a weight gets its own initializer."""
    weights = ParamTree()
    for name, value in values.items():
        weights.set_by_path(name, value)
    return _emit_layer(writer, inner, weights, x, path)


def _emit_branch_merge(writer: GraphWriter, operation: Merge, ys: list[ExportedTensor]) -> ExportedTensor:
    if operation == "concat":
        return writer.concatenate(ys)
    if operation == "matmul":
        a, b = map(writer.restore_axis_order, ys)
        return writer.add_node("MatMul", [a.name, b.name], (*a.shape[:-1], b.shape[-1]))
    if operation == "select":
        order = ys[1].order
        condition, a, b = (writer.transpose(y, order) for y in ys)
        condition = writer.add_node("Cast", [condition.name], a.shape, order, to=BOOL)
        return writer.add_node("Where", [condition.name, a.name, b.name], a.shape, order)
    return writer.combine_elementwise(MERGES[operation], ys)


def _emit_transformer(
    writer: GraphWriter, layer: TransformerBlock, p: Params, x: ExportedTensor, path: str
) -> ExportedTensor:
    keep = emit_step_mask(writer, layer, x)
    parts = {name: inner for name, inner, _ in layer.children(x.shape)}

    def emit_sublayer(name: str, x: ExportedTensor) -> ExportedTensor:
        inner = parts.get(name, Dropout(0))
        if isinstance(inner, MultiHeadAttention):
            return emit_attention(writer, inner, p[name], x, f"{path}/{name}", keep)
        return _emit_layer(writer, inner, p.get(name, {}), x, f"{path}/{name}")

    for norm, body, _ in STAGES:
        if layer.pre_norm:
            x = writer.combine_elementwise("Add", [x, emit_sublayer(body, emit_sublayer(norm, x))])
        else:
            x = emit_sublayer(norm, writer.combine_elementwise("Add", [x, emit_sublayer(body, x)]))
    return emit_masking(writer, x, keep)


WALKERS: dict[type[Layer], Walker] = {
    **EMITTERS,
    **FORMULA_EMITTERS,
    **SEQUENCE_EMITTERS,
    **TABLE_EMITTERS,
    Checkpointed: _emit_gradient_checkpointed_block,
    Concat: _emit_concat,
    Graph: _emit_graph,
    Residual: _emit_residual,
    Sequential: _emit_sequential,
    TransformerBlock: _emit_transformer,
}
