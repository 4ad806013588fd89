"""Networks as directed acyclic graphs, with multiple inputs and outputs, merges and shared layers."""

from __future__ import annotations

import math
import zlib
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, MutableMapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal, NamedTuple, get_args

import numpy as np

from sparkdl._base.fields import check_choice
from sparkdl._base.inputs import Input
from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError, reraise_as
from sparkdl.nn.containers.sequential import Container, NamedSublayer, run_backward, run_forward
from sparkdl.nn.cost import Cost, compute_reduction_depth, estimate_dot_product_cost
from sparkdl.nn.gradients import Grads, needs_gradient
from sparkdl.nn.layer import Ctx, Layer, Params

Merge = Literal["concat", "append", "add", "subtract", "multiply", "divide", "matmul", "select"]
CONCAT_AXES = {"concat": -1, "append": 1}  # along this axis of x (N, ...)
MERGES: tuple[str, ...] = get_args(Merge)


def infer_merged_shape(how: str, shapes: Sequence[Shape]) -> Shape:
    """Return the shape of one sample after a graph node combines its inputs, for example by concatenation.

    `how` names the operation, as in `Node.merge`. Raise ValueError if the input shapes are incompatible.
    """
    if len(shapes) == 1:
        return shapes[0]
    shown = ", ".join(str(tuple(s)) for s in shapes)
    if how == "matmul":
        a, b = shapes[0], shapes[-1]
        if len(shapes) != 2 or min(len(a), len(b)) < 2 or a[:-2] != b[:-2] or a[-1] != b[-2]:
            raise InvalidValueError(
                'merge="matmul" takes two inputs of shapes (..., R, K) and (..., K, C) with equal leading axes; got '
                f"{shown}."
            )
        return (*a[:-1], b[-1])
    if how == "concat":
        if not all(shapes) or len({tuple(s[:-1]) for s in shapes}) > 1:
            raise InvalidValueError(
                f'merge="concat" joins its inputs along the last axis, so the other axes must agree; got {shown}.'
            )
        return (*shapes[0][:-1], sum(s[-1] for s in shapes))
    if how == "append":
        if not all(shapes) or len({tuple(s[1:]) for s in shapes}) > 1:
            raise InvalidValueError(
                f'merge="append" joins its inputs along the first axis, so the other axes must agree; got {shown}.'
            )
        return (sum(s[0] for s in shapes), *shapes[0][1:])
    if how == "select" and len(shapes) != 3:
        raise InvalidValueError(
            f'merge="select" takes three inputs, a condition and two values; got input shapes {shown}.'
        )
    if len({tuple(s) for s in shapes}) > 1:
        raise InvalidValueError(f'merge="{how}" is element-wise, so the input shapes must agree; got {shown}.')
    return shapes[0]


def estimate_merge_cost(how: str, shapes: Sequence[Shape]) -> Cost:
    """Estimate the per-sample cost of combining a node's inputs, for example by addition or concatenation."""
    n, k = math.prod(infer_merged_shape(how, shapes)), len(shapes)
    if k == 1:
        return Cost()
    if how == "matmul":
        product = estimate_dot_product_cost(n, shapes[0][-1], bias=False)
        return product.in_series_with(Cost(moved=sum(map(math.prod, shapes)) + n))
    if how in CONCAT_AXES:
        return Cost(moved=2 * n)
    return Cost(work=(k - 1) * n, depth=compute_reduction_depth(k), moved=(k + 1) * n)


def merge_node_inputs(how: str, xs: Sequence[Array]) -> tuple[Array, Any]:
    """Combine a node's input arrays. Return the result and the cache for the backward pass.

    `how` names the operation, such as "add" or "concat". `Node` lists all operations.
    """
    if len(xs) == 1:
        return xs[0], 1
    if how in CONCAT_AXES:
        return np.concatenate(xs, axis=CONCAT_AXES[how]), [x.shape[CONCAT_AXES[how]] for x in xs]
    if how == "matmul":
        return xs[0] @ xs[1], list(xs)
    if how == "select":
        chosen = xs[0] != 0
        return np.where(chosen, xs[1], xs[2]), chosen
    y = xs[0].copy()
    for x in xs[1:]:
        {"add": np.add, "subtract": np.subtract, "multiply": np.multiply, "divide": np.divide}[how](y, x, out=y)
    return y, list(xs) if how in ("multiply", "divide") else len(xs)


def merge_inputs_grad(how: str, cache: Any, dy: Array) -> list[Array]:
    """Backpropagate through the operation that combined a node's inputs. Return one gradient per input.

    `how` names the operation, and `cache` comes from `merge_node_inputs`.
    """
    if isinstance(cache, int) and cache == 1:
        return [dy]
    if how in CONCAT_AXES:
        return np.split(dy, np.cumsum(cache[:-1]), axis=CONCAT_AXES[how])
    if how == "multiply":
        return [dy * math.prod(x for j, x in enumerate(cache) if j != i) for i in range(len(cache))]
    if how == "matmul":
        return [dy @ cache[1].swapaxes(-1, -2), cache[0].swapaxes(-1, -2) @ dy]
    if how == "select":
        return [np.zeros_like(dy), dy * cache, dy * ~cache]
    if how == "divide":
        first = dy / math.prod(cache[1:])
        return [first, *(-first * cache[0] / x for x in cache[1:])]
    return [dy if how == "add" or i == 0 else -dy for i in range(cache)]


DEFAULT_INPUT = "input"  # the input's name in a graph that declares no inputs
Values = dict[str, Array]


class _GraphForwardCache(NamedTuple):
    shapes: dict[str, Shape]  # of every value, the batch axis included
    merges: dict[str, Any]  # by node
    layers: dict[str, Any]


@dataclass(frozen=True)
class Node:
    """A node of a `Graph` network, which combines its inputs and applies a layer to the combined array.

    Args:
        name: Name of the result, and prefix of the layer's parameters. It must not contain "/".
        inputs: Names of graph inputs or earlier nodes.
        layer: The layer to apply. None only merges the inputs.
        merge: How to combine several inputs: "concat" along the last axis, "append" along the first sample axis,
            element-wise "add", "subtract", "multiply" or "divide" from left to right, batched "matmul" of two inputs,
            or "select", which is `where(a != 0, b, c)`.
        shares: Name of an earlier node whose layer and parameters are reused instead of `layer`.
    """

    name: str
    inputs: str | Sequence[str]
    layer: Layer | None = None
    merge: Merge = "concat"
    shares: str | None = None

    def __post_init__(self) -> None:
        if not isinstance(self.name, str) or not self.name or "/" in self.name:
            raise InvalidValueError(f"Node(name={self.name!r}): name must be a non-empty string without a slash.")
        object.__setattr__(self, "inputs", (self.inputs,) if isinstance(self.inputs, str) else tuple(self.inputs))
        check_choice("Node", "merge", self.merge, MERGES)
        if not self.inputs:
            raise InvalidValueError(f"Node {self.name!r} needs at least one input.")
        if self.layer is not None and (self.shares is not None or not isinstance(self.layer, Layer)):
            raise InvalidValueError(
                f"Node {self.name!r}: give either a layer (layer=Dense(8)) or the name of a node whose layer it reuses "
                f"(shares=...), not both; got layer={self.layer!r}, shares={self.shares!r}."
            )


@dataclass(frozen=True)
class Graph(Container):
    """A network defined as a directed acyclic graph of layers.

    A shared layer's gradients are summed over its uses, and its buffers are averaged.

    Args:
        nodes: The nodes in topological order.
        outputs: Names of the output nodes. Several outputs are flattened and concatenated; the `Joint` loss splits them
            again.
        inputs: Named inputs, stored flattened and concatenated in x (N, S). By default there is one input, named
            "input".

    Example:
        >>> from sparkdl import nn
        >>> gate = nn.Node("gate", "input", nn.Sigmoid())
        >>> out = nn.Node("out", ["input", "gate"], nn.Dense(2), merge="multiply")
        >>> nn.Graph([gate, out], "out").out_shape((8,))
        (2,)
    """

    nodes: Sequence[Node]
    outputs: str | Sequence[str]
    inputs: Sequence[Input] = ()

    def __post_init__(self) -> None:
        object.__setattr__(self, "nodes", tuple(self.nodes))
        object.__setattr__(self, "inputs", tuple(self.inputs))
        object.__setattr__(self, "outputs", (self.outputs,) if isinstance(self.outputs, str) else tuple(self.outputs))
        names = self._list_input_names() + [node.name for node in self.nodes]
        duplicates = [name for name, n in Counter(names).items() if n > 1]
        if duplicates or not self.nodes or not self.outputs:
            fault = "needs nodes and outputs"
            if duplicates:
                fault = f"the name {duplicates[0]!r} is used twice, but names must be unique"
            raise InvalidValueError(f"Graph: {fault}.")
        known, layers = dict.fromkeys(self._list_input_names()), dict[str, None]()  # sets that keep their order
        for node in self.nodes:
            _check_names_defined(node.inputs, known, f"Node {node.name!r} reads")
            if node.shares is not None:
                _check_names_defined([node.shares], layers, f"Node {node.name!r} shares the layer of")
            if node.layer is not None:
                layers[node.name] = None
            known[node.name] = None
        _check_names_defined(self.outputs, known, "Graph outputs")
        used = {name for node in self.nodes for name in node.inputs} | set(self.outputs)
        unused = [node.name for node in self.nodes if node.name not in used]
        if unused:
            raise InvalidValueError(
                f"Graph: the result of node {unused[0]!r} is never used. Add the node to outputs, or remove it."
            )

    def children(self, in_shape: Shape) -> Iterator[NamedSublayer]:
        """Yield the graph's layers in forward order. A shared layer is yielded once per use, under the same name.

        Args:
            in_shape: Shape of one input sample, without the batch axis.

        Yields:
            Each sublayer with its name and input shape.
        """
        shapes = self._infer_shapes(in_shape)
        layers = self._map_node_names_to_layers()
        for node in self.nodes:
            if owner := find_node_owning_parameters(node):
                shape = infer_merged_shape(node.merge, [shapes[name] for name in node.inputs])
                yield NamedSublayer(owner, layers[owner], shape)

    def out_shape(self, in_shape: Shape) -> Shape:
        shapes = self._infer_shapes(in_shape)
        outs = [shapes[name] for name in self.outputs]
        return outs[0] if len(outs) == 1 else (sum(map(math.prod, outs)),)

    def estimate_cost_excluding_children(self, in_shape: Shape) -> Cost:
        """Return the cost of combining node inputs (such as additions), excluding the layers themselves.

        The critical path length is left out here, because `estimate_cost` computes it along each path.

        Args:
            in_shape: Shape of one input sample, without the batch axis.

        Returns:
            The estimated operation counts and memory traffic of one sample's forward pass.
        """
        shapes, total = self._infer_shapes(in_shape), Cost()
        for node in self.nodes:
            total = total.in_parallel_with(estimate_merge_cost(node.merge, [shapes[name] for name in node.inputs]))
        if len(self.outputs) > 1:
            total = total.in_parallel_with(Cost(moved=2 * math.prod(self.out_shape(in_shape))))
        return replace(total, depth=0)

    def estimate_cost(self, in_shape: Shape) -> Cost:
        """Estimate the forward cost of the whole graph. Shared parameters count once.

        `Cost.depth` is the number of sequential operations on the longest path through the graph.

        Args:
            in_shape: Shape of one input sample, without the batch axis.

        Returns:
            The estimated operation counts and memory traffic of one sample's forward pass.
        """
        shapes = self._infer_shapes(in_shape)
        layers = self._map_node_names_to_layers()
        total = self.estimate_cost_excluding_children(in_shape)
        depths = dict.fromkeys(self._list_input_names(), 0)
        for node in self.nodes:
            inputs = [shapes[name] for name in node.inputs]
            input_depth = max(depths[name] for name in node.inputs)
            depths[node.name] = input_depth + estimate_merge_cost(node.merge, inputs).depth
            if owner := find_node_owning_parameters(node):
                cost = layers[owner].estimate_cost(infer_merged_shape(node.merge, inputs))
                depths[node.name] += cost.depth
                total = total.in_parallel_with(replace(cost, parameters=cost.parameters * (owner == node.name)))
        return replace(total, depth=max(depths[name] for name in self.outputs))

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, _GraphForwardCache]:
        values = self.split_named_inputs(x)
        cache = _GraphForwardCache({}, {}, {})
        layers = self._map_node_names_to_layers()
        cache.shapes.update((name, v.shape) for name, v in values.items())
        remaining_uses = Counter(name for node in self.nodes for name in node.inputs) + Counter(self.outputs)
        for node in self.nodes:
            y, cache.merges[node.name] = merge_node_inputs(node.merge, [values[name] for name in node.inputs])
            if owner := find_node_owning_parameters(node):
                inner = ctx.for_sublayer(owner)
                if ctx.mask_seed is not None:  # equal inputs of two nodes get different masks
                    inner = inner._replace(mask_seed=zlib.crc32(node.name.encode(), ctx.mask_seed))
                y, cache.layers[node.name] = run_forward(layers[owner], p.get(owner, {}), y, inner)
            values[node.name], cache.shapes[node.name] = y, y.shape
            remaining_uses.subtract(node.inputs)
            for name in node.inputs:
                if not remaining_uses[name]:
                    values.pop(name, None)  # free it after its last use
        outs = [values[name] for name in self.outputs]
        return outs[0] if len(outs) == 1 else np.concatenate([flatten_samples(y) for y in outs], axis=1), cache

    def backward(self, p: Params, cache: _GraphForwardCache, dy: Array, g: Grads, ctx: Ctx) -> Array:
        d, layers = self._split_output_gradient(cache.shapes, dy), self._map_node_names_to_layers()
        grads = _SharedLayerBufferAverager(self, cache.shapes, g)
        needs_grad = self._find_nodes_needing_gradients(g, ctx.dx)
        uses = Counter(find_node_owning_parameters(node) for node in self.nodes)
        for node in reversed(self.nodes):
            if not needs_grad[node.name]:
                continue
            dnode, needs_dx = d.pop(node.name), any(needs_grad[name] for name in node.inputs)
            if owner := find_node_owning_parameters(node):
                inner, params = ctx.for_sublayer(owner, needs_dx), p.get(owner, {})
                uses[owner] -= 1
                if uses[owner]:  # more is to be added to the gradients of a shared layer
                    inner = replace(inner, exchange=replace(inner.exchange, ready=None))
                sums = grads.get_grad_and_buffer_sums(owner)
                dnode = run_backward(layers[owner], params, cache.layers[node.name], dnode, sums, inner)
            if needs_dx:
                parts = merge_inputs_grad(node.merge, cache.merges[node.name], dnode)
                for name, part in zip(node.inputs, parts, strict=True):
                    _accumulate_node_grad(d, name, part)
        grads.add_averaged_updates()
        if not ctx.dx:
            return dy
        dxs = [d[name] if name in d else np.zeros(cache.shapes[name], dy.dtype) for name in self._list_input_names()]
        return np.concatenate([flatten_samples(dx) for dx in dxs], axis=1) if self.inputs else dxs[0]

    def _find_nodes_needing_gradients(self, g: Grads, needs_input_grad: bool) -> dict[str, bool]:
        """Determine which node outputs need a gradient in the backward pass.

        An output needs a gradient if it depends on a trainable layer, or on a graph input whose gradient is requested.
        """
        needs_grad = dict.fromkeys(self._list_input_names(), needs_input_grad)
        for node in self.nodes:
            is_trained = needs_gradient(g.get(find_node_owning_parameters(node) or "", {}))
            needs_grad[node.name] = is_trained or any(needs_grad[name] for name in node.inputs)
        return needs_grad

    def _list_input_names(self) -> list[str]:
        return [i.name for i in self.inputs] or [DEFAULT_INPUT]

    def _map_node_names_to_layers(self) -> dict[str, Layer]:
        return {node.name: node.layer for node in self.nodes if node.layer is not None}

    def _infer_shapes(self, in_shape: Shape) -> dict[str, Shape]:
        """Infer the sample shape of every input and node. Raise ValueError on a mismatch."""
        size = sum(math.prod(i.shape) for i in self.inputs)
        if self.inputs and tuple(in_shape) != (size,):
            raise InvalidValueError(
                f"Graph: its inputs take samples of shape ({size},); got {tuple(in_shape)}. Flatten and concatenate "
                "the named inputs into one vector per sample."
            )
        shapes: dict[str, Shape] = {i.name: i.shape for i in self.inputs} or {DEFAULT_INPUT: in_shape}
        layers, specs = self._map_node_names_to_layers(), dict[str, Any]()
        for node in self.nodes:
            with reraise_as(InvalidValueError, f"Graph node {node.name!r}", ValueError):
                shape = infer_merged_shape(node.merge, [shapes[name] for name in node.inputs])
                if owner := find_node_owning_parameters(node):
                    needed_shapes = {
                        name: tuple(spec.shape) for name, spec in layers[owner].declare_params(shape).items()
                    }
                    if specs.setdefault(owner, needed_shapes) != needed_shapes:
                        raise InvalidValueError(
                            f"the shared layer has the parameter shapes {specs[owner]}, but this node needs "
                            f"{needed_shapes} for input shape {shape}. "
                            "All uses of a shared layer must have the same parameter shapes."
                        )
                    shape = layers[owner].out_shape(shape)
            shapes[node.name] = shape
        return shapes

    def split_named_inputs(self, x: Array) -> Values:
        """Split a batch into the graph's named inputs.

        Args:
            x: Input batch. Named inputs are flattened and concatenated in each row.

        Returns:
            A dict with one array (N, *input.shape) per input name.

        Raises:
            ValueError: If the row width differs from the total size of the named inputs.
        """
        if not self.inputs:
            return {DEFAULT_INPUT: x}
        ends = np.cumsum([math.prod(i.shape) for i in self.inputs])
        if x.shape[1:] != (ends[-1],):
            raise InvalidValueError(
                f"Graph: its inputs take x of shape (N, {ends[-1]}); got {x.shape}. Flatten and concatenate the named "
                "inputs into one row per sample."
            )
        parts = np.split(x, ends[:-1], axis=1)
        if x.dtype == object:  # only sparse inputs hold objects
            parts = [part if i.sparse else part.astype(np.float64) for i, part in zip(self.inputs, parts, strict=True)]
        return {i.name: part.reshape(len(x), *i.shape) for i, part in zip(self.inputs, parts, strict=True)}

    def _split_output_gradient(self, shapes: Mapping[str, Shape], dy: Array) -> Values:
        """Split the output gradient into one array per output node."""
        d: Values = {}
        widths = [math.prod(shapes[name][1:]) for name in self.outputs]
        parts = [dy] if len(widths) == 1 else np.split(dy, np.cumsum(widths[:-1]), axis=1)
        for name, part in zip(self.outputs, parts, strict=True):
            _accumulate_node_grad(d, name, part.reshape(shapes[name]))
        return d


class _SharedLayerBufferAverager:
    """Averages the buffer updates (such as BatchNorm statistics) of layers that several nodes share."""

    def __init__(self, graph: Graph, shapes: Mapping[str, Shape], g: Grads) -> None:
        uses = Counter(owner for node in graph.nodes if (owner := find_node_owning_parameters(node)))
        layers, first = graph._map_node_names_to_layers(), {node.name: node for node in graph.nodes}
        self.g, self.redirected = g, dict[str, Grads]()
        self.moved: list[tuple[Array, Array, int]] = []
        for owner in (name for name, n in uses.items() if n > 1):
            node = first[owner]
            shape = infer_merged_shape(node.merge, [shapes[name][1:] for name in node.inputs])
            buffers = {name for name, spec in layers[owner].declare_params(shape).items() if not spec.trainable}
            if buffers:
                self.redirected[owner] = self._create_temporary_accumulators(g[owner], buffers, uses[owner], "")

    def get_grad_and_buffer_sums(self, owner: str) -> Grads:
        """Return the arrays that a layer adds its gradients to. `owner` names the node that defines the layer."""
        return self.redirected[owner] if owner in self.redirected else self.g.get(owner, {})

    def add_averaged_updates(self) -> None:
        """Average each shared layer's buffer updates, such as BatchNorm statistics, over the nodes that use it.

        The averages are added in place to the model's gradient arrays, which also carry buffer updates.
        """
        for target, total, uses in self.moved:
            target += total / uses

    def _create_temporary_accumulators(self, g: Grads, buffers: set[str], uses: int, path: str) -> Grads:
        redirected: dict[str, Any] = {}
        for key, value in g.items():
            if isinstance(value, MutableMapping):
                redirected[key] = self._create_temporary_accumulators(value, buffers, uses, f"{path}{key}/")
            elif path + key in buffers:
                redirected[key] = np.zeros_like(value)
                self.moved.append((value, redirected[key], uses))
            else:
                redirected[key] = value
        return redirected


def find_node_owning_parameters(node: Node) -> str | None:
    """Return the name of the node whose parameters this node uses, or None if this node has no layer."""
    return node.name if node.layer is not None else node.shares


def _check_names_defined(names: Sequence[str], defined_names: Collection[str], error_prefix: str) -> None:
    for name in names:
        if name not in defined_names:
            raise InvalidValueError(
                f"{error_prefix} {name!r}, which is not defined earlier in the graph; available names: "
                f"{', '.join(defined_names) or 'none'}."
            )


def _accumulate_node_grad(node_grads: Values, name: str, grad: Array) -> None:
    # Not in place, because grad may be a view of another gradient.
    node_grads[name] = node_grads[name] + grad if name in node_grads else grad


def flatten_samples(y: Array) -> Array:
    """Flatten each sample of a batch, which may be empty: (N, ...) -> (N, D)."""
    return y.reshape(len(y), math.prod(y.shape[1:]))
