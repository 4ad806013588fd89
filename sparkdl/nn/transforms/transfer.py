"""Transfer learning and fine-tuning: load pretrained weights, replace the head and freeze parameters."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from fnmatch import fnmatchcase
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.bags import BAG_PREFIX
from sparkdl.nn.containers.graph import Graph
from sparkdl.nn.containers.sequential import Sequential
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.batch_ensemble import MemberDense
from sparkdl.nn.layers.conv import Conv2D
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layout import FrozenParameters, Layout
from sparkdl.nn.model import Model
from sparkdl.nn.transforms.torchvision import from_torchvision, is_torchvision_state_dict
from sparkdl.ops.int8 import Int8Matrix

MAX_NAMED = 5  # names listed per category in a report


def match_parameters(names: Iterable[str], patterns: Sequence[str]) -> list[str]:
    """Select parameter names by glob patterns. Raise ValueError if a pattern matches nothing.

    A pattern names a parameter ("conv2d_0/W") or a layer. A leading "!" excludes, and the last match wins. A pattern
    that matches nothing at the top level is tried on nested layers, so "dense_0" can match "logits/dense_0/W".
    """
    names, chosen = list(names), set[str]()
    for pattern in patterns:
        plain = pattern.removeprefix("!")
        matches = {name for name in names if _matches_pattern(name, plain)}
        if not matches:
            matches = {name for name in names if _matches_pattern(name, f"*/{plain}")}
        if not matches:
            layers = dict.fromkeys(name.rpartition("/")[0] or name for name in names)
            raise InvalidValueError(f"{pattern!r} matches no parameter. Layers with parameters: {', '.join(layers)}.")
        chosen = chosen - matches if pattern.startswith("!") else chosen | matches
    return [name for name in names if name in chosen]


def freeze(model: Model, params: Array, patterns: Sequence[str]) -> tuple[Model, Array]:
    """Freeze parameters at their current values.

    Frozen parameters become constants of the model, with no gradients, communication or optimizer state. A BatchNorm
    with frozen buffers uses its running statistics in training too.

    Args:
        model: The model that contains the parameters to freeze.
        params: Its flat parameter vector.
        patterns: Glob patterns of parameters or layers. A leading "!" excludes: ["*", "!dense_9"] freezes everything
            except dense_9.

    Returns:
        The new model and the vector of its remaining parameters.

    Raises:
        ValueError: If a pattern matches nothing, or no trainable parameter remains.
    """
    return freeze_pretrained(model, params, patterns, {})


def freeze_pretrained(
    model: Model, params: Array, patterns: Sequence[str], pretrained: Mapping[str, Array]
) -> tuple[Model, Array]:
    """Do `freeze` with some values taken from `pretrained`, whose arrays the model shares and which must not change."""
    model, params = unfreeze(model, params)
    views = model.layout.view_by_name(params)
    constants = {
        name: np.ascontiguousarray(pretrained[name], params.dtype) if name in pretrained else views[name].copy()
        for name in match_parameters(views, patterns)
    }
    frozen = replace(model, constants=FrozenParameters(constants, copy=False) or None)
    if not frozen.layout.num_trainable:
        raise InvalidValueError(
            f"{list(patterns)} freezes all parameters, and nothing is left to train. Exclude a layer with '!name'."
        )
    return frozen, pack_parameters(frozen, {**views, **pretrained}, params.dtype)


def freeze_at_values(model: Model, params: Array, values: Mapping[str, Array | Int8Matrix]) -> tuple[Model, Array]:
    """Freeze the named parameters at the given values. Return the new model and its remaining parameters."""
    frozen_model = replace(model, constants=FrozenParameters(values) if values else None)
    return frozen_model, pack_parameters(frozen_model, model.layout.view_by_name(params), params.dtype)


def refreeze(model: Model, params: Array, constants: FrozenParameters) -> tuple[Model, Array]:
    """Undo `unfreeze` for the parameters that have not changed. The new model shares the `constants`, even in int8."""
    views = model.layout.view_by_name(params)
    exact = constants.exact
    equal = {name: constants[name] for name in constants if name in views and np.array_equal(exact[name], views[name])}
    if not equal:
        return model, params
    frozen = replace(model, constants=FrozenParameters({**model.layout.constants, **equal}, copy=False))
    return frozen, pack_parameters(frozen, views, params.dtype)


def pack_parameters(model: Model, values: Mapping[str, Any], dtype: np.dtype[Any]) -> Array:
    """Copy the values of a model's parameters, by name, into a new flat vector."""
    vec = np.empty(model.layout.size, dtype)
    for name, view in model.layout.view_by_name(vec).items():
        view[...] = values[name]
    return vec


def unfreeze(model: Model, params: Array) -> tuple[Model, Array]:
    """Unfreeze all parameters.

    Args:
        model: A model that may have frozen parameters, such as one returned by `freeze`.
        params: Its flat parameter vector.

    Returns:
        A model with no frozen parameters, and a flat vector of all its parameters.
    """
    if model.constants is None:
        return model, params
    unfrozen = replace(model, constants=None)
    values = {**model.layout.view_by_name(params), **model.constants.exact}
    return unfrozen, pack_parameters(unfrozen, values, params.dtype)


def replace_head(net: Layer, head: Layer | int) -> Layer:
    """Replace the last dense layer of a network. Any layers without parameters after it are kept.

    Args:
        net: A network whose last layer with parameters is dense, or a 1x1 convolution.
        head: The new layer, or an integer to change only the dense layer's number of outputs.

    Returns:
        The new network.

    Raises:
        ValueError: If the last layer with parameters is not dense.
    """
    replaced = _swap_head(net, head)
    if replaced is None:
        raise InvalidValueError(
            f"The last layer with parameters must be a Dense layer to be replaced; this {type(net).__name__} ends in "
            "another type of layer. Build the network with the new head instead."
        )
    return replaced


class WeightLoadReport(NamedTuple):
    """Report of which pretrained weights `copy_matching_weights` loaded.

    Args:
        taken: Parameters that were loaded.
        reshaped: Parameters skipped for a shape mismatch, as (name, shape in the network, shape in the weights).
        missing: Parameters of the network that the weights lack.
        unused: Weights that match no parameter.
    """

    taken: tuple[str, ...]
    reshaped: tuple[tuple[str, Shape, Shape], ...]
    missing: tuple[str, ...]
    unused: tuple[str, ...]

    @property
    def unloaded_names(self) -> tuple[str, ...]:
        """Names of the parameters that were not loaded and keep their initial values."""
        return (*(name for name, _, _ in self.reshaped), *self.missing)

    def __repr__(self) -> str:
        parts = [f"{len(self.taken)} of {len(self.taken) + len(self.unloaded_names)} parameters taken"]
        shapes = [f"{name} {there}, here {here}" for name, here, there in self.reshaped]
        for what, names in (("of another shape", shapes), ("missing", self.missing), ("unused", self.unused)):
            if names:
                more = f", ... ({len(names)} in all)" if len(names) > MAX_NAMED else ""
                parts.append(f"{what}: {', '.join(names[:MAX_NAMED])}{more}")
        return "; ".join(parts)


def copy_matching_weights(
    layout: Layout,
    params: Array,
    tensors: Mapping[str, Array],
    skip_patterns: Sequence[str] = (),
    partial: bool = False,
) -> WeightLoadReport:
    """Copy pretrained tensors with matching names and shapes into `params`, in place.

    The head (the last trainable top-level layer) may differ, so the weights can come from a model for other classes.

    Args:
        layout: Parameter names, shapes and offsets of the target model (`model.layout`).
        params: Its flat parameter vector.
        tensors: Arrays by parameter name, or the state dict of a torchvision ResNet or VGG.
        skip_patterns: Glob patterns of parameters to skip, as in `freeze`.
        partial: Whether parameters outside the head may also be missing or mismatched.

    Returns:
        A report of loaded, mismatched, missing and unused parameters.

    Raises:
        ValueError: If nothing matches, or a required parameter does not. `params` is then unchanged.
    """
    if is_torchvision_state_dict(tensors) and tensors.keys().isdisjoint(layout.shapes()):
        tensors = from_torchvision(layout, tensors, strict=False)
    skipped = set(match_parameters(layout.shapes(), skip_patterns))
    tensor_shapes = {name: tensors[name].shape for name in layout.shapes() if name in tensors and name not in skipped}
    report = WeightLoadReport(
        tuple(name for name, shape in layout.shapes().items() if tensor_shapes.get(name) == shape),
        tuple(
            (name, shape, tensor_shapes[name])
            for name, shape in layout.shapes().items()
            if tensor_shapes.get(name, shape) != shape
        ),
        tuple(name for name in layout.shapes() if name not in tensor_shapes),
        tuple(name for name in tensors if name not in layout.shapes()),
    )
    head = _name_top_layer(layout.trainable_segments[-1].name) if layout.trainable_segments else ""
    lacking = [name for name in report.unloaded_names if name not in skipped and _name_top_layer(name) != head]
    if not report.taken or (lacking and not partial):
        raise InvalidValueError(
            f"The weights do not fit the network, even when its output layer {head} is ignored: {report}. "
            "Use weights from the same architecture."
        )
    for name, view in layout.view_by_name(params).items():
        if name in report.taken:
            view[...] = tensors[name]
    return report


def _name_top_layer(parameter: str) -> str:
    if "/" not in parameter:  # PyTorch's names have dots, and a top-level module may be most of the network
        return parameter.rpartition(".")[0] or parameter
    return BAG_PREFIX.sub("", parameter).split("/")[0]


def _matches_pattern(name: str, pattern: str) -> bool:
    separator = "/" if "/" in name else "."  # PyTorch's names have dots
    parts = name.split(separator)
    return any(fnmatchcase(separator.join(parts[:n]), pattern) for n in range(1, len(parts) + 1))


def _swap_head(layer: Layer, head: Layer | int) -> Layer | None:
    """Replace the last dense layer. Return None if the last layer with parameters is of another type."""
    if isinstance(layer, Dense | MemberDense):
        return replace(layer, units=head) if isinstance(head, int) else head
    if isinstance(layer, Conv2D) and layer.kernel in (1, (1, 1)):  # a dense layer at each pixel
        return replace(layer, filters=head) if isinstance(head, int) else head
    if isinstance(layer, Sequential):
        last = max((i for i, part in enumerate(layer.layers) if _has_parameters(part)), default=-1)
        replaced = _swap_head(layer.layers[last], head) if last >= 0 else None
        return replaced and Sequential([*layer.layers[:last], replaced, *layer.layers[last + 1 :]])
    if isinstance(layer, Graph) and len(layer.outputs) == 1:
        return _swap_graph_head(layer, head)
    return None


def _swap_graph_head(graph: Graph, head: Layer | int) -> Layer | None:
    nodes, name = {node.name: node for node in graph.nodes}, graph.outputs[0]
    while (node := nodes.get(name)) is not None and node.shares is None:
        if node.layer is not None and _has_parameters(node.layer):
            replaced = _swap_head(node.layer, head)
            new_nodes = [replace(n, layer=replaced) if n is node else n for n in graph.nodes]
            return replaced and replace(graph, nodes=new_nodes)
        if len(node.inputs) > 1:
            return None
        name = node.inputs[0]
    return None


def _has_parameters(layer: Layer) -> bool:
    """Return whether this type of layer can have weights."""
    return type(layer).declare_params is not Layer.declare_params
