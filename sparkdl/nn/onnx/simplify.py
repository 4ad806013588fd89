"""Several nodes of an imported network that one layer here does at once, as PyTorch writes them out."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import replace

from sparkdl._typing import Array
from sparkdl.nn.containers.graph import Node
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.activation import GELU, Sigmoid, SiLU
from sparkdl.nn.layers.elementwise import Affine, Elementwise
from sparkdl.nn.layers.recurrent import GRU, LSTM, SimpleRNN
from sparkdl.nn.layers.shape import Flatten, Slice

__all__ = ["simplified"]

Weights = dict[str, Array]


class _Nodes:
    """The nodes so far, their parameters, and how many read each."""

    def __init__(self, nodes: Sequence[Node], outputs: Collection[str], params: dict[str, Weights]) -> None:
        self.params = params
        self.known = {node.name: node for node in nodes}
        self.readers = Counter(name for node in nodes for name in node.inputs) + Counter(outputs)

    def before(self, node: Node | None, kind: type[Layer] | tuple[type[Layer], ...]) -> Node | None:
        """The node of this kind that the only input of `node` comes from, if nobody else reads it."""
        found = self.known.get(node.inputs[0]) if node and len(node.inputs) == 1 else None
        return found if found and isinstance(found.layer, kind) and self.readers[found.name] == 1 else None


def simplified(nodes: Sequence[Node], outputs: Collection[str], params: dict[str, Weights]) -> list[Node]:
    """The nodes, fewer where a layer does what several do; the last of these names it. Moves parameters along."""
    found = _Nodes(nodes, outputs, params)
    for node in nodes:
        _last_step(found, node)
        _silu(found, node)
        _gelu(found, node)
    return list(found.known.values())


def _last_step(found: _Nodes, flat: Node) -> None:
    """All steps of a recurrent layer, of which only the last is taken: `y[:, -1]`."""
    cut = found.before(flat, Slice) if isinstance(flat.layer, Flatten) else None
    whole = found.before(cut, (GRU, LSTM, SimpleRNN))
    if cut is None or whole is None:
        return
    layer, part = whole.layer, cut.layer
    assert isinstance(layer, GRU | LSTM | SimpleRNN)
    assert isinstance(part, Slice)
    if not layer.bidirectional and part.axis == 0 and part.start and part.stop is None:
        _replaced(found, flat, whole, replace(layer, return_sequences=False), [cut, whole])


def _silu(found: _Nodes, product: Node) -> None:
    """x sigmoid(x)."""
    if product.merge != "multiply" or len(product.inputs) != 2:
        return
    for x, gate in (product.inputs, product.inputs[::-1]):
        node = found.known.get(gate)
        if node and isinstance(node.layer, Sigmoid) and node.inputs == (x,) and found.readers[gate] == 1:
            _replaced(found, product, node, SiLU(), [node])
            return


def _gelu(found: _Nodes, half: Node) -> None:
    """x (1 + erf(x / sqrt(2))) / 2."""
    product = found.known.get(half.inputs[0])
    if half.layer != Affine(0.5) or product is None or product.merge != "multiply" or len(product.inputs) != 2:
        return
    for x, gate in (product.inputs, product.inputs[::-1]):
        shifted = found.known.get(gate)
        error = found.before(shifted, Elementwise)
        scaled = found.before(error, Affine)
        if not shifted or not error or not scaled or scaled.inputs != (x,):
            continue
        assert isinstance(scaled.layer, Affine)
        usual = shifted.layer == Affine(1.0, 1.0) and error.layer == Elementwise("erf") and scaled.layer.shift == 0
        if usual and math.isclose(scaled.layer.scale, math.sqrt(0.5), rel_tol=1e-6):
            _replaced(found, half, scaled, GELU(), [product, shifted, error, scaled])
            return


def _replaced(found: _Nodes, last: Node, first: Node, layer: Layer, gone: Sequence[Node]) -> None:
    """Let `layer` stand for `last` and all that is gone, and read what `first` read."""
    if any(found.readers[node.name] != 1 for node in gone):
        return
    found.known[last.name] = Node(last.name, first.inputs, layer)
    found.params[last.name] = found.params.get(first.name, {})
    for node in gone:
        del found.known[node.name]
