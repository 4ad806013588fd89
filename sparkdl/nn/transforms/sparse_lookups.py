"""Find the embedding tables of a network that can be updated sparsely."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.nn.containers.graph import Graph
from sparkdl.nn.containers.sequential import Container, Sequential, assign_layer_names
from sparkdl.nn.layer import Ctx, Layer
from sparkdl.nn.layers.parameter import Parameter
from sparkdl.nn.layers.shape import Slice, Take


def find_embedding_lookups(net: Layer, in_shape: Shape) -> Mapping[str, tuple[int, ...]]:
    """Find the input columns that hold the indices into each embedding table.

    Return a mapping from table name to column positions in a flattened sample. A table is included only if its index
    columns have no other use, so that the table's rows can be renumbered safely.
    """
    tracer = _EmbeddingIndexTracer()
    tracer.mark_non_index_inputs(tracer.trace_layer(net, np.arange(math.prod(in_shape)).reshape(in_shape), ""))
    return {
        name: tuple(sorted(positions))
        for name, positions in tracer.tables.items()
        if tracer.values.isdisjoint(positions)
    }


class _EmbeddingIndexTracer:
    """Follows input columns through a network to find the columns that are used only as embedding indices.

    Attributes:
        tables: Positions used as indices, by embedding table.
        values: Positions used in any other way.
    """

    def __init__(self) -> None:
        self.tables = dict[str, set[int]]()
        self.values = set[int]()

    def trace_layer(self, layer: Layer, input_positions: Array | None, path: str) -> Array | None:
        """Record how a layer uses the network's input columns.

        Return the positions of the columns that the layer outputs unchanged, or None if it computes new values.
        """
        if input_positions is None or isinstance(layer, Parameter):  # which uses only the batch size
            return None
        if isinstance(layer, Sequential):
            for name, inner in assign_layer_names(layer.layers):
                input_positions = self.trace_layer(inner, input_positions, f"{path}{name}/")
            return input_positions
        if isinstance(layer, Graph):
            return self._trace_graph(layer, input_positions, path)
        if isinstance(layer, Slice | Take):
            chosen: Array = layer.forward({}, input_positions[None], Ctx())[0][0]
            return chosen
        flat = input_positions.reshape(-1)
        layer_tables = layer.declare_embedding_lookups(input_positions.shape)
        for name, positions in layer_tables.items():
            self.tables.setdefault(path + name, set()).update(flat[list(positions)].tolist())
        self.mark_non_index_inputs(np.delete(flat, [i for positions in layer_tables.values() for i in positions]))
        return None

    def mark_non_index_inputs(self, *input_positions: Array | None) -> None:
        """Record that the given input columns are used as numbers, not only as embedding indices."""
        for group in input_positions:
            self.values.update(() if group is None else group.reshape(-1).tolist())

    def _trace_graph(self, graph: Graph, input_positions: Array, path: str) -> Array | None:
        known: dict[str, Array | None] = {
            name: x[0] for name, x in graph.split_named_inputs(input_positions[None]).items()
        }
        layers = {node.name: node.layer for node in graph.nodes}
        for node in graph.nodes:
            x, *others = (known[name] for name in node.inputs)
            if others:
                self.mark_non_index_inputs(x, *others)
                x = None
            owner = node.shares or node.name
            layer = layers[owner]
            known[node.name] = x if layer is None else self.trace_layer(layer, x, f"{path}{owner}/")
        outputs = [known[name] for name in graph.outputs]
        if len(outputs) == 1:
            return outputs[0]
        self.mark_non_index_inputs(*outputs)
        return None


def find_sparse_tables(net: Layer, in_shape: Shape) -> Iterator[str]:
    """Yield the full names of the `sparse_tables` of a network's layers."""
    yield from net.sparse_tables
    for name, layer, shape in net.children(in_shape) if isinstance(net, Container) else ():
        yield from (f"{name}/{table}" for table in find_sparse_tables(layer, shape))
