"""Fuse node patterns from PyTorch's exporter, such as an expanded GELU, into single layers."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import replace

from sparkdl._base.typing import Array
from sparkdl.nn.containers.graph import Node
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.activation import GELU, Sigmoid, SiLU
from sparkdl.nn.layers.elementwise import Affine, Elementwise
from sparkdl.nn.layers.recurrent import GRU, LSTM, SimpleRNN
from sparkdl.nn.layers.shape import Flatten, Slice

Weights = dict[str, Array]


class _OperatorFusionGraph:
    """An imported graph during operator fusion: its nodes by name, their weights and how many nodes read each."""

    def __init__(self, nodes: Sequence[Node], outputs: Collection[str], params: dict[str, Weights]) -> None:
        self.params = params
        self.by_name = {node.name: node for node in nodes}
        self.consumers = Counter(name for node in nodes for name in node.inputs) + Counter(outputs)

    def find_producer(self, node: Node | None, layer_type: type[Layer] | tuple[type[Layer], ...]) -> Node | None:
        """Return the node that computes this node's only input, if the two nodes can be fused.

        The producing node must have a layer of type `layer_type` and no other consumer.
        """
        producer = self.by_name.get(node.inputs[0]) if node and len(node.inputs) == 1 else None
        if producer and isinstance(producer.layer, layer_type) and self.consumers[producer.name] == 1:
            return producer
        return None


def fuse_patterns(nodes: Sequence[Node], outputs: Collection[str], params: dict[str, Weights]) -> list[Node]:
    """Replace groups of imported nodes by one equivalent layer, such as `x * sigmoid(x)` by SiLU.

    Return the new nodes, and update `params` in place.

    A fused layer takes the name of the last node in its pattern.
    """
    graph = _OperatorFusionGraph(nodes, outputs, params)
    for node in nodes:
        _fuse_rnn_last_step(graph, node)
        _fuse_silu(graph, node)
        _fuse_gelu(graph, node)
    return list(graph.by_name.values())


def _fuse_rnn_last_step(graph: _OperatorFusionGraph, flatten_node: Node) -> None:
    """Fuse a recurrent layer followed by `y[:, -1]` into one with `return_sequences=False`."""
    cut = graph.find_producer(flatten_node, Slice) if isinstance(flatten_node.layer, Flatten) else None
    recurrent = graph.find_producer(cut, (GRU, LSTM, SimpleRNN))
    if cut is None or recurrent is None:
        return
    layer, part = recurrent.layer, cut.layer
    assert isinstance(layer, GRU | LSTM | SimpleRNN)
    assert isinstance(part, Slice)
    if not layer.bidirectional and part.axis == 0 and part.start == -1 and part.stop is None:
        last_step = replace(layer, return_sequences=False)
        _replace_nodes_with_fused_layer(graph, flatten_node, recurrent, last_step, [cut, recurrent])


def _fuse_silu(graph: _OperatorFusionGraph, product: Node) -> None:
    """Fuse x sigmoid(x) into SiLU."""
    if product.merge != "multiply" or len(product.inputs) != 2:
        return
    for x, gate in (product.inputs, product.inputs[::-1]):
        node = graph.by_name.get(gate)
        if node and isinstance(node.layer, Sigmoid) and node.inputs == (x,) and graph.consumers[gate] == 1:
            _replace_nodes_with_fused_layer(graph, product, node, SiLU(), [node])
            return


def _fuse_gelu(graph: _OperatorFusionGraph, final_node: Node) -> None:
    """Fuse x (1 + erf(x / sqrt(2))) / 2 into GELU."""
    product = graph.by_name.get(final_node.inputs[0])
    if final_node.layer != Affine(0.5) or product is None or product.merge != "multiply" or len(product.inputs) != 2:
        return
    for x, gate in (product.inputs, product.inputs[::-1]):
        shifted = graph.by_name.get(gate)
        erf = graph.find_producer(shifted, Elementwise)
        scaled = graph.find_producer(erf, Affine)
        if not shifted or not erf or not scaled or scaled.inputs != (x,):
            continue
        assert isinstance(scaled.layer, Affine)
        matches = shifted.layer == Affine(1.0, 1.0) and erf.layer == Elementwise("erf") and scaled.layer.shift == 0
        if matches and math.isclose(scaled.layer.scale, math.sqrt(0.5), rel_tol=1e-6):
            _replace_nodes_with_fused_layer(graph, final_node, scaled, GELU(), [product, shifted, erf, scaled])
            return


def _replace_nodes_with_fused_layer(
    graph: _OperatorFusionGraph, last_node: Node, first_node: Node, layer: Layer, removed_nodes: Sequence[Node]
) -> None:
    """Replace `first_node` through `last_node` by `layer`, unless an intermediate result has other consumers."""
    if any(graph.consumers[node.name] != 1 for node in removed_nodes):
        return
    graph.by_name[last_node.name] = Node(last_node.name, first_node.inputs, layer)
    graph.params[last_node.name] = graph.params.get(first_node.name, {})
    for node in removed_nodes:
        del graph.by_name[node.name]
