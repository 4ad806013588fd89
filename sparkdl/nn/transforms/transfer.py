"""Training that starts from another's weights: taking those that fit, a new head, parameters that stay as they are."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from fnmatch import fnmatchcase
from typing import NamedTuple

import numpy as np

from sparkdl._typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.containers.graph import Graph
from sparkdl.nn.containers.sequential import Sequential
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.batch_ensemble import MemberDense
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layout import Constants, Layout
from sparkdl.nn.model import Model
from sparkdl.nn.transforms.torchvision import from_torchvision, is_torchvision
from sparkdl.ops.int8 import Int8Matrix

__all__ = ["Taken", "freeze", "matching", "replace_head", "take_weights", "thaw", "with_constants"]

MAX_NAMED = 5  # parameters of a kind that a report lists


def matching(names: Iterable[str], patterns: Sequence[str]) -> list[str]:
    """The names that patterns of `fnmatch` choose, of parameters such as "conv2d_0/W" or of layers that hold them.

    A pattern after "!" takes names out again; of several that match, the last counts: ["*", "!dense_9"] is everything
    but the layer dense_9. One that matches no name from its start, as "dense_0" in "logits/dense_0/W", may begin at any
    layer within. Errors: ValueError for a pattern that matches nothing.
    """
    names, chosen = list(names), set[str]()
    for pattern in patterns:
        plain = pattern.removeprefix("!")
        found = {name for name in names if _matches(name, plain)}
        if not found:
            found = {name for name in names if _matches(name, f"*/{plain}")}
        if not found:
            layers = dict.fromkeys(name.rpartition("/")[0] or name for name in names)
            raise InvalidValueError(
                f"{pattern!r} matches no parameter. The layers that have some are {', '.join(layers)}."
            )
        chosen = chosen - found if pattern.startswith("!") else chosen | found
    return [name for name in names if name in chosen]


def freeze(model: Model, params: Array, patterns: Sequence[str]) -> tuple[Model, Array]:
    """The model with the parameters that match (see `matching`) frozen at their values, and the vector of the others.

    Frozen parameters are constants of the model: no gradient is computed, sent or clipped for them, no optimizer has
    slots for them, and they keep their bits. Buffers may be frozen too: BatchNorm then normalises by its running
    statistics in training as well.

    Errors: ValueError where a pattern matches nothing, or nothing would be left to train.
    """
    model, params = thaw(model, params)
    views = model.layout.views(params)
    chosen = matching(views, patterns)
    frozen, rest = with_constants(model, params, {name: views[name] for name in chosen})
    if not frozen.layout.num_trainable:
        raise InvalidValueError(f"{list(patterns)} freezes all parameters, and nothing is left to train.")
    return frozen, rest


def with_constants(model: Model, params: Array, values: Mapping[str, Array | Int8Matrix]) -> tuple[Model, Array]:
    """The model with these values for constants, and the vector of the other parameters."""
    views, held = model.layout.views(params), replace(model, constants=Constants(values) if values else None)
    vec = np.empty(held.layout.size, params.dtype)
    for name, view in held.layout.views(vec).items():
        view[...] = views[name]
    return held, vec


def thaw(model: Model, params: Array) -> tuple[Model, Array]:
    """The model without frozen parameters, and the vector that has them again: what is saved, exported, trained on."""
    if model.constants is None:
        return model, params
    whole, values = replace(model, constants=None), {**model.layout.views(params), **model.constants}
    vec = np.empty(whole.layout.size, params.dtype)
    for name, view in whole.layout.views(vec).items():
        view[...] = values[name]
    return whole, vec


def replace_head(net: Layer, head: Layer | int) -> Layer:
    """The net with another last layer: `head`, or a Dense layer like the one it has, for so many outputs.

    What has no parameters, such as a softmax, may stand behind it. Errors: ValueError where the net does not end in a
    Dense layer.
    """
    found = _with_head(net, head)
    if found is None:
        raise InvalidValueError(
            f"The last layer with parameters must be a Dense layer to be replaced; this {type(net).__name__} ends in "
            f"another. Build the net with the head that it should have."
        )
    return found


class Taken(NamedTuple):
    """What came of weights for a net: names that were taken, names of another shape, missing and unused ones."""

    taken: tuple[str, ...]
    reshaped: tuple[tuple[str, Shape, Shape], ...]  # name, its shape in the net, its shape among the weights
    missing: tuple[str, ...]  # in the net alone
    unused: tuple[str, ...]  # among the weights alone

    @property
    def left(self) -> tuple[str, ...]:
        """The parameters of the net that have kept their values."""
        return (*(name for name, _, _ in self.reshaped), *self.missing)

    def __repr__(self) -> str:
        parts = [f"{len(self.taken)} of {len(self.taken) + len(self.left)} parameters taken"]
        shapes = [f"{name} {there}, here {here}" for name, here, there in self.reshaped]
        for what, names in (("of another shape", shapes), ("missing", self.missing), ("unused", self.unused)):
            if names:
                more = f", ... ({len(names)} in all)" if len(names) > MAX_NAMED else ""
                parts.append(f"{what}: {', '.join(names[:MAX_NAMED])}{more}")
        return "; ".join(parts)


def take_weights(
    layout: Layout, params: Array, tensors: Mapping[str, Array], leave: Sequence[str] = (), partial: bool = False
) -> Taken:
    """Fill params (layout.size,), in place, with the tensors whose names and shapes fit; tell what did not.

    Tensors are named as in the layout, or are a state dict of torchvision's ResNet or VGG for the same network of the
    zoo. Parameters that match `leave` (see `matching`) keep their values, and the head may: the last layer of the net
    that learns, with whatever is in it. So the weights may be those of a net for other classes.

    Errors: ValueError where nothing fits or, unless `partial`, where weights for something else are lacking; params
    have not changed then.
    """
    if is_torchvision(tensors):
        tensors = from_torchvision(layout, tensors, strict=False)
    kept = set(matching(layout.shapes(), leave))
    found = {name: tensors[name].shape for name in layout.shapes() if name in tensors and name not in kept}
    report = Taken(
        tuple(name for name, shape in layout.shapes().items() if found.get(name) == shape),
        tuple((name, shape, found[name]) for name, shape in layout.shapes().items() if found.get(name, shape) != shape),
        tuple(name for name in layout.shapes() if name not in found),
        tuple(name for name in tensors if name not in layout.shapes()),
    )
    head = layout.trainable_segments[-1].name.split("/")[0] if layout.trainable_segments else ""
    lacking = [name for name in report.left if name not in kept and name.split("/")[0] != head]
    if not report.taken or (lacking and not partial):
        raise InvalidValueError(f"The weights do not fit the net, not even without its head, {head}: {report}.")
    for name, view in layout.views(params).items():
        if name in report.taken:
            view[...] = tensors[name]
    return report


def _matches(name: str, pattern: str) -> bool:
    parts = name.split("/")
    return any(fnmatchcase("/".join(parts[:n]), pattern) for n in range(1, len(parts) + 1))


def _with_head(layer: Layer, head: Layer | int) -> Layer | None:
    """The layer with its last Dense or MemberDense replaced; None where something else that learns comes last."""
    if isinstance(layer, Dense | MemberDense):
        return replace(layer, units=head) if isinstance(head, int) else head
    if isinstance(layer, Sequential):
        last = max((i for i, part in enumerate(layer.layers) if _learns(part)), default=-1)
        found = _with_head(layer.layers[last], head) if last >= 0 else None
        return found and Sequential([*layer.layers[:last], found, *layer.layers[last + 1 :]])
    if isinstance(layer, Graph) and len(layer.outputs) == 1:
        return _with_head_of_graph(layer, head)
    return None


def _with_head_of_graph(graph: Graph, head: Layer | int) -> Layer | None:
    nodes, name = {node.name: node for node in graph.nodes}, graph.outputs[0]
    while (node := nodes.get(name)) is not None and node.shares is None:
        if node.layer is not None and _learns(node.layer):
            found = _with_head(node.layer, head)
            nodes_now = [replace(n, layer=found) if n is node else n for n in graph.nodes]
            return found and replace(graph, nodes=nodes_now)
        if len(node.inputs) > 1:
            return None
        name = node.inputs[0]
    return None


def _learns(layer: Layer) -> bool:
    """Whether a layer may have parameters."""
    return type(layer).specs is not Layer.specs
