"""Assembling a `TrainedModel` from a PyTorch module or an ONNX file."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import replace
from typing import Any

import numpy as np

from sparkdl._base.hints import OTHER_WAY
from sparkdl._base.typing import Label
from sparkdl.api.importing.columns import describe_data
from sparkdl.api.importing.onnx_files import import_onnx_model, read_onnx_file
from sparkdl.api.importing.outputs import describe_outputs
from sparkdl.api.model import TrainedModel
from sparkdl.api.specs import merge_keywords, resolve_spec
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError, DataError
from sparkdl.interop.onnx.editing import list_inputs
from sparkdl.nn import Model
from sparkdl.nn.torch_types import is_torch_module
from sparkdl.tasks.registry import attach_task, choose_task, rules_out_classes


def import_model(
    source: Any,
    features: Any,
    label: str | None,
    *,
    spec: Any,
    example: Any,
    classes: Sequence[Label] | None,
    from_logits: bool | None,
    output: str | int | None,
) -> TrainedModel:
    """Import a module or the path of an ONNX file. The other arguments are those of `from_pretrained`."""
    if isinstance(classes, str | Mapping | Set):
        raise ConfigError(f"classes must list the labels in the order of the outputs; got a {type(classes).__name__}.")
    if isinstance(source, str):
        source = read_onnx_file(source)
        import_network: Callable[..., Any] = import_onnx_model
    else:
        from sparkdl.api.importing.torch_modules import import_trained_module as import_network
    given = _complete_spec(spec, features, label, ["features"] if is_torch_module(source) else [*list_inputs(source)])
    classes = given.tags if classes is None else [x.item() if isinstance(x, np.generic) else x for x in classes]
    if not classes and from_logits is not None:
        raise ConfigError("from_logits needs the labels of the outputs; got none. Pass classes=[...].")
    try:
        network, described, columns = import_network(source, given, example, output)
    except DataError:
        raise
    except ValueError as error:
        raise ConfigError(f"{error}\n{OTHER_WAY}") from error
    if {*classes} == {*network.classes} and [*classes] != [*network.classes]:
        raise ConfigError(f"classes must be in the file's order {network.classes}; got {classes}. Omit it.")
    info = describe_data(described, columns, network.graph)
    net, loss, info = describe_outputs(network, info, classes or network.classes, from_logits)
    task = choose_task(info.spec, loss)
    is_named = given.task_name or given.declares_classification or rules_out_classes(given)
    if is_named and (named := given.task_name or ("multilabel" if given.tags else given.task)) != task.name:
        raise ConfigError(f"The outputs and classes= imply the task {task.name!r}; got {named!r}. Correct one of them.")
    loss, info = task.adapt_loss(loss, net, replace(info, spec=attach_task(info.spec, task)))
    model = Model(net, loss, info.shape)
    params = model.init(np.random.default_rng(0), info.spec.dtype)  # which gives the imported weights
    metrics = task.choose_metrics_for_data(info) or task.choose_metrics(loss)
    return TrainedModel(model.without_initial_values(), params, info, metrics, _loaded_module=network.module)


def _complete_spec(spec: Any, features: Any, label: str | None, default_features: Sequence[str]) -> DataSpec:
    bound = None if features is None else DataSpec(features)
    keywords = {"features": bound and bound.features, "label": label}
    options = merge_keywords(spec, {key: value for key, value in keywords.items() if value is not None})
    if bound is not None and bound.arguments:
        options["arguments"] = bound.arguments
    if options.get("resize", "none") != "none":
        options.setdefault("image", "encoded")
    return resolve_spec({"features": default_features, "label": "label"} | options)
