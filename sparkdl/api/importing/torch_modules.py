"""Importing a trained PyTorch module for its feature columns, without labels. This module needs PyTorch."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from sparkdl.api.importing.binding import keep_integers, take_channels_last
from sparkdl.api.importing.column_types import Column, scales_arrays
from sparkdl.api.importing.columns import SHAPE_REMEDY, Network, describe_features
from sparkdl.api.importing.torch_arguments import import_module
from sparkdl.data import Tensor
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError
from sparkdl.interop.torch.capture import UnsupportedModuleError
from sparkdl.interop.torch.modules import copy_module
from sparkdl.interop.torch.scoring import (
    accepts_images,
    follow_predict_step,
    guess_input,
    prepare_module,
    verify_predictions,
)
from sparkdl.nn import OperatorGraph
from sparkdl.nn.operators.guards import find_changing_test
from sparkdl.nn.operators.program import Argument, iter_references


def import_trained_module(
    module: Any, spec: DataSpec, example: Any, output: str | int | None
) -> tuple[Network, DataSpec, list[Column]]:
    """Import a trained PyTorch module, and return the network, the completed spec and the feature columns.

    Raise ValueError if the module cannot be imported.
    """
    is_alike = len(spec.features) == 1 or "input_ids" in (*spec.features, *spec.arguments)
    guess = guess_input(module) if is_alike else None
    may_be_arrays = example is None and spec.image == "none"
    spec, features = describe_features(spec, example, dict.fromkeys(spec.features, guess) if guess else {})
    shape = features[0].shape
    may_be_arrays &= spec.image != "none" and shape[-1] > 1
    if may_be_arrays and accepts_images(module, shape) and accepts_images(module, (shape[-1], *shape[:-1])):
        raise ConfigError(
            "Image files reach a module with their channels first, and arrays as they are; this module takes both. "
            'Pass a few rows as example=..., or add "image": "encoded" to spec for files.'
        )
    is_guessed = example is None and spec.shape is None and len(spec.columns) < len(features)
    try:
        try:
            network = _import_network(module, spec, features, output, allows_training=True)
        except ValueError, NotImplementedError:  # the cause may lie in training, as with auxiliary outputs
            network = _import_network(module, spec, features, output, allows_training=False)
    except ValueError as error:
        if not is_guessed or isinstance(error, UnsupportedModuleError):
            raise
        raise ConfigError(
            f"The module does not take the shapes assumed for its features. {SHAPE_REMEDY} {error}"
        ) from error
    if is_guessed and network.graph.has_varying_outputs:
        raise ConfigError(f"The module does not show whether its features are single values or lists. {SHAPE_REMEDY}")
    if network.sample.dtype == "float64":
        spec = replace(spec, dtype="float64")
    if is_guessed and len(network.graph.inputs) == len(features) and not scales_arrays(spec):
        pairs = zip(features, network.graph.inputs, strict=True)
        guessed = [(c, x) for c, x in pairs if x.dtype == "float" and not c.shape and c.name not in spec.columns]
        if ids := {c.name: Tensor(dtype="int64") for c, x in guessed if _is_read_as_integer(x, network.graph)}:
            spec = replace(spec, columns=ids | dict(spec.columns))
            return import_trained_module(module, spec, example, output)
        if spec.dtype == "float32":  # the module may compute with the integers before it converts them
            kinds = {c.name: Tensor(rounds_integers=False) for c, _ in guessed}
            spec = replace(spec, columns=kinds | dict(spec.columns))
    if spec.dtype == "float32":
        spec = keep_integers(spec, features, network.graph, False)
    return network, spec, features


def _is_read_as_integer(x: Argument, graph: OperatorGraph) -> bool:
    steps = [step for step in graph.steps if x.name in iter_references(step.args) and "size" not in step.operator]
    return bool(steps) and all(step.operator == "to" and step.args[1] == "int64" for step in steps)


def _import_network(
    module: Any, spec: DataSpec, features: Sequence[Column], output: str | int | None, *, allows_training: bool
) -> Network:
    with prepare_module(follow_predict_step(module, spec), output, allows_training=allows_training) as prepared:
        imported, _ = import_module(prepared, spec.for_scoring(), features, (), None)
        sample = verify_predictions(imported)
    graph = take_channels_last(imported.graph, features[0].shape) if imported.takes_channels_first else imported.graph
    names = dict(module.named_parameters()).keys()
    variables = graph.variables
    if all(v.role != "parameter" for v in variables):  # the module is frozen, but `quantized` converts only parameters
        variables = [replace(v, role="parameter") if v.name in names and not v.data else v for v in variables]
    scores_alone = find_changing_test(graph.branches, False) is not None
    net = replace(graph, variables=variables, groups_by_length=graph.pads_inputs, scores_alone=scores_alone)
    net = net.with_initial_values(vars(graph)["_initial_values"])
    return Network(net, net, sample, imported.final_activation == "sigmoid", copy_module(module, omitted=names))
