"""The nodes of a network that is being read, with their parameters. Moves of numbers are joined, or cancel."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from sparkdl._typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.containers.graph import Merge, Node, merged_shape
from sparkdl.nn.layer import Layer, kind_of
from sparkdl.nn.layers.parameter import Parameter
from sparkdl.nn.layers.shape import Flatten, Permute, Reshape

__all__ = ["Network", "Samples"]

FAR = 1e30  # in place of infinity, e.g. in masks: it is as far, and a mean over workers stays a number


class Samples(NamedTuple):
    """What a node gives, or the input: an array (N, *shape)."""

    name: str
    shape: Shape


class Network:
    """Nodes and parameters so far, over the input x; its methods add to them."""

    def __init__(self, x: Samples) -> None:
        self.input = x
        self.nodes: dict[str, Node] = {}
        self.params: dict[str, dict[str, Array]] = {}
        self._permuted: dict[str, tuple[Samples, tuple[int, ...]]] = {}  # what a Permute made of what
        self._reshaped: dict[str, Samples] = {}
        self._known: dict[tuple[str, object], Samples] = {}  # one move serves everybody
        self._kinds: Counter[str] = Counter()

    def layer(self, layer: Layer, x: Samples, params: Mapping[str, Array] | None = None) -> Samples:
        """layer(x). Raises ValueError where x or the parameters do not fit it."""
        shape, found = tuple(layer.out_shape(x.shape)), dict(params or {})
        for name, spec in layer.specs(x.shape).items():
            if found[name].shape != spec.shape:
                raise InvalidValueError(f"{name} is {found[name].shape}; it must be {spec.shape} for samples {x.shape}")
        y = Samples(self._name(kind_of(type(layer))), shape)
        self.nodes[y.name], self.params[y.name] = Node(y.name, x.name, layer), found
        return y

    def parameter(self, array: Array, learned: bool) -> Samples:
        """A constant for every sample."""
        array = np.clip(array.astype(np.float32), -FAR, FAR)
        return self.layer(Parameter(array.shape, learned), self.input, {"value": array})

    def merged(self, how: Merge, xs: Sequence[Samples]) -> Samples:
        """Several values as one."""
        y = Samples(self._name(how), merged_shape(how, [x.shape for x in xs]))
        self.nodes[y.name] = Node(y.name, tuple(x.name for x in xs), merge=how)
        return y

    def permuted(self, x: Samples, order: Sequence[int]) -> Samples:
        """x with the axes of its samples in this order."""
        source, before = self._permuted.get(x.name, (x, tuple(range(len(x.shape)))))
        whole = tuple(before[i] for i in order)
        if whole == tuple(range(len(whole))):
            return source
        if (source.name, whole) not in self._known:
            y = self._known[source.name, whole] = self.layer(Permute(whole), source)
            self._permuted[y.name] = source, whole
        return self._known[source.name, whole]

    def reshaped(self, x: Samples, shape: Shape) -> Samples:
        """The numbers of x in samples of another shape."""
        source = self._reshaped.get(x.name, x)
        if source.shape == shape:
            return source
        if (source.name, ("shape", shape)) not in self._known:
            y = self._known[source.name, ("shape", shape)] = self.layer(_reshape(shape), source)
            self._reshaped[y.name] = source
        return self._known[source.name, ("shape", shape)]

    def amended(self, name: str, change: Callable[[Layer], Layer], params: Mapping[str, Array]) -> None:
        """Change the layer of a node, and add parameters."""
        node = self.nodes[name]
        assert node.layer is not None
        self.nodes[name] = Node(name, node.inputs, change(node.layer))
        self.params[name] |= dict(params)

    def _name(self, kind: str) -> str:
        self._kinds[kind] += 1
        return f"{kind}_{self._kinds[kind]}"


def _reshape(shape: Shape) -> Layer:
    return Flatten() if len(shape) == 1 else Reshape(shape)
