"""Classification of a network's matrices, which tells Muon the hidden layers from embeddings and output layers."""

from __future__ import annotations

import math

from sparkdl._base.typing import Shape
from sparkdl.errors import ConfigError, InvalidValueError, reraise_as
from sparkdl.nn import FeatureTokens, Graph, Layer, LocallyConnected2D, MemberDense, Model
from sparkdl.nn.containers.sequential import Concat, Container
from sparkdl.nn.transforms.sparse_lookups import find_embedding_lookups
from sparkdl.optim.muon import MatrixRole, Muon, is_weight_name


def bind_to_model(optimizer: Muon, model: Model) -> Muon:
    """Return an equal optimizer that knows the model's matrices. Raise ConfigError if a pattern matches none."""
    roles = _classify(model.net, model.in_shape, is_output=True)
    tables = find_embedding_lookups(model.net, model.in_shape)  # a sparse update sees only some of their rows
    with reraise_as(ConfigError, "optimizer.matrices", InvalidValueError):
        return optimizer._bind({name: role for name, role in roles.items() if name not in tables})


def _classify(layer: Layer, in_shape: Shape, is_output: bool) -> dict[str, MatrixRole]:
    """Describe each parameter of two or more axes. `is_output` says that no later layer multiplies by a matrix."""
    if isinstance(layer, Container):
        outputs = _find_output_children(layer, in_shape) if is_output else set()
        return {
            f"{child.name}/{name}": role
            for child in layer.children(in_shape)
            for name, role in _classify(child.layer, child.in_shape, child.name in outputs).items()
        }
    if (imported := layer.find_hidden_matrices(is_output)) is not None:
        return {name: MatrixRole(1, is_hidden, outputs_first=True) for name, is_hidden in imported.items()}
    specs = layer.declare_params(in_shape)
    shapes = {name: spec.shape for name, spec in specs.items() if spec.trainable and len(spec.shape) > 1}
    hidden = [] if isinstance(layer, FeatureTokens) else list(filter(is_weight_name, shapes))
    if is_output:
        hidden = hidden[:-1]
    stack_axes = 1 if isinstance(layer, MemberDense) else 2 if isinstance(layer, LocallyConnected2D) else 0
    return {name: MatrixRole(math.prod(shape[:-2][:stack_axes]), name in hidden) for name, shape in shapes.items()}


def _find_output_children(container: Container, in_shape: Shape) -> set[str]:
    """Name the sublayers whose results reach the container's output without passing a weight matrix."""
    children = list(container.children(in_shape))
    weighted = [child.name for child in children if _has_weight_matrix(child.layer, child.in_shape)]
    if isinstance(container, Concat):
        return set(weighted)
    if not isinstance(container, Graph):
        return set(weighted[-1:])
    reached = set(container.outputs)
    owners = set[str]()
    for node in reversed(container.nodes):
        if node.name in reached:
            owner = node.shares or node.name
            owners.add(owner)
            if owner not in weighted:
                reached.update(node.inputs)
    return owners


def _has_weight_matrix(layer: Layer, in_shape: Shape) -> bool:
    return any(map(is_weight_name, layer.declare_params(in_shape)))
