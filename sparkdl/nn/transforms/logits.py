"""Removal of the final softmax or sigmoid from an imported network, for a loss that applies the activation itself."""

from __future__ import annotations

from dataclasses import replace

from sparkdl.nn.containers.graph import Graph
from sparkdl.nn.containers.operator_graph import OperatorGraph
from sparkdl.nn.containers.sequential import Sequential
from sparkdl.nn.imported import attach_import, get_import_record
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.activation import Sigmoid, Softmax
from sparkdl.nn.layers.shape import Flatten, Permute, Reshape

REARRANGING = (Flatten, Permute, Reshape)  # exporters may put these after the activation


def split_final_activation(net: Layer) -> tuple[Layer, Layer | None]:
    """Return a network from `from_onnx` without its final softmax or sigmoid, and that layer.

    The parameters keep their names and their imported values. Any other network is returned as it is, with None.
    """
    if (record := get_import_record(net)) is None:
        return net, None
    rest, activation = _split(net)
    if activation is None:
        return net, None
    return attach_import(rest, vars(net)["_initial_values"], record), activation


def _split(net: Layer) -> tuple[Layer, Layer | None]:
    if isinstance(net, OperatorGraph):  # its last step passes tied weights to the layers
        *steps, call = net.steps
        x, layers, *others = call.args
        rest, activation = _split(layers)
        return replace(net, steps=[*steps, replace(call, args=(x, rest, *others))]), activation
    if isinstance(net, Sequential):
        computing = [i for i, layer in enumerate(net.layers) if not isinstance(layer, REARRANGING)]
        if computing and isinstance(net.layers[last := computing[-1]], Softmax | Sigmoid):
            return Sequential((*net.layers[:last], *net.layers[last + 1 :])), net.layers[last]
    if isinstance(net, Graph) and len(net.outputs) == 1:
        nodes = {node.name: node for node in net.nodes}
        node = nodes.get(net.outputs[0])
        while node is not None and isinstance(node.layer, REARRANGING):
            node = nodes.get(node.inputs[0])
        if node is not None and isinstance(node.layer, Softmax | Sigmoid):
            nodes[node.name] = replace(node, layer=None)
            return replace(net, nodes=list(nodes.values())), node.layer
    return net, None
