"""Decide which uses of an ONNX initializer are one parameter, and which one-element initializers are learned.

Exporters store equal tensors once, and store a transposed weight a second time, so names alone do not show the ties.
"""

from __future__ import annotations

import copy
import re
from collections.abc import Hashable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.interop.onnx.common import require_onnx_package

FOLDED_PREFIX = "onnx::"  # of the initializers that the TorchScript exporter computed from parameters
TORCHSCRIPT_NODE_NAME = re.compile(r"/|[A-Z]\w*_\d+$")
PARAMETER_NAME = re.compile(r"weight|bias|gamma|beta|temperature|logit_scale|ReadVariableOp")
BUFFER_NAME = re.compile(r"(^|[._])(eps|epsilon|mean|std|var|min|max)$")
SCALAR_OPERATOR = re.compile(r"aten\.(add|sub|mul|div|exp|log|neg|abs|sigmoid|tanh|softplus|view|unsqueeze|expand)\.")


class ResolvedGraph(NamedTuple):
    """Nodes and weights in which each name is exactly one parameter or constant.

    Attributes:
        learned: The weights that are trainable wherever they are used.
        folded_copies: The folded weights that equal another one, but are not known to be tied to it.
    """

    nodes: list[Any]
    weights: dict[str, Array]
    learned: set[str]
    folded_copies: list[str]


def read_metadata(proto: Any, key: str) -> str:
    """Return the metadata entry whose key ends in `key`, or ""."""
    return next((str(p.value) for p in getattr(proto, "metadata_props", ()) if str(p.key).endswith(key)), "")


def read_folded_sources(graph: Any) -> dict[str, str]:
    """Map each value that the dynamo exporter's optimizer precomputed to the list of its inputs, as text."""
    values = [*graph.initializer, *graph.value_info]
    return {value.name: text for value in values if (text := read_metadata(value, "folded_from"))}


def read_torch_state(graph: Any) -> dict[str, str]:
    """Map placeholders, such as "p_fc_weight" or "b_bn_running_mean", to the names in the exported PyTorch module."""
    return dict(re.findall(r"(\w+): (?:PARAMETER|BUFFER) target='(.*?)'", read_metadata(graph, "graph_signature")))


def resolve_initializers(graph: Any, weights: Mapping[str, Array], producer: str) -> ResolvedGraph:
    """Separate the parameters that the exporter merged, and tie those that it separated. `graph` is not changed."""
    resolver = _Resolver(graph, weights)
    if resolver.state:
        resolver.resolve_dynamo()
    elif producer == "pytorch" and any(TORCHSCRIPT_NODE_NAME.match(str(node.name)) for node in graph.node):
        resolver.separate_identities()
        resolver.resolve_torchscript()
    else:
        if producer == "pytorch":
            resolver.separate_identities()
        resolver.resolve_unknown_exporter(guess_scalars=producer != "sparkdl")
    floats = {name: a for name, a in resolver.weights.items() if a.dtype.kind == "f" and np.isfinite(a).all()}
    learned = {name for name, a in floats.items() if a.size > 1 or name in resolver.scalars}
    return ResolvedGraph(resolver.nodes, resolver.weights, learned, resolver.folded_copies)


class _Resolver:
    def __init__(self, graph: Any, weights: Mapping[str, Array]) -> None:
        self.nodes = [copy.copy(node) for node in graph.node]
        self.weights = dict(weights)
        self.tensors = {t.name: t for t in graph.initializer if weights[t.name].dtype.kind == "f"}
        self.state = read_torch_state(graph)
        self.scalars: set[str] = set()
        self.folded_copies: list[str] = []
        self._folded_from = read_folded_sources(graph)
        self._copies: dict[Hashable, str] = {}

    def separate_identities(self) -> None:
        """The TorchScript exporter writes an Identity node for a separate parameter that equals an earlier one."""
        readers = {name: str(node.name) for node in self.nodes for name in node.input}
        kept = []
        for node in self.nodes:
            is_identity = node.op_type == "Identity" and len(node.input) == len(node.output) == 1
            if is_identity and node.input[0] in self.tensors:
                source = node.input[0]
                name = node.output[0]
                is_folded = str(name).startswith(FOLDED_PREFIX)
                if not (is_folded and _is_repeated_call(readers.get(name, ""), readers[source])):
                    self.weights[name] = self.weights[source]
                    if is_folded and not _is_uniform(self.weights[name]):
                        self.folded_copies.append(name)
                    continue
            kept.append(node)
        self.nodes = kept

    def resolve_torchscript(self) -> None:
        """All initializers come from the module's state, because literals are Constant nodes."""
        self.scalars = {name for name in self.weights if not BUFFER_NAME.search(str(name))}
        named = [name for name in self.tensors if not str(name).startswith(FOLDED_PREFIX)]
        for name in sorted(self.tensors.keys() - named, key=str):
            self._restore_transpose(name, named)

    def resolve_dynamo(self) -> None:
        """Each node's metadata names the parameters that it read before the optimizer merged equal ones."""
        placeholders = {name: key for key, name in self.state.items()}
        parameters = {name for name, key in placeholders.items() if key.startswith("p_")}
        for index, node, position, name in self._list_uses():
            call = read_metadata(node, "fx_node")
            read = set(re.findall(r"%(\w+)", call)) & self.state.keys()
            merged = frozenset(key for key in read if self.state[key] not in self.tensors)
            is_own = placeholders.get(name) in read and not (merged and name in node.input[:position])
            is_folded = not parameters.isdisjoint(self._list_folded_sources(name))
            if is_own and (name in parameters or node.op_type == "BatchNormalization"):
                self.scalars.add(name)
            elif merged and not is_own:
                self._separate(node, position, (merged, position))
                if SCALAR_OPERATOR.search(call) and any(key.startswith("p_") for key in merged):
                    self.scalars.add(node.input[position])
            elif is_folded:
                self.scalars.add(name)
            elif name not in parameters or _is_uniform(self.weights[name]):
                self._separate(node, position, (index, position))
        for name in self.tensors:
            self._restore_transpose(name, [n for n in self._list_folded_sources(name) if n in self.tensors])

    def resolve_unknown_exporter(self, guess_scalars: bool) -> None:
        """A tensor with one repeated value, such as a zero bias, is tied only along with the node's other weights."""
        if guess_scalars:
            self.scalars = {name for name in self.tensors if PARAMETER_NAME.search(str(name))}
        distinct = {name for name in self.tensors if not _is_uniform(self.weights[name])}
        for index, node, position, name in self._list_uses():
            if name not in distinct and not (self.weights[name].size == 1 and name in self.scalars):
                others = tuple(other for other in node.input if other in distinct)
                self._separate(node, position, (others or index, position))

    def _list_uses(self) -> list[tuple[int, Any, int, str]]:
        """List the node's index, the node, the input's position and the name for each use of a float initializer."""
        return [
            (index, node, position, name)
            for index, node in enumerate(self.nodes)
            for position, name in enumerate(node.input)
            if name in self.tensors and isinstance(name, str)
        ]

    def _list_folded_sources(self, name: str) -> list[str]:
        return re.findall(r"'(.*?)'", self._folded_from.get(name, ""))

    def _separate(self, node: Any, position: int, key: Hashable) -> None:
        """Let a node read its own copy of an initializer. Uses with equal keys read the same copy."""
        name = node.input[position]
        node.input[position] = self._copies.setdefault((name, key), f"{name}#{len(self._copies)}")
        self.weights[node.input[position]] = self.weights[name]

    def _restore_transpose(self, name: str, candidates: Sequence[str]) -> None:
        """Replace a folded matrix by a Transpose node, if it is the transpose of one of the candidates."""
        value = self.weights[name]
        if value.ndim != 2 or _is_uniform(value):
            return
        for source in candidates:
            other = self.weights[source].T
            if other.shape == value.shape and other[0, 0] == value[0, 0] and np.array_equal(other, value):
                self.nodes.insert(0, require_onnx_package().helper.make_node("Transpose", [source], [name]))
                del self.weights[name]
                return


def _is_uniform(a: Array) -> bool:
    return not a.size or bool((a == a.flat[0]).all())


def _is_repeated_call(node: str, first: str) -> bool:
    """Return whether two node names belong to calls of one module, as "/tower_1/MatMul" and "/tower/MatMul" do."""
    return node != first and re.sub(r"_\d+/", "/", node) == first
