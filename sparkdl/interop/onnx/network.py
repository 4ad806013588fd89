"""Builds the sparkdl graph during ONNX import, merging consecutive permutes and reshapes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.interop.onnx._origins import get_origin, track
from sparkdl.nn.containers.graph import Merge, Node, infer_merged_shape
from sparkdl.nn.layer import Layer, config_name_of
from sparkdl.nn.layers.parameter import Parameter
from sparkdl.nn.layers.shape import Flatten, Permute, Reshape

MAX_CONSTANT = 1e30  # replaces infinity in masks, so that averaging over workers cannot produce NaN


class NodeOutput(NamedTuple):
    """Name and per-sample shape of a node's output or of the network input."""

    name: str
    shape: Shape


class NetworkBuilder:
    """Collects the layers and weights of a sparkdl network while an ONNX model is imported."""

    def __init__(self, x: NodeOutput) -> None:
        self.input = x
        self.nodes: dict[str, Node] = {}
        self.params: dict[str, dict[str, Array]] = {}
        self._permuted: dict[str, tuple[NodeOutput, tuple[int, ...]]] = {}  # output -> (source, axis order)
        self._reshaped: dict[str, NodeOutput] = {}
        self._cache: dict[tuple[str, object], NodeOutput] = {}  # reuses identical permutes and reshapes
        self._kinds: Counter[str] = Counter()

    def add_layer(self, layer: Layer, x: NodeOutput, params: Mapping[str, Array] | None = None) -> NodeOutput:
        """Add a node that applies `layer` to x. Raise ValueError if the input or parameter shapes do not match."""
        shape, weights = tuple(layer.out_shape(x.shape)), dict(params or {})
        for name, spec in layer.declare_params(x.shape).items():
            if weights[name].shape != spec.shape:
                raise InvalidValueError(
                    f"weight {name} must have shape {spec.shape} for input shape {x.shape}; got {weights[name].shape}"
                )
        y = NodeOutput(self._make_node_name(config_name_of(type(layer))), shape)
        self.nodes[y.name], self.params[y.name] = Node(y.name, x.name, layer), weights
        return y

    def add_parameter(self, array: Array, learned: bool) -> NodeOutput:
        """Add a node that outputs `array` for every sample. It is trainable if `learned` is true."""
        origin = get_origin(array) if learned else None
        array = track(np.clip(np.asarray(array, np.float32), -MAX_CONSTANT, MAX_CONSTANT), origin)
        return self.add_layer(Parameter(array.shape, learned), self.input, {"value": array})

    def add_merge_node(self, how: Merge, xs: Sequence[NodeOutput]) -> NodeOutput:
        """Add a node that combines several inputs, for example by addition or concatenation.

        `how` names the operation, as in `Node.merge`.
        """
        y = NodeOutput(self._make_node_name(how), infer_merged_shape(how, [x.shape for x in xs]))
        self.nodes[y.name] = Node(y.name, tuple(x.name for x in xs), merge=how)
        return y

    def permute(self, x: NodeOutput, order: Sequence[int]) -> NodeOutput:
        """Add a layer that permutes the non-batch axes of x. Consecutive permutations are combined into one."""
        source, before = self._permuted.get(x.name, (x, tuple(range(len(x.shape)))))
        composed = tuple(before[i] for i in order)
        if composed == tuple(range(len(composed))):
            return source
        if (source.name, composed) not in self._cache:
            y = self._cache[source.name, composed] = self.add_layer(Permute(composed), source)
            self._permuted[y.name] = source, composed
        return self._cache[source.name, composed]

    def reshape(self, x: NodeOutput, shape: Shape) -> NodeOutput:
        """Add a layer that reshapes each sample of x to `shape`. Consecutive reshapes are combined into one."""
        source = self._reshaped.get(x.name, x)
        if source.shape == shape:
            return source
        if (source.name, ("shape", shape)) not in self._cache:
            y = self._cache[source.name, ("shape", shape)] = self.add_layer(_build_reshape_layer(shape), source)
            self._reshaped[y.name] = source
        return self._cache[source.name, ("shape", shape)]

    def update_layer(self, name: str, change: Callable[[Layer], Layer], params: Mapping[str, Array]) -> None:
        """Replace a node's layer and give it additional parameters.

        `change` is a function that takes the current layer and returns its replacement.
        """
        node = self.nodes[name]
        assert node.layer is not None
        self.nodes[name] = Node(name, node.inputs, change(node.layer))
        self.params[name] |= dict(params)

    def _make_node_name(self, prefix: str) -> str:
        self._kinds[prefix] += 1
        return f"{prefix}_{self._kinds[prefix]}"


def _build_reshape_layer(shape: Shape) -> Layer:
    return Flatten() if len(shape) == 1 else Reshape(shape)
