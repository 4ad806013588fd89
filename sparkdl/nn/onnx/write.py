"""From a model to ONNX: containers are walked, every layer is written by an emitter of its own."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

from sparkdl._typing import Array
from sparkdl.inputs import Inputs
from sparkdl.nn.containers.checkpointed import Checkpointed
from sparkdl.nn.containers.graph import WHOLE, Graph, Merge
from sparkdl.nn.containers.sequential import Concat, Residual, Sequential
from sparkdl.nn.layer import Layer, Params, kind_of
from sparkdl.nn.layers.dropout import Dropout
from sparkdl.nn.layers.transformer import STAGES, TransformerBlock
from sparkdl.nn.model import Model
from sparkdl.nn.onnx.common import Value
from sparkdl.nn.onnx.emit import EMITTERS
from sparkdl.nn.onnx.emit_formulas import FORMULA_EMITTERS
from sparkdl.nn.onnx.emit_sequence import SEQUENCE_EMITTERS
from sparkdl.nn.onnx.emit_table import TABLE_EMITTERS, table_input
from sparkdl.nn.onnx.writer import Writer, refused

__all__ = ["to_onnx", "written"]

Walker = Callable[[Writer, Any, Params, Value, str], Value]
BOOL = 9  # a type of ONNX
MERGES = {"add": "Add", "subtract": "Sub", "multiply": "Mul", "divide": "Div"}


def to_onnx(model: Model, params: Array) -> Any:
    """The model as an onnx.ModelProto of float32, for opset 21: input (N, *in_shape), output z (N, *out_shape).

    It says what `Model.outputs` computes, so z are logits where the loss takes them; dropout is left out. Images stay
    channels last outside; inside, a Transpose stands only where an operator calls for another order. For attention,
    SiLU and log-sigmoid, which have no operators in this opset, the model brings functions along. Samples made of named
    parts (`Inputs`) are an input each, (N, *shape), indices as int64. A file is made by `onnx.save(to_onnx(model,
    params), path)`.

    Raises ValueError where ONNX has no words for a layer: masked steps, locally connected layers, layers of one's own.
    Raises ImportError where the extra `onnx` is missing.
    """
    writer = Writer()
    if isinstance(model.in_shape, Inputs):
        return writer.model(written(writer, model, params, table_input(writer, model.in_shape)))
    return writer.model(written(writer, model, params, writer.input("input", model.in_shape)))


def written(writer: Writer, model: Model, params: Array, x: Value) -> Value:
    """The outputs z of the model for its samples x. Adds to the writer."""
    writer.whole = x.name if writer.parts else ""
    return _write(writer, model.net, model.layout.tree(params), x, "")


def _write(w: Writer, layer: Layer, p: Params, x: Value, path: str) -> Value:
    """layer(x). Adds to the writer."""
    walker = WALKERS.get(type(layer))
    if walker is None:
        raise refused(
            layer, f"ONNX has no operator for it. Known: {', '.join(sorted(cls.__name__ for cls in WALKERS))}."
        )
    y: Value = walker(w, layer, p, x, path or kind_of(type(layer)))
    return y


def _sequential(w: Writer, layer: Sequential, p: Params, x: Value, path: str) -> Value:
    for name, inner, _ in layer.children(x.shape):
        x = _write(w, inner, p.get(name, {}), x, f"{path}/{name}")
    return x


def _residual(w: Writer, layer: Residual, p: Params, x: Value, path: str) -> Value:
    ys = [_write(w, inner, p.get(name, {}), x, f"{path}/{name}") for name, inner, _ in layer.children(x.shape)]
    return w.combined("Add", ys if layer.shortcut is not None else [*ys, x])


def _concat(w: Writer, layer: Concat, p: Params, x: Value, path: str) -> Value:
    ys = [_write(w, inner, p.get(name, {}), x, f"{path}/{name}") for name, inner, _ in layer.children(x.shape)]
    return ys[0] if len(ys) == 1 else w.joined(ys)


def _checkpointed(w: Writer, layer: Checkpointed, p: Params, x: Value, path: str) -> Value:
    return _write(w, layer.block, p.get("block", {}), x, f"{path}/block")


def _graph(w: Writer, layer: Graph, p: Params, x: Value, path: str) -> Value:
    layers = {node.name: node.layer for node in layer.nodes}
    values = {WHOLE: x}
    if layer.inputs:
        x, widths = w.plain(x), [math.prod(i.shape) for i in layer.inputs]
        kinds = [((width,), (0, 1)) for width in widths]
        parts = w.outputs("Split", [x.name, w.integers(*widths)], kinds, axis=1) if len(kinds) > 1 else [x]
        values = {i.name: w.reshaped(part, i.shape) for i, part in zip(layer.inputs, parts, strict=True)}
    for node in layer.nodes:
        ys = [values[name] for name in node.inputs]
        y = ys[0]
        if len(ys) > 1:
            y = _merged(w, node.merge, ys)
        owner = node.name if node.layer is not None else node.shares
        inner = layers.get(owner or "")
        if owner and inner is not None:
            y = _write(w, inner, p.get(owner, {}), y, f"{path}/{owner}")
        values[node.name] = y
    outs = [values[name] for name in layer.outputs]
    return outs[0] if len(outs) == 1 else w.joined([w.reshaped(y, (math.prod(y.shape),)) for y in outs])


def _merged(w: Writer, how: Merge, ys: list[Value]) -> Value:
    if how == "concat":
        return w.joined(ys)
    if how == "matmul":
        a, b = map(w.plain, ys)
        return w.node("MatMul", [a.name, b.name], (*a.shape[:-1], b.shape[-1]))
    if how == "select":
        order = ys[1].order
        condition, a, b = (w.turned(y, order) for y in ys)
        condition = w.node("Cast", [condition.name], a.shape, order, to=BOOL)
        return w.node("Where", [condition.name, a.name, b.name], a.shape, order)
    return w.combined(MERGES[how], ys)


def _transformer(w: Writer, layer: TransformerBlock, p: Params, x: Value, path: str) -> Value:
    if layer.mask_value is not None:
        raise refused(layer, "ONNX has no word for steps that do not count. Leave out mask_value?")
    parts = {name: inner for name, inner, _ in layer.children(x.shape)}

    def run(name: str, x: Value) -> Value:
        inner = parts.get(name, Dropout(0))
        return _write(w, inner, p.get(name, {}), x, f"{path}/{name}")

    for norm, body, _ in STAGES:
        if layer.pre_norm:
            x = w.combined("Add", [x, run(body, run(norm, x))])
        else:
            x = run(norm, w.combined("Add", [x, run(body, x)]))
    return x


WALKERS: dict[type[Layer], Walker] = {
    **EMITTERS,
    **FORMULA_EMITTERS,
    **SEQUENCE_EMITTERS,
    **TABLE_EMITTERS,
    Checkpointed: _checkpointed,
    Concat: _concat,
    Graph: _graph,
    Residual: _residual,
    Sequential: _sequential,
    TransformerBlock: _transformer,
}
