"""Convert an ONNX model to a sparkdl network and its parameters."""

from __future__ import annotations

import math
import os
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from sparkdl._base.inputs import Input
from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.interop.onnx._lost import describe_lost_training_behavior
from sparkdl.interop.onnx._ties import share_layers, tie_parameters
from sparkdl.interop.onnx.common import DOMAIN
from sparkdl.interop.onnx.convert_comparison import COMPARISON_CONVERTERS
from sparkdl.interop.onnx.convert_einsum import EINSUM
from sparkdl.interop.onnx.convert_linear import LINEAR
from sparkdl.interop.onnx.convert_math import MATH
from sparkdl.interop.onnx.convert_pooling import POOLING_CONVERTERS
from sparkdl.interop.onnx.convert_recurrent import RECURRENT, find_function_converter
from sparkdl.interop.onnx.convert_resize import RESIZE_CONVERTERS
from sparkdl.interop.onnx.convert_shape import SHAPE_CONVERTERS
from sparkdl.interop.onnx.editing import is_exact_in_float32, list_elements
from sparkdl.interop.onnx.network import NodeOutput
from sparkdl.interop.onnx.operator import OnnxNode
from sparkdl.interop.onnx.reader import Converter, GraphImportContext
from sparkdl.interop.onnx.simplify import fuse_patterns
from sparkdl.interop.onnx.source import LoadedGraph, load_graph
from sparkdl.interop.onnx.tensors import SymbolicTensor
from sparkdl.nn.containers.graph import DEFAULT_INPUT, Graph, Node
from sparkdl.nn.containers.sequential import Container, Sequential
from sparkdl.nn.imported import ImportRecord, attach_import, get_import_record
from sparkdl.nn.layer import Layer, config_name_of
from sparkdl.nn.layout import Layout

if TYPE_CHECKING:
    from onnx import ModelProto


CONVERTERS = {
    **COMPARISON_CONVERTERS,
    **EINSUM,
    **LINEAR,
    **MATH,
    **SHAPE_CONVERTERS,
    **RECURRENT,
    **RESIZE_CONVERTERS,
    **POOLING_CONVERTERS,
}
TRACE_BATCH_SIZES = 7, 11  # batch sizes used to trace a model with a dynamic batch axis


class ImportedNetwork(NamedTuple):
    """Result of `from_onnx`.

    Attributes:
        net: The imported network.
        in_shape: Shape of one input sample.
        params: All of the network's parameters, concatenated into one float32 vector.
    """

    net: Layer
    in_shape: Shape
    params: Array

    def to_layer(self) -> Layer:
        """Return the network for a fit. It starts at `params`, which the caller may have changed since the import."""
        net = self.net if isinstance(self.net, Container) or self.net.is_imported else Sequential([self.net])
        layout = Layout(net.declare_params(self.in_shape))
        if np.shape(self.params) != (layout.size,):
            raise InvalidValueError(
                f"ImportedNetwork.params must have the shape ({layout.size},) of its network; got "
                f"{np.shape(self.params)}. After changing the network, pass it to fit with matching parameters."
            )
        outputs = (net.out_shape(self.in_shape),)
        record = get_import_record(net) or ImportRecord(self.in_shape, (self.in_shape,), outputs, "")
        return attach_import(net, layout.view_by_name(np.asarray(self.params)), record._replace(is_whole=True))


def from_onnx(
    source: str | os.PathLike[str] | bytes | ModelProto,
    in_shape: Shape | None = None,
    channels_last: bool = False,
    rows: int | None = 0,
) -> ImportedNetwork:
    """Import an ONNX model as a trainable network.

    A chain of layers becomes a `Sequential`, and anything else a `Graph`. Multiple inputs, and multiple outputs, are
    flattened and concatenated. Stacked recurrent layers are imported as separate layers. Weights are trainable, while
    literal constants, masks and values derived from shapes stay fixed. A weight that several nodes use stays one
    parameter; if they use it in different ways, such as transposed, the network is an `OperatorGraph`.

    Dropout nodes in training mode and BatchNormalization nodes become `Dropout` and `BatchNorm` layers. The input bias
    and the recurrent bias of a recurrent layer are imported as their sum. In a file that PyTorch did not write, a
    one-element initializer in an arithmetic node is trained only if its name marks it as a parameter, such as `bias`.

    `fit` accepts the result, or its `net`, and starts from the imported weights. If its loss takes logits, it removes a
    final softmax or sigmoid, and predictions are still probabilities.

    Keras exports `BatchNormalization` as a scale and a shift, or folds it into a preceding `Conv2D` that has no bias.

    Args:
        source: File path, serialized bytes or ModelProto.
        in_shape: Shape of one sample in ONNX axis order. Required if the model has dynamic dimensions besides the
            batch.
        channels_last: Accept images as (H, W, C) instead of (C, H, W), which avoids a Permute layer.
        rows: Batch axis of the ONNX inputs: 0, 1 for sequences (T, N, D), or None if there is no batch axis. The
            imported network is always batch-first and accepts any batch size.

    Returns:
        The network, its input shape and its parameters.

    Raises:
        ValueError: If the model is corrupt or uses an unsupported operator, attribute or input.
        TypeError: If `source` is a Keras model instead of its export.
        ImportError: If the `onnx` extra is not installed.
    """
    model = load_graph(source, in_shape, rows)
    net, uses_batch_size = _convert_graph_for_batch_size(model, model.rows or TRACE_BATCH_SIZES[0], rows, channels_last)
    if uses_batch_size and not model.rows:  # check that the result is independent of the batch size
        other, _ = _convert_graph_for_batch_size(model, TRACE_BATCH_SIZES[1], rows, channels_last)
        if other.net != net.net or not np.array_equal(other.params, net.params, equal_nan=True):
            raise InvalidValueError(
                "from_onnx: the model's output depends on the batch size; each sample must be computed independently."
            )
    return net


def _convert_graph_for_batch_size(
    source: LoadedGraph, batch_size: int, batch_axis: int | None, channels_last: bool
) -> tuple[ImportedNetwork, bool]:
    """Convert the ONNX graph to a network, assuming that a batch has `batch_size` samples.

    Return the network and whether any node read the batch size.
    """
    tensors = _create_input_tensors(source, batch_size, batch_axis, channels_last)
    shapes = [x.shape for x in tensors.values()]
    shape = shapes[0] if len(shapes) == 1 else (sum(map(math.prod, shapes)),)
    uses = Counter(name for node in source.resolved.nodes for name in node.input)
    uses += Counter(output.name for output in source.graph.output)
    reader = GraphImportContext(source.resolved, uses, source.opset, NodeOutput(DEFAULT_INPUT, shape), batch_size)
    reader.values |= tensors
    reader.types |= {i.name: i.type for i in source.graph.input}
    if len(tensors) > 1:
        reader.inputs += [Input(x.name, x.shape) for x in tensors.values()]
    for proto in source.resolved.nodes:
        op = OnnxNode(proto, source.opset)
        try:
            reader.convert_node(op, _find_converter(op))
        except (ArithmeticError, LookupError, TypeError, ValueError) as e:  # a damaged model may cause any of these
            raise op.build_import_error(str(e) if isinstance(e, ValueError) else f"{type(e).__name__}: {e}") from e
    outputs = [_get_batch_first_output(reader, o.name, batch_axis) for o in source.graph.output]
    return _assemble_network(source, reader, outputs), reader.row_count_used


def _find_converter(op: OnnxNode) -> Converter:
    converter = find_function_converter(op.kind) if op.domain == DOMAIN else CONVERTERS.get(op.kind)
    return converter or _raise_unsupported_operator


def _raise_unsupported_operator(reader: GraphImportContext, op: OnnxNode) -> None:
    if op.kind == "Loop":
        raise InvalidValueError("the operator is not supported. In Keras, create the recurrent layer with unroll=True")
    raise InvalidValueError(f"the operator is not supported. Supported operators: {', '.join(sorted(CONVERTERS))}")


def _create_input_tensors(
    source: LoadedGraph, batch_size: int, batch_axis: int | None, channels_last: bool
) -> dict[str, SymbolicTensor]:
    """Create a tensor for each graph input. A batch axis of size 1 is treated as an ordinary axis of length 1."""
    tensors = {}
    for i, (name, shape) in enumerate(source.inputs.items()):
        axes: list[tuple[int, ...]] = [(axis,) for axis in range(1, len(shape) + 1)]
        if channels_last and len(shape) > 1:
            shape, axes = (*shape[1:], shape[0]), [axes[-1], *axes[:-1]]
        if batch_axis is not None:
            axes.insert(batch_axis, (0,) if batch_size > 1 else ())
        tensors[name] = SymbolicTensor(DEFAULT_INPUT if len(source.inputs) == 1 else f"part_{i}", shape, tuple(axes))
    return tensors


def _get_batch_first_output(reader: GraphImportContext, name: str, input_batch_axis: int | None) -> SymbolicTensor:
    """Return a graph output, rearranged to batch-first with the other axes in ONNX order."""
    try:
        if name in reader.constants:
            return _convert_constant_output(reader, name, input_batch_axis)
        if name not in reader.values:
            raise InvalidValueError("no node produces this output, so the ONNX graph is incomplete. Export it again")
        y = reader.values[name]
        batch_axis = y.axes.index((0,)) if (0,) in y.axes else input_batch_axis
        sample_axes = [i for i in range(len(y.axes)) if i != batch_axis]
        return reader.tensors.move_axes_last(y, sample_axes, forbid_other_axes=True)
    except ValueError as e:
        raise InvalidValueError(f"from_onnx: the output {name!r} cannot be read: {str(e).rstrip('.')}.") from e


def _convert_constant_output(reader: GraphImportContext, name: str, batch_axis: int | None) -> SymbolicTensor:
    """Convert a constant graph output to a tensor that is the same for every sample."""
    value, batch_size = reader.constants[name], reader.tensors.rows
    if batch_axis is not None and value.shape[batch_axis : batch_axis + 1] != (batch_size,):
        raise InvalidValueError(
            f"a constant output must have a batch axis at position {batch_axis}; got shape {value.shape}"
        )
    first = value if batch_axis is None else value.take(0, axis=batch_axis)
    if batch_axis is not None and (value != np.expand_dims(first, batch_axis)).any():
        raise InvalidValueError("a constant output must be the same for every sample in the batch")
    axes = tuple((axis,) for axis in range(1, first.ndim + 1))
    return SymbolicTensor(*reader.net.add_parameter(first, name in reader.learned), axes)


def _assemble_network(source: LoadedGraph, reader: GraphImportContext, ys: Sequence[SymbolicTensor]) -> ImportedNetwork:
    """Assemble the final network from the nodes that the outputs `ys` depend on."""
    net, x = reader.net, reader.net.input
    needed = {y.name for y in ys}
    for node in reversed(net.nodes.values()):
        if node.name in needed:
            needed.update(node.inputs)
    used = [node for node in net.nodes.values() if node.name in needed]
    nodes = fuse_patterns(used, [y.name for y in ys], net.params)
    nodes = share_layers(nodes, net.params)
    network: Layer
    before = [x.name, *(node.name for node in nodes)]
    layers = [n.layer for n, last in zip(nodes, before, strict=False) if n.layer and n.inputs == (last,)]
    if len(layers) == len(nodes) and len(ys) == 1 and not reader.inputs:
        network, names = Sequential(layers), _name_nodes(nodes, "{kind}_{place}")  # Sequential's naming scheme
    else:
        if not nodes:  # the model returns its input, but a Graph needs at least one node
            nodes, ys = [Node("alone", ys[0].name)], [ys[0]._replace(name="alone"), *ys[1:]]
        names = _name_nodes(nodes, "{kind}_{count}")
        first = reader.inputs[0].name if reader.inputs else x.name  # constants read any input
        renamed = names | {x.name: first}
        nodes = [replace(node, inputs=[renamed.get(i, i) for i in node.inputs]) for node in nodes]
        nodes = [replace(node, name=names[node.name], shares=names.get(node.shares or "")) for node in nodes]
        network = Graph(nodes, [renamed.get(y.name, y.name) for y in ys], reader.inputs)
    imported = {f"{name}/{key}": a for node, name in names.items() for key, a in net.params.get(node, {}).items()}
    network, weights = tie_parameters(network, x.shape, imported)
    layout = Layout(network.declare_params(x.shape))
    vec = np.empty(layout.size, np.float32)
    for name, view in layout.view_by_name(vec).items():
        view[...] = weights[name]
    warning = describe_lost_training_behavior(source, nodes, [weights[s.name] for s in layout.segments])
    inputs = tuple(i.shape for i in reader.inputs) or (x.shape,)
    elements = list_elements(source.graph.input)
    is_wide = any(elements[name] in ("int64", "double") for name in source.inputs) and not is_exact_in_float32(source)
    record = ImportRecord(x.shape, inputs, tuple(y.shape for y in ys), warning, needs_exact_integers=is_wide)
    network = attach_import(network, layout.view_by_name(vec.copy()), record)
    return ImportedNetwork(network, x.shape, vec)


def _name_nodes(nodes: Sequence[Node], pattern: str) -> dict[str, str]:
    """Generate node names from a format string.

    `pattern` may use the node's layer type, its position in the graph and its index among nodes of that type.
    """
    names, count = {}, Counter[str]()
    layers = {node.name: node.layer for node in nodes}
    for place, node in enumerate(nodes):
        layer = layers[node.shares or node.name]
        kind = node.merge if layer is None else config_name_of(type(layer))
        count[kind] += 1
        names[node.name] = pattern.format(kind=kind, place=place, count=count[kind])
    return names
