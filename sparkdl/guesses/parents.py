"""What a fit takes from the description of the model that it fine-tunes."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from sparkdl.api.filesystem import resolve_filesystem, resolve_read_path
from sparkdl.api.model import TrainedModel
from sparkdl.api.model_files import parse_data_info
from sparkdl.columns.encoder import TableEncoder
from sparkdl.config.choices import DEFAULT
from sparkdl.config.sections import DataConfig
from sparkdl.data import DataInfo
from sparkdl.data.spec import DataSpec
from sparkdl.guesses.config import InferredConfig
from sparkdl.guesses.selection import Selection
from sparkdl.tasks.registry import TASKS
from sparkdl.train.checkpoint.warm_start import SavedWeights, is_weights_file, read_weights

# The kinds that decide how a column is opened. A fit takes the others from its parent.
DECLARED_KINDS = ("audio", "categories", "image", "sequence", "sparse_vector")


def read_stored_info(weights: object) -> DataInfo | None:
    """Return the training data's description of a `TrainedModel`, a model folder or `SavedWeights`, or else None."""
    if isinstance(weights, TrainedModel):
        return weights.data
    if isinstance(weights, str | os.PathLike) and not is_weights_file(os.fspath(weights)):
        path = resolve_read_path(os.fspath(weights))
        weights = read_weights(resolve_filesystem(path), path)
    return parse_data_info(weights.data, weights.path) if isinstance(weights, SavedWeights) and weights.data else None


def read_stored_spec(weights: object) -> DataSpec | None:
    """Return the spec in the result of `read_stored_info`, if any."""
    return None if (info := read_stored_info(weights)) is None else info.spec


def follow_parent(
    parent: DataInfo, data: DataConfig, given: Selection, infer: Callable[[Selection], InferredConfig]
) -> InferredConfig:
    """Return the configuration that fine-tunes a model. `infer` is called only for what the model leaves open."""
    spec = parent.spec
    if not given.allows_features(spec.features):
        return infer(given)
    named = spec.task_name if spec.task_name in TASKS else None
    task = named or ("classification" if parent.classes else None)
    config = InferredConfig(data, {}, {}, not (task or spec.tags), bool(spec.tags), task=task)
    is_known = task or spec.tags or parent.target_scale
    if spec.label != data.spec.label or given.task is not None or not is_known:
        config = infer(given._replace(features=spec.features))
    kinds = spec.to_dict().get("columns", {})
    plain = {"kind": "other" if spec.image == "none" else "image"}
    features = {name: kinds.get(name, plain) for name in spec.features}
    is_table = isinstance(parent.preprocess, TableEncoder)
    network = DEFAULT if is_table else "lstm_classifier" if spec.pad else "cnn" if len(parent.shape) == 3 else "mlp"
    declared = {name: kind for name, kind in kinds.items() if kind["kind"] in DECLARED_KINDS}
    options: dict[str, Any] = {"columns": declared, "entries": spec.entries, "pad": spec.pad}
    options["label_tasks"] = config.options.get("label_tasks")
    if not (is_table or given.has_split):
        options["valid_fraction"] = spec.valid_fraction
    if named is not None:
        network = TASKS[named].network or (TASKS[named].suggest_network(bool(parent.encoders)) or (network,))[0]
    options = {key: value for key, value in options.items() if value}
    return replace(config, features=features, network=network, options=options, asked=given.describe(data.spec))
