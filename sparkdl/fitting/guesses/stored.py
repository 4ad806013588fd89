"""Reading the network, the spec and the settings of the stored model or the checkpoint that a fit starts from."""

from __future__ import annotations

import os
from dataclasses import replace
from typing import Any

from sparkdl._base.omissions import apply_defaults
from sparkdl.api.filesystem import resolve_filesystem, resolve_read_path
from sparkdl.api.inference.runtime_graph import RuntimeGraph
from sparkdl.api.model import TrainedModel, load
from sparkdl.api.model_files import parse_data_info
from sparkdl.config.choices import DEFAULT
from sparkdl.config.sections import CheckpointConfig
from sparkdl.config.settings import flatten_settings
from sparkdl.data.spec import DataSpec
from sparkdl.data.tabular.kinds.pretrained import select_pretrained
from sparkdl.defaults.repeating import build_arguments
from sparkdl.defaults.resolved import settings_to_json
from sparkdl.fitting.arguments.presets import PRETRAINED, RECIPES, map_layer_types_to_config_keys
from sparkdl.fitting.plan.resume import CheckpointPlan
from sparkdl.nn.layers.text_readers import HypothesisScorer
from sparkdl.nn.losses.standardized import unwrap_loss
from sparkdl.train.checkpoint.reader import read_latest_settings
from sparkdl.train.checkpoint.warm_start import SavedWeights, is_weights_file, read_weights


def restore_structure(weights: Any) -> dict[str, Any]:
    """Return the arguments `net`, `spec` and `loss` of the model in `weights`, or {} if `weights` is no model.

    A model records the arguments that a configuration can express. The others follow from its layers and its data.
    """
    if isinstance(weights, str | os.PathLike) and not is_weights_file(os.fspath(weights)):
        weights = load(weights)
    if not isinstance(weights, TrainedModel):
        return {}
    model = weights.model
    if isinstance(model.net, RuntimeGraph):
        model.net.refuse()
    net: Any = weights.bound_task.network or model.net
    loss = None if weights.bound_task.network else unwrap_loss(model.loss)
    named = [kind.encoder for kind in select_pretrained(weights.data.spec.columns).values() if kind.head]
    named = [] if isinstance(net, HypothesisScorer) else named  # which is not the network that its name builds
    if weights._module is not None and weights.data.train_rows:  # `from_pretrained` has bound the columns in the graph
        net = weights.to_torch()
    elif named:
        net = RECIPES[PRETRAINED](name=named[0])
    elif net is model.net and "members" in map_layer_types_to_config_keys(flatten_settings(model=net)):
        net = DEFAULT
    derived = {"net": net, "spec": weights.data.spec, "loss": loss}
    record = weights.settings and settings_to_json(weights.settings)["arguments"]
    if not record:
        return derived
    replacements = {name: derived.get(name) for name in record["missing"]}
    if named or "function" in record["values"].get("net", {}):  # only the user may allow importing a function
        replacements["net"] = net
    arguments = build_arguments(record, replacements)
    if share := weights.data.spec.valid_fraction:  # so that the same rows stay held out
        arguments["spec"] = apply_defaults(arguments["spec"], valid_fraction=share)
    if named:  # so that the pretrained model's own files are not needed
        arguments["spec"] = replace(arguments["spec"], columns=weights.data.spec.columns)
    if "net" in replacements and arguments.get("loss") is None and weights._module is None:
        arguments["loss"] = loss  # which an imported network may have implied
    return {name: arguments.get(name) for name in derived}


def read_stored_spec(weights: object) -> DataSpec | None:
    """Return the spec of a `TrainedModel`, a model folder or `SavedWeights`, or None for any other `weights`."""
    if isinstance(weights, TrainedModel):
        return weights.data.spec
    if isinstance(weights, str | os.PathLike) and not is_weights_file(os.fspath(weights)):
        path = resolve_read_path(os.fspath(weights))
        weights = read_weights(resolve_filesystem(path), path)
    if isinstance(weights, SavedWeights) and weights.data:
        return parse_data_info(weights.data, weights.path).spec
    return None


def read_resumed_settings(plan: CheckpointPlan | CheckpointConfig | None) -> dict[str, Any]:
    """Return the flattened settings of the checkpoint that a fit would resume, or {} if there is none."""
    if plan is None or plan.folder is None or plan.resume == "never":
        return {}
    folder = plan.folder if plan.resume == "auto" else plan.resume
    return read_latest_settings(resolve_filesystem(folder), folder)
