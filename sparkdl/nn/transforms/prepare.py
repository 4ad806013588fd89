"""Conversion of a network into a faster one for inference, with fused layers and packed weights.

Nested containers are first flattened to the kind of steps that an imported graph has, so `fuse_products` handles both.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from operator import itemgetter
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.nn.containers.checkpointed import Checkpointed
from sparkdl.nn.containers.graph import Graph, flatten_samples, merge_node_inputs
from sparkdl.nn.containers.operator_graph import OperatorGraph, is_random
from sparkdl.nn.containers.sequential import Concat, Residual, Sequential, assign_layer_names
from sparkdl.nn.gradients import Grads
from sparkdl.nn.layer import Ctx, Layer, Params
from sparkdl.nn.layers.encoders import ImageEncoder
from sparkdl.nn.operators.products import BoundLayer, fuse_products
from sparkdl.nn.operators.program import REFERENCE, Interpreter, Step, iter_references, remove_unused_steps
from sparkdl.nn.operators.registry import Run
from sparkdl.nn.param_tree import ParamTree

FLOAT32 = np.dtype(np.float32)


@dataclass(frozen=True, eq=False)
class _Prepared(Layer):
    """A network optimized for inference. `compute` holds the weights, so `forward` ignores its parameters."""

    compute: Callable[[Array, Ctx], Array]

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, None]:
        return self.compute(x, ctx), None

    def backward(self, p: Params, cache: None, dy: Array, g: Grads, ctx: Ctx) -> Array:
        raise AssertionError("A prepared network saves nothing for the backward pass.")


def prepare_network(net: Layer, p: Params, *, packs: bool = True) -> Layer:
    """Return a faster layer for scoring with the float32 parameters p, which must not change while it is in use.

    With `packs=False`, the weights are not packed. That is best for a few rows, because it has the least overhead and
    compiles no additional kernels.
    """
    if isinstance(net, OperatorGraph):
        return _prepare_graph(net, p, packs)
    steps: list[Step] = []
    result = _flatten(net, p, REFERENCE + "x", steps, packs)[1:]
    interpreter = Interpreter(fuse_products(steps, [result], {}, packs=packs), [result])

    def compute(x: Array, ctx: Ctx) -> Array:
        values = {"x": x}
        interpreter.run(values, Run(ctx, FLOAT32))
        return values[result]

    return _Prepared(compute)


def _prepare_graph(graph: OperatorGraph, p: Params, packs: bool) -> Layer:
    """Optimize an imported graph for inference: precompute the steps that depend on no input, and fuse the others."""
    variables = graph._bind_variables(p, FLOAT32)
    constants = dict(variables)
    results = [y.name for y in graph.outputs]
    steps = []
    for step in remove_unused_steps(graph.steps, results):
        is_known = [constants.keys() >= {*iter_references(arg)} for arg in step.args]
        if all(is_known) and not is_random(step):
            Interpreter([step], [*iter_references(step.args)]).run(constants, Run(Ctx(keep=False), FLOAT32))
        elif step.operator == "add_into" and is_known[0]:  # it would overwrite the constant
            steps.append(Step(step.name, "add", (*step.args, 1)))
        elif step.operator == "layer" and all(is_known[1:]):
            tree = ParamTree()
            for path, name in zip(step.args[2], iter_references(step.args[3]), strict=True):
                tree.set_by_path(path, constants[name])
            bound = BoundLayer(prepare_network(step.args[1], tree, packs=packs), tree)
            steps.append(Step(step.name, "bound_layer", (step.args[0], bound)))
        else:
            steps.append(step)
    matrices = [x.name for x in graph.inputs if len(x.shape) == 1]
    steps = fuse_products(steps, results, constants, matrices, packs=packs)
    needed = {*results, *variables, *(name for step in steps for name in iter_references(step.args))}
    # A graph takes its precision from the first parameter.
    values = {"": np.zeros(0, FLOAT32)} | {name: value for name, value in constants.items() if name in needed}
    prepared = replace(graph, steps=steps, variables=(), training_steps=())
    if packs or not _is_plain(graph):
        return _Prepared(lambda x, ctx: prepared.forward(values, x, ctx)[0])
    interpreter = prepared.get_interpreter(False, frozenset())
    source = graph.inputs[0]
    out_shape = graph.out_shape(source.shape)

    def compute(x: Array, ctx: Ctx) -> Array:
        known = values | {source.name: x.reshape(-1, *source.shape).astype(FLOAT32, copy=False)}
        interpreter.run(known, Run(ctx, FLOAT32))
        return np.asarray(known[results[0]], graph.output_dtype or FLOAT32).reshape(len(x), *out_shape)

    return _Prepared(compute)


def _is_plain(graph: OperatorGraph) -> bool:
    """Return whether a graph maps one float array of a fixed shape to one output, always by the same steps."""
    has_cases = graph.pads_inputs or graph.scores_alone or not all(branch.train for branch in graph.branches)
    is_single = [x.dtype for x in graph.inputs] == ["float"] and len(graph.outputs) == 1
    return is_single and not has_cases and not graph.is_random_in_evaluation


def _flatten(layer: Layer, p: Params, x: str, steps: list[Step], packs: bool) -> str:
    """Append the steps that apply a layer to the reference x, and return the reference to the result."""

    def add(operator: str, *args: Any) -> str:
        steps.append(Step(str(len(steps)), operator, args))
        return REFERENCE + steps[-1].name

    def apply(name: str, child: Layer, value: str) -> str:
        return _flatten(child, p.get(name, {}), value, steps, packs)

    def merge(how: str, xs: list[str]) -> str:
        if len(xs) == 2 and how in ("add", "multiply"):
            return add("add", *xs, 1) if how == "add" else add("mul", *xs)
        return xs[0] if len(xs) == 1 else add("call", lambda values: merge_node_inputs(how, values)[0], xs)

    if type(layer) is Sequential and layer.trim == "none":
        for name, child in layer.fused_layers._inference_layers:
            x = apply(name, child, x)
        return x
    if type(layer) is Residual:
        shortcut = x if layer.shortcut is None else apply("shortcut", layer.shortcut, x)
        return merge("add", [apply("body", layer.body, x), shortcut])
    if type(layer) is Concat:
        return merge("concat", [apply(name, child, x) for name, child in assign_layer_names(layer.branches)])
    if type(layer) is Checkpointed:
        return apply("block", layer.block, x)
    if type(layer) is Graph:
        # The interpreter would round the float64 inputs that a step takes from a dict, but not those from a tuple.
        inputs = add("call", lambda batch: tuple(layer.split_named_inputs(batch).values()), x)
        values = {name: add("call", itemgetter(i), inputs) for i, name in enumerate(layer._list_input_names())}
        layers = layer._map_node_names_to_layers()
        for node in layer.nodes:
            merged = merge(node.merge, [values[name] for name in node.inputs])
            owner = node.shares or node.name
            values[node.name] = apply(owner, layers[owner], merged) if owner in layers else merged
        ys = [values[name] for name in layer.outputs]
        return ys[0] if len(ys) == 1 else merge("concat", [add("call", flatten_samples, y) for y in ys])
    if type(layer) is ImageEncoder:
        layer = replace(layer, body=prepare_network(layer.body, p.get("body", {})))
    elif isinstance(layer, OperatorGraph):
        layer = _prepare_graph(layer, p, packs)
    return add("bound_layer", x, BoundLayer(layer, p))
