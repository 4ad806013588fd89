"""Tables of which a pass reads no more than the rows that its samples name."""

from __future__ import annotations

import math
from collections.abc import Mapping

import numpy as np

from sparkdl._typing import Array, Shape
from sparkdl.nn.containers.graph import Graph
from sparkdl.nn.containers.sequential import Container, Sequential, named_layers
from sparkdl.nn.layer import Ctx, Layer
from sparkdl.nn.layers.parameter import Parameter
from sparkdl.nn.layers.shape import Slice, Take

__all__ = ["table_lookups"]


def table_lookups(net: Layer, in_shape: Shape) -> Mapping[str, tuple[int, ...]]:
    """Parameters (V, ...) by name -> the entries of a sample that hold indices of their rows.

    Nothing else reads these entries. So the rows may be numbered anew, if the samples are, too.
    """
    walk = _Walk()
    walk.read(walk.through(net, np.arange(math.prod(in_shape)).reshape(in_shape), ""))
    return {name: tuple(sorted(at)) for name, at in walk.tables.items() if walk.values.isdisjoint(at)}


class _Walk:
    """Follows the entries of a sample through a net, up to the layers that compute with them.

    tables: entries by which tables are looked up. values: entries that are read in any other way.
    """

    def __init__(self) -> None:
        self.tables = dict[str, set[int]]()
        self.values = set[int]()

    def through(self, layer: Layer, entries: Array | None, path: str) -> Array | None:
        """The entries that reach a layer -> those that leave it; None for what has been computed."""
        if entries is None:
            return None
        if isinstance(layer, Parameter):  # which only counts the samples
            return None
        if isinstance(layer, Sequential):
            for name, inner in named_layers(layer.layers):
                entries = self.through(inner, entries, f"{path}{name}/")
            return entries
        if isinstance(layer, Graph):
            return self._through_graph(layer, entries, path)
        if isinstance(layer, Slice | Take):
            chosen: Array = layer.forward({}, entries[None], Ctx())[0][0]
            return chosen
        flat = entries.reshape(-1)
        own = {} if isinstance(layer, Container) else layer.lookups(entries.shape)
        for name, at in own.items():
            self.tables.setdefault(path + name, set()).update(flat[list(at)].tolist())
        self.read(np.delete(flat, [i for at in own.values() for i in at]))
        return None

    def read(self, *entries: Array | None) -> None:
        """Note entries that are more than indices."""
        for found in entries:
            self.values.update(() if found is None else found.reshape(-1).tolist())

    def _through_graph(self, graph: Graph, entries: Array, path: str) -> Array | None:
        known: dict[str, Array | None] = {name: x[0] for name, x in graph.split(entries[None]).items()}
        layers = {node.name: node.layer for node in graph.nodes}
        for node in graph.nodes:
            x, *others = (known[name] for name in node.inputs)
            if others:
                self.read(x, *others)
                x = None
            owner = node.shares or node.name
            layer = layers[owner]
            known[node.name] = x if layer is None else self.through(layer, x, f"{path}{owner}/")
        outputs = [known[name] for name in graph.outputs]
        if len(outputs) == 1:
            return outputs[0]
        self.read(*outputs)
        return None
