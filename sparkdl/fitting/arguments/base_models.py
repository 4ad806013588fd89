"""Taking the input columns, the PyTorch module and the base model's name from the model in `fit(weights=...)`."""

from __future__ import annotations

import copy
import os
import posixpath
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

from sparkdl._base.codec.location import ConfigLocation
from sparkdl._base.fields import PretrainedName
from sparkdl.api.filesystem import resolve_filesystem, resolve_read_path
from sparkdl.api.inference.open_columns import OPEN, bind_columns
from sparkdl.api.model import TrainedModel
from sparkdl.columns.text.encoders import encoders_to_tensors, find_model_type
from sparkdl.config import Config
from sparkdl.config.choices import NETWORKS, names_pretrained_model
from sparkdl.errors import ConfigError
from sparkdl.nn.torch_types import is_lightning_module, list_overrides
from sparkdl.read.source.base import Source
from sparkdl.read.source.opening import open_source
from sparkdl.storage.records import read_checksummed_json
from sparkdl.train.checkpoint.warm_start import MODEL, SavedWeights, read_pretrained_encoders


def bind_weights(source: Source, weights: Any, label: Any, features: Any) -> tuple[Source, Any]:
    """Return the data and the weights, after binding a `from_pretrained` model's inputs to the data's columns."""
    weights = getattr(weights, "trained", weights)  # a Spark ML model
    if not isinstance(weights, TrainedModel) or OPEN not in weights.data.detected:
        return source, weights
    labelled = weights._with_label(label) if isinstance(label, str) else weights
    weights, rows = bind_columns(labelled, source.data, features)
    return open_source(rows), weights


def find_loaded_module(weights: Any, loss: Any, optimizer: Any) -> Any:
    """Return the PyTorch module that `from_pretrained` has imported as `weights`, or None.

    Raises:
        ConfigError: If the fit would replace the loss or the optimizer of a `LightningModule` by a default.
    """
    module = weights._loaded_module if isinstance(weights, TrainedModel) else None
    is_incomplete = loss is None or isinstance(optimizer, Mapping | None)
    if is_lightning_module(module) and "training_step" in list_overrides(module) and is_incomplete:
        raise ConfigError(
            "A model from from_pretrained lacks the training_step and configure_optimizers of its LightningModule. "
            "Pass net=model.to_torch() instead of weights=model, or pass both a loss and an optimizer."
        )
    return module


def identify_base_model(name: Any, weights: Any) -> Any:
    """Return `name` as a `PretrainedName` with its `model_type`, if the model in `weights` was fine-tuned from `name`.

    Otherwise return `name` unchanged. The name of an existing folder is also returned unchanged, because the folder may
    hold another model by now.

    Raises:
        ConfigError: If `name` is not a known network, a pretrained model, or the base of the model in `weights`.
    """
    if not isinstance(name, str) or name in NETWORKS or (isinstance(name, PretrainedName) and name.model_type):
        return name
    if os.path.isdir(os.path.expanduser(name)):
        return name
    if model_type := find_model_type(name, _read_encoders(weights)):
        return PretrainedName(name, model_type)
    if isinstance(name, PretrainedName) and not names_pretrained_model(str(name)):
        raise ConfigLocation("configuration", "model.name").build_choice_error(NETWORKS, name)
    return name


def use_stored_base(config: Config, weights: str | None = None) -> Config:
    """Apply `identify_base_model` to a configuration. `weights` defaults to its `model.weights`."""
    name = identify_base_model(config.model.name, weights or config.model.weights)
    resolved = copy.copy(config)  # unlike `replace`, this keeps the record of which keys the user has set
    object.__setattr__(resolved, "model", replace(config.model, name=name))
    return resolved


def _read_encoders(weights: Any) -> dict[str, Any]:
    """Return the serialized encoders of a `TrainedModel`, `SavedWeights` or a folder, or {} if it is unreadable."""
    if isinstance(weights, TrainedModel):
        return encoders_to_tensors(weights.data)
    if isinstance(weights, SavedWeights):
        return weights.encoders or {}
    with suppress(OSError, KeyError, TypeError, ValueError):
        if weights is not None:
            path = resolve_read_path(os.fspath(weights))
            files = resolve_filesystem(path)
            return read_pretrained_encoders(files, path, read_checksummed_json(files, posixpath.join(path, MODEL)))
    return {}
