"""Removal of a network's output layer, which turns a predictor into a feature extractor."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

from sparkdl._base.typing import Array, Shape
from sparkdl.nn.containers.checkpointed import Checkpointed
from sparkdl.nn.containers.graph import Graph
from sparkdl.nn.containers.sequential import Concat, Sequential, assign_layer_names
from sparkdl.nn.layer import Layer, config_name_of
from sparkdl.nn.layers.batch_ensemble import MemberDense
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.shape import Flatten
from sparkdl.nn.layout import FrozenParameters
from sparkdl.nn.losses.basic import MSE
from sparkdl.nn.model import Model
from sparkdl.nn.transforms.transfer import pack_parameters


def remove_head(model: Model, params: Array) -> tuple[Model, Array]:
    """Turn a model into a feature extractor by removing its final dense layer.

    Return the new model, which outputs flattened features (N, D), and its parameters.

    Parallel heads have their inputs concatenated. If the last layer with parameters is not dense, its output is used.
    """
    body = _remove_final_dense(model.net, model.in_shape)
    prefix, kept = f"{config_name_of(type(body))}_0/", body.declare_params(model.in_shape)
    constants = {prefix + name: value for name, value in model.layout.constants.items() if name in kept}
    net = Sequential([body, Flatten()])
    frozen = FrozenParameters(constants, copy=False) or None
    extractor = Model(net, MSE(), model.in_shape, frozen, precision=model.precision)
    extractor = replace(extractor, device=model.device, scoring=model.scoring)
    values = {prefix + name: view for name, view in model.layout.view_by_name(params).items()}
    return extractor, pack_parameters(extractor, values, params.dtype)


def find_linear_head(net: Layer, prefix: str = "") -> str | None:
    """Return the name prefix of the final Dense layer's parameters, or None if the network ends in another layer."""
    if isinstance(net, Sequential) and net.layers:
        name, layer = assign_layer_names(net.layers)[-1]
        return find_linear_head(layer, f"{prefix}{name}/")
    if isinstance(net, Graph) and len(net.outputs) == 1 and (last := net.nodes[-1]).layer is not None:
        return find_linear_head(last.layer, f"{prefix}{last.name}/")
    return prefix if isinstance(net, Dense) else None


def _remove_final_dense(layer: Layer, in_shape: Shape) -> Layer:
    """Remove the final dense layer and all that follows it, keeping the names of the other parameters."""
    if isinstance(layer, Dense | MemberDense):
        return Sequential(())
    if isinstance(layer, Sequential):
        for i, (_, child, shape) in reversed(list(enumerate(layer.children(in_shape)))):
            if child.declare_params(shape):
                return Sequential([*layer.layers[:i], _remove_final_dense(child, shape), Flatten()])
    if isinstance(layer, Checkpointed):
        return Checkpointed(_remove_final_dense(layer.block, in_shape))
    if isinstance(layer, Concat):
        branches = [_remove_final_dense(branch, in_shape) for branch in layer.branches]
        return Concat(branches) if all(len(branch.out_shape(in_shape)) == 1 for branch in branches) else layer
    return _remove_graph_heads(layer, in_shape) if isinstance(layer, Graph) else layer


def _remove_graph_heads(graph: Graph, in_shape: Shape) -> Graph:
    """Remove the final dense layer on each path to a graph output.

    The last node with parameters on each path becomes an output of the new graph.
    """
    shapes = {name: shape for name, _, shape in graph.children(in_shape)}
    uses = Counter(name for node in graph.nodes for name in (*node.inputs, node.shares))
    outputs, nodes = list(graph.outputs), []
    for node in reversed(graph.nodes):
        if uses[node.name] or node.shares:
            nodes.append(node)
        elif node.layer is not None and node.layer.declare_params(shapes[node.name]):
            nodes.append(replace(node, layer=_remove_final_dense(node.layer, shapes[node.name])))
        else:
            uses.subtract(node.inputs)
            outputs = [*node.inputs, *(name for name in outputs if name != node.name)]
    return replace(graph, nodes=nodes[::-1], outputs=tuple(dict.fromkeys(outputs))) if nodes else graph
