"""ONNX emitters for tabular networks: named inputs, feature embeddings and batch ensembles."""

from __future__ import annotations

import math

import numpy as np

from sparkdl._base.inputs import Inputs
from sparkdl._base.typing import Array
from sparkdl.interop.onnx.common import FLOAT, INT64, ExportedTensor, identity_axis_order
from sparkdl.interop.onnx.emit import Emitter
from sparkdl.interop.onnx.writer import GraphWriter
from sparkdl.nn.layer import Layer, Params
from sparkdl.nn.layers.batch_ensemble import MemberDense, Members
from sparkdl.nn.layers.tabular import NUMBERS, TableEmbedding, escape_column_name


def emit_tabular_input(writer: GraphWriter, shape: Inputs) -> ExportedTensor:
    """Emit nodes that concatenate the tabular features into one tensor (N, width).

    A graph input is added for each feature that the graph does not compute yet.
    """
    for part in shape.parts:
        if part.name not in writer.parts:
            writer.parts[part.name] = writer.add_input(part.name, part.shape, INT64 if part.size else FLOAT)
    pieces = []
    for part in shape.parts:
        x = writer.parts[part.name]
        x = writer.add_node("Cast", [x.name], x.shape, to=FLOAT) if part.size else x
        pieces.append(writer.reshape(x, (part.width,)))
    return writer.concatenate(pieces) if len(pieces) > 1 else pieces[0]


def _emit_embedding(
    writer: GraphWriter, layer: TableEmbedding, p: Params, x: ExportedTensor, path: str
) -> ExportedTensor:
    parts, embedded = _split_features(writer, layer, x), dict[str, ExportedTensor]()
    binned = [part.name for part in layer.inputs if part.bins]
    if binned:
        embedded = _emit_piecewise_embeddings(writer, binned, p[NUMBERS], parts, path)
    for part in layer.inputs:
        if part.size:
            table = p[escape_column_name(part)]["E"]
            if part.width > 1:  # index 0 is padding
                table = np.concatenate([np.zeros_like(table[:1]), table[1:]])
            column = writer.reshape(parts[part.name], (part.width,))
            at = writer.add_node("Cast", [column.name], (part.width,), to=INT64)
            weight = writer.add_weight(f"{path}/{escape_column_name(part)}", table)
            y = writer.add_node("Gather", [weight, at.name], (part.width, table.shape[1]), axis=0)
            if part.width > 1:
                y = writer.add_node("ReduceSum", [y.name, writer.add_int_constant(1)], (table.shape[1],), keepdims=0)
            embedded[part.name] = writer.reshape(y, (table.shape[1],))
        elif not part.bins:
            embedded[part.name] = writer.reshape(parts[part.name], (part.width,))
    pieces = [embedded[part.name] for part in layer.inputs]
    return writer.concatenate(pieces) if len(pieces) > 1 else pieces[0]


def _split_features(writer: GraphWriter, layer: TableEmbedding, x: ExportedTensor) -> dict[str, ExportedTensor]:
    """Return the ONNX tensor of each tabular feature by name, splitting x by column if necessary."""
    if x.name == writer.whole:
        return writer.parts
    pieces = writer.split_columns(x, [part.width for part in layer.inputs])
    return {part.name: piece for part, piece in zip(layer.inputs, pieces, strict=True)}


def _emit_piecewise_embeddings(
    writer: GraphWriter, feature_names: list[str], p: Params, features: dict[str, ExportedTensor], path: str
) -> dict[str, ExportedTensor]:
    """Add ONNX nodes that compute piecewise-linear embeddings of numeric features, and return them by feature name.

    Each embedding is `table[row] + fraction * slopes[row] + bias + standardized_value * weight`. `row` is the value's
    bin number plus 1, or 0 for a missing value, and `fraction` is the value's position within its bin. A periodic
    embedding is added if the layer has one.
    """
    steps: Array = p["w"]
    n_features, rows, dim = steps.shape
    bin_starts = np.zeros((n_features, rows + 1, dim), steps.dtype)
    bin_starts[:, 0], bin_starts[:, 2:] = steps[:, -1], steps[:, :-1].cumsum(axis=1)
    slopes = np.concatenate([np.zeros_like(steps[:, :1]), steps], axis=1)
    both = features[feature_names[0]]
    if len(feature_names) > 1:
        both = writer.concatenate([writer.reshape(features[name], (1, 2)) for name in feature_names])
    both = writer.reshape(both, (n_features, 2))
    column = (n_features, 1), identity_axis_order((n_features, 1))
    position, z = writer.add_multi_output_node("Split", [both.name], [column, column], axis=2, num_outputs=2)
    low = writer.add_node("Floor", [position.name], position.shape)
    f = writer.add_node("Sub", [position.name, low.name], position.shape)
    first = writer.add_weight(f"{path}/first_rows", 1.0 + np.arange(n_features)[:, None] * (rows + 1))
    at = writer.reshape(writer.add_node("Add", [low.name, first], position.shape), (n_features,))
    at = writer.add_node("Cast", [at.name], at.shape, to=INT64)
    shape, flat = (n_features, dim), (n_features * (rows + 1), dim)
    y, slope = (
        writer.add_node("Gather", [writer.add_weight(f"{path}/{name}", table.reshape(flat)), at.name], shape, axis=0)
        for name, table in (("reached", bin_starts + p["v"][:, None]), ("slopes", slopes))
    )
    for factor, vector in ((f, slope.name), (z, writer.add_weight(f"{path}/l", p["l"]))):
        y = writer.add_node("Add", [y.name, writer.add_node("Mul", [factor.name, vector], shape).name], shape)
    if "f" in p:
        angles = writer.add_node("Mul", [z.name, writer.add_weight(f"{path}/f", math.tau * p["f"])], shape)
        angles = writer.add_node("Add", [angles.name, writer.add_weight(f"{path}/p", p["p"])], shape)
        waves = writer.add_node("Cos", [angles.name], shape)
        waves = writer.add_node("Mul", [waves.name, writer.add_weight(f"{path}/a", p["a"])], shape)
        y = writer.add_node("Add", [y.name, waves.name], shape)
    layouts = [((1, dim), identity_axis_order((1, dim)))] * n_features
    pieces = [y]
    if n_features > 1:
        pieces = writer.add_multi_output_node("Split", [y.name], layouts, axis=1, num_outputs=n_features)
    return {name: writer.reshape(piece, (dim,)) for name, piece in zip(feature_names, pieces, strict=True)}


def _emit_members_layer(writer: GraphWriter, layer: Members, p: Params, x: ExportedTensor, path: str) -> ExportedTensor:
    x = writer.reshape(x, (1, *x.shape))
    return writer.add_node("Mul", [x.name, writer.add_weight(f"{path}/r", p["r"])], layer.out_shape(x.shape[1:]))


def _emit_member_dense(
    writer: GraphWriter, layer: MemberDense, p: Params, x: ExportedTensor, path: str
) -> ExportedTensor:
    x = writer.transpose(x, (1, 0, 2))
    y = writer.add_node("MatMul", [x.name, writer.add_weight(f"{path}/W", p["W"])], layer.out_shape(x.shape), x.order)
    return writer.add_node("Add", [y.name, writer.add_weight(f"{path}/b", p["b"][:, None])], y.shape, y.order)


TABLE_EMITTERS: dict[type[Layer], Emitter] = {
    TableEmbedding: _emit_embedding,
    Members: _emit_members_layer,
    MemberDense: _emit_member_dense,
}
