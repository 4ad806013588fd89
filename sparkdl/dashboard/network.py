"""Flatten a network into the layer graph that the dashboard draws."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any

from sparkdl._base.inputs import Inputs
from sparkdl._base.typing import Shape
from sparkdl.nn import Concat, Graph, Layer, Model, Residual
from sparkdl.nn.containers.sequential import Container
from sparkdl.nn.cost import Cost
from sparkdl.nn.layer import config_name_of
from sparkdl.nn.layers.encoders import build_cost_estimator

MAX_LAYERS = 500  # larger networks are drawn with nested containers collapsed


def describe_network(model: Model, *, tokens: float | None = None) -> list[dict[str, Any]]:
    """List the input and the layers of a model in execution order.

    Each entry has `path` (as in a profile), `kind`, `shape` (of one output sample), `parameters` (a count), `work`
    (operations per sample) and `inputs` (indices into the list). `tokens` is the mean length of a row's texts.
    """
    for depth in (None, 2, 1):
        builder = _LayerGraphBuilder(depth, build_cost_estimator(model.net, model.in_shape, tokens))
        builder.add_node("input", "input", model.in_shape, ())
        builder.add_layer(model.net, model.in_shape, "", (0,), 0)
        if len(builder.layers) <= MAX_LAYERS:
            break
    return builder.layers[:MAX_LAYERS]


class _LayerGraphBuilder:
    """Builds the graph of a model's layers for the dashboard.

    A container layer at nesting level `depth` is shown as a single node. With `depth=None`, all are expanded.
    """

    def __init__(self, depth: int | None, estimate_cost: Callable[[Layer, Shape], Cost]) -> None:
        self.layers: list[dict[str, Any]] = []
        self._depth = depth
        self._estimate_cost = estimate_cost

    def add_node(
        self, path: str, kind: str, shape: Shape, inputs: Sequence[int], parameters: int = 0, work: int = 0
    ) -> int:
        """Append a node for one layer to the dashboard's network diagram, and return the node's index."""
        dims = [] if isinstance(shape, Inputs) else [*shape]
        self.layers.append(
            {
                "path": path,
                "kind": kind,
                "shape": dims or [math.prod(shape)],
                "parameters": parameters,
                "work": work,
                "inputs": [*inputs],
            }
        )
        return len(self.layers) - 1

    def add_layer(self, layer: Layer, shape: Shape, path: str, sources: Sequence[int], depth: int) -> tuple[int, ...]:
        """Add a layer and its sublayers to the graph, and return the indices of its output nodes.

        `sources` holds the indices of the nodes that supply the layer's inputs.
        """
        if not isinstance(layer, Container) or depth == self._depth:
            cost = self._estimate_cost(layer, shape)
            kind = config_name_of(type(layer))
            return (self.add_node(path or kind, kind, layer.out_shape(shape), sources, cost.parameters, cost.work),)
        prefix = f"{path}/" if path else ""
        if isinstance(layer, Graph):
            return self._add_graph_layer_nodes(layer, shape, prefix, sources, depth)
        parallel = isinstance(layer, Residual | Concat)
        ends = list[int]()
        for name, child, in_shape in layer.children(shape):
            outputs = self.add_layer(child, in_shape, f"{prefix}{name}", sources, depth + 1)
            ends += outputs
            sources = sources if parallel else outputs
        if not parallel:
            return tuple(sources)
        if isinstance(layer, Residual) and layer.shortcut is None:
            ends += sources
        kind = "add" if isinstance(layer, Residual) else "concat"
        work = layer.estimate_cost_excluding_children(shape).work
        return (self.add_node(f"{prefix}{kind}", kind, layer.out_shape(shape), ends, 0, work),)

    def _add_graph_layer_nodes(
        self, graph: Graph, shape: Shape, prefix: str, sources: Sequence[int], depth: int
    ) -> tuple[int, ...]:
        """Append the nodes of a `Graph` layer and return the output node indices."""
        outputs_by_name: dict[str, Sequence[int]] = {}
        children = graph.children(shape)
        for node in graph.nodes:
            input_indices = [index for name in node.inputs for index in outputs_by_name.get(name, sources)]
            if node.layer is not None or node.shares is not None:
                name, child, in_shape = next(children)
                outputs_by_name[node.name] = self.add_layer(child, in_shape, prefix + name, input_indices, depth + 1)
            else:
                outputs_by_name[node.name] = (self.add_node(f"{prefix}{node.name}", node.merge, (), input_indices),)
        return tuple(index for name in graph.outputs for index in outputs_by_name.get(name, sources))
