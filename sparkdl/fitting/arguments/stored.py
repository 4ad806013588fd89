"""Reading the network, the spec and the settings of the stored model or the checkpoint that a fit starts from."""

from __future__ import annotations

import os
from dataclasses import replace
from typing import Any

from sparkdl._base.omissions import apply_defaults
from sparkdl.api.filesystem import resolve_filesystem
from sparkdl.api.inference.runtime_graph import RuntimeGraph
from sparkdl.api.model import TrainedModel, load
from sparkdl.columns.kinds.pretrained import select_pretrained
from sparkdl.config.choices import DEFAULT
from sparkdl.config.sections import CheckpointConfig, DataConfig
from sparkdl.config.settings import flatten_settings
from sparkdl.defaults.repeating import build_arguments
from sparkdl.defaults.resolved import settings_to_json
from sparkdl.fitting.arguments.presets import PRETRAINED, RECIPES, map_layer_types_to_config_keys
from sparkdl.fitting.plan.resume import CheckpointPlan
from sparkdl.guesses.config import InferredConfig
from sparkdl.guesses.selection import Selection
from sparkdl.nn.layers.text_readers import HypothesisScorer
from sparkdl.nn.losses.standardized import unwrap_loss
from sparkdl.train.checkpoint.reader import read_latest_metadata
from sparkdl.train.checkpoint.warm_start import is_weights_file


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


def restore_config(
    plan: CheckpointPlan | CheckpointConfig | None, data: DataConfig, given: Selection
) -> InferredConfig | None:
    """Return what was inferred for the run that a fit resumes, or None if the user's settings have changed since."""
    record = _read_resumed(plan).get("inferred")
    asked = given.describe(data.spec)
    if not record or any(asked.get(key, value) != value for key, value in record["asked"].items()):
        return None
    config = replace(InferredConfig.from_json(data, record), asked=asked)
    if record["asked"] == asked:
        return config
    # Of an upgraded checkpoint, only the label is known to be unchanged.
    has_other_task = given.task not in (None, "classification", config.task or given.task)
    has_other_task |= given.has_row_labels and config.loss is not None
    return None if has_other_task or not given.allows_features(tuple(config.features)) else config


def read_resumed_settings(plan: CheckpointPlan | CheckpointConfig | None) -> dict[str, Any]:
    """Return the flattened settings of the checkpoint that a fit would resume, or {} if there is none."""
    return dict(_read_resumed(plan).get("settings", {}))


def _read_resumed(plan: CheckpointPlan | CheckpointConfig | None) -> dict[str, Any]:
    if plan is None or plan.folder is None or plan.resume == "never":
        return {}
    folder = plan.folder if plan.resume == "auto" else plan.resume
    return read_latest_metadata(resolve_filesystem(folder), folder)
