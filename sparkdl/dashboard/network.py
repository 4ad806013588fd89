"""A network as a list of its layers, each with those that it reads: what a page needs to draw it."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from sparkdl._typing import Shape
from sparkdl.inputs import Inputs
from sparkdl.nn import Concat, Graph, Layer, Model, Residual
from sparkdl.nn.containers.sequential import Container
from sparkdl.nn.layer import kind_of

__all__ = ["described_network"]

MOST_LAYERS = 500  # beyond that only the outer ones are drawn


def described_network(model: Model) -> list[dict[str, Any]]:
    """The layers in the order of their forward passes, after the input.

    Each has its `path`, as a profile names it, `kind`, `shape` of one output sample, number of `parameters`, `work` in
    operations of one sample, and `inputs`: the places in this list of what it reads.
    """
    for depth in (None, 2, 1):
        drawing = _Drawing(depth)
        drawing.add("input", "input", model.in_shape, ())
        drawing.draw(model.net, model.in_shape, "", (0,), 0)
        if len(drawing.layers) <= MOST_LAYERS:
            break
    return drawing.layers[:MOST_LAYERS]


class _Drawing:
    """Layers as they are found. depth: containers within so many others count as one layer; None for no limit."""

    def __init__(self, depth: int | None) -> None:
        self.layers: list[dict[str, Any]] = []
        self._depth = depth

    def add(self, path: str, kind: str, shape: Shape, inputs: Sequence[int], parameters: int = 0, work: int = 0) -> int:
        """Note a layer; returns its place."""
        shown = [] if isinstance(shape, Inputs) else [*shape]
        self.layers.append(
            {
                "path": path,
                "kind": kind,
                "shape": shown or [math.prod(shape)],
                "parameters": parameters,
                "work": work,
                "inputs": [*inputs],
            }
        )
        return len(self.layers) - 1

    def draw(self, layer: Layer, shape: Shape, path: str, sources: Sequence[int], depth: int) -> tuple[int, ...]:
        """Note a layer that reads `sources`, or those that it is made of; returns what gives its output."""
        if not isinstance(layer, Container) or depth == self._depth:
            cost = layer.cost(shape)
            place = path or kind_of(type(layer))
            return (self.add(place, kind_of(type(layer)), layer.out_shape(shape), sources, cost.parameters, cost.work),)
        inside = f"{path}/" if path else ""
        if isinstance(layer, Graph):
            return self._draw_graph(layer, shape, inside, sources, depth)
        beside = isinstance(layer, Residual | Concat)
        ends = list[int]()
        for name, child, in_shape in layer.children(shape):
            found = self.draw(child, in_shape, f"{inside}{name}", sources, depth + 1)
            ends += found
            sources = sources if beside else found
        if not beside:
            return tuple(sources)
        if isinstance(layer, Residual) and layer.shortcut is None:
            ends += sources
        kind = "add" if isinstance(layer, Residual) else "concat"
        return (self.add(f"{inside}{kind}", kind, layer.out_shape(shape), ends, 0, layer.own_cost(shape).work),)

    def _draw_graph(
        self, graph: Graph, shape: Shape, inside: str, sources: Sequence[int], depth: int
    ) -> tuple[int, ...]:
        """Each node reads what it names; inputs of the graph are its sources."""
        known: dict[str, Sequence[int]] = {}
        children = graph.children(shape)
        for node in graph.nodes:
            read = [place for name in node.inputs for place in known.get(name, sources)]
            if node.layer is not None or node.shares is not None:
                name, child, in_shape = next(children)
                known[node.name] = self.draw(child, in_shape, f"{inside}{name}", read, depth + 1)
            else:
                known[node.name] = (self.add(f"{inside}{node.name}", node.merge, (), read),)
        outputs = [place for name in graph.outputs for place in known.get(name, sources)]
        return tuple(outputs)
