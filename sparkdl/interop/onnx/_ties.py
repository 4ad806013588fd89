"""Keep a weight that several imported layers use as one parameter."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.interop.onnx._origins import Origin, get_origin, track
from sparkdl.nn.containers.graph import Node
from sparkdl.nn.containers.operator_graph import OperatorGraph
from sparkdl.nn.layer import Layer
from sparkdl.nn.operators.program import REFERENCE, Argument, Step, Variable
from sparkdl.nn.operators.registry import OPERATORS


def share_layers(nodes: Sequence[Node], params: Mapping[str, Mapping[str, Array]]) -> list[Node]:
    """Let each node share an earlier node's layer, if the layers are equal and all their weights are tied."""
    owners: dict[str, str] = {}
    result = []
    for node in nodes:
        origins = {key: get_origin(a) for key, a in params.get(node.name, {}).items()}
        is_tracked = bool(origins) and all(origins.values())
        owner = owners.setdefault(repr((node.layer, origins)), node.name) if is_tracked else node.name
        result.append(node if owner == node.name else replace(node, layer=None, shares=owner))
    return result


def tie_parameters(net: Layer, in_shape: Shape, weights: Mapping[str, Array]) -> tuple[Layer, Mapping[str, Array]]:
    """Return `net` and its weights, wrapped in an `OperatorGraph` if some of them are tied or computed from scalars."""
    specs = net.declare_params(in_shape)
    origins = {name: o for name, spec in specs.items() if spec.trainable and (o := get_origin(weights[name]))}
    tied = _find_tied_leaves(list(origins.values()))
    computed = {
        name: origin
        for name, origin in origins.items()
        if not tied.isdisjoint(origin.leaves) or _is_computed_from_scalars(origin)
    }
    if not computed:
        return net, weights
    program = _ParameterProgram()
    values = tuple(
        program.compile(computed[name])
        if name in computed
        else program.add_variable(name, weights[name], "parameter" if spec.trainable else "buffer")
        for name, spec in specs.items()
    )
    buffers = tuple(name for name, spec in specs.items() if not spec.trainable)
    call = Step("output:y", "layer", (f"{REFERENCE}input:x", net, tuple(specs), values, buffers))
    cost = net.estimate_cost(in_shape)
    x = Argument("input:x", in_shape)
    y = Argument(call.name, net.out_shape(in_shape))
    graph = OperatorGraph([x], [y], program.variables, [*program.steps, call], cost=(cost.madds, cost.work, cost.moved))
    return graph, program.values


def _find_tied_leaves(origins: Sequence[Origin]) -> set[str]:
    """Find the leaves that several parameters use. Disjoint slices, as of a packed projection, are not ties."""
    users: dict[str, list[Origin]] = {}
    for origin in origins:
        for key in origin.leaves:
            users.setdefault(key, []).append(origin)
    return {key for key, group in users.items() if len(group) > 1 and _may_overlap(group)}


def _may_overlap(origins: Sequence[Origin]) -> bool:
    if not all(origin.only_rearranges and len(origin.leaves) == 1 for origin in origins):
        return True
    return bool(np.bincount(np.concatenate([_number_elements(origin).ravel() for origin in origins])).max() > 1)


def _number_elements(arg: Any) -> Any:
    """Evaluate an origin with each element of its leaf replaced by that element's position."""
    if isinstance(arg, tuple):
        return tuple(map(_number_elements, arg))
    if not isinstance(arg, Origin):
        return arg
    if arg.value is not None:
        return np.arange(arg.value.size).reshape(arg.value.shape)
    return OPERATORS[arg.operator](*_number_elements(arg.args))


def _is_computed_from_scalars(origin: Origin) -> bool:
    """Return whether this is an expression such as exp(temperature)."""
    return not origin.only_rearranges and all(a.value is not None and a.value.size == 1 for a in origin.leaves.values())


class _ParameterProgram:
    """The variables of an `OperatorGraph`, and the steps that compute a network's parameters from them."""

    def __init__(self) -> None:
        self.variables: list[Variable] = []
        self.values: dict[str, Array] = {}
        self.steps: list[Step] = []
        self._references: dict[str, str] = {}

    def add_variable(self, name: str, value: Array, role: str) -> str:
        name = name.replace("/", ".").replace(":", "_").partition("#")[0].strip(".")
        while name in self.values:
            name += "_"
        self.variables.append(Variable(name, value.shape, role))
        self.values[name] = value
        return REFERENCE + name

    def compile(self, arg: Any) -> Any:
        """Convert an origin to a reference, and add the steps and variables that it needs."""
        if isinstance(arg, tuple):
            return tuple(map(self.compile, arg))
        if not isinstance(arg, Origin):
            return arg
        if arg.key not in self._references and arg.value is not None:
            self._references[arg.key] = self.add_variable(str(arg.name), track(arg.value, arg), "parameter")
        elif arg.key not in self._references:
            args = self.compile(arg.args)
            self.steps.append(Step(f"weight:{len(self.steps)}", arg.operator, args))
            self._references[arg.key] = REFERENCE + self.steps[-1].name
        return self._references[arg.key]
