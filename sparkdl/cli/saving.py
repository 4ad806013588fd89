"""Save the outputs of a training job, with checks before training and fallback locations after it."""

from __future__ import annotations

import json
import logging
import os
import posixpath
import secrets
import tempfile
from typing import Any

import numpy as np

from sparkdl.api.filesystem import identify, resolve_filesystem
from sparkdl.api.model import TrainedModel, is_occupied_by_non_model, write_model_folder
from sparkdl.config import OutputConfig
from sparkdl.errors import ConfigError, TrainingError, reraise_as
from sparkdl.nn.codec import encode
from sparkdl.train import FitSpec
from sparkdl.train.checkpoint.model_io import is_model_path_taken

log = logging.getLogger(__name__)

REPORT = "report.html"
METRICS = "metrics.json"


def check_output_paths(output: OutputConfig, *, checkpoints: str | None = None) -> None:
    """Raise ConfigError if the model or metrics file exists and output.overwrite is false.

    A path that holds something other than a model and this job's `checkpoints` folder is never overwritten.
    """
    if output.model is not None:
        identify(output.model).require_room_for_model("output.model")
    for key, path in (("output.metrics", output.metrics), ("output.history", output.history)):
        if path is not None:
            identify(path).require_outside_tables(key)
    if output.model is not None and _contains_non_model_files(output.model, output, checkpoints):
        raise ConfigError(
            f"output.model: {output.model} exists and is not a model, so saving there would delete other files. "
            "Choose another path."
        )
    existing = {
        "model": output.model is not None and is_model_path_taken(resolve_filesystem(output.model), output.model),
        "metrics": output.metrics is not None and resolve_filesystem(output.metrics).exists(output.metrics),
    }
    for name, exists in existing.items():
        if exists and not output.overwrite:
            raise ConfigError(
                f"output.{name}: {getattr(output, name)} exists. Choose another path, or set output.overwrite = true."
            )


def _contains_non_model_files(path: str, output: OutputConfig, checkpoints: str | None) -> bool:
    own = {posixpath.basename(file) for file in (output.history, output.metrics, METRICS, REPORT) if file}
    if checkpoints:
        own.add(posixpath.relpath(checkpoints, path))
    return is_occupied_by_non_model(path, own)


def check_model_can_be_saved(task: FitSpec, path: str) -> None:
    """Raise ConfigError before training if the network cannot be serialized or the disk is too full."""
    with reraise_as(ConfigError, "output.model", ValueError):
        for part in (task.model.net, task.model.loss):
            encode(part)
    size = task.model.layout.size * np.dtype(task.training.dtype).itemsize
    if (room := resolve_filesystem(path).room(path)) < size:
        raise ConfigError(
            f"output.model: the model takes {size / 1e6:,.1f} MB, but {path} has {room / 1e6:,.1f} MB free. "
            "Free disk space or choose another path."
        )


def save(model: TrainedModel, path: str, overwrite: bool) -> None:
    """Save the model to `path`. If that fails, try a sibling folder and then the driver's local disk.

    Raises:
        TrainingError: If a fallback location was used. The message names it.
    """
    try:
        write_model_folder(model, path, overwrite)  # checked before training; it may now hold this job's checkpoints
    except Exception as e:
        folder, name = posixpath.split(f"{path.rstrip('/')}-{secrets.token_hex(4)}")
        local = (tempfile.gettempdir(), os.path.expanduser("~"), os.getcwd())
        for place in (posixpath.join(folder, name), *(f"file:{other}/{name}" for other in local)):
            try:
                model.save(place)
            except Exception as other:
                log.warning("the model could not be written to %s either: %s", place, other)
            else:
                raise TrainingError(f"The model could not be written to {path} ({e}). It was saved to {place}.") from e
        raise


def find_legacy_metrics_file(output: OutputConfig) -> str | None:
    """Find a metrics.json beside the model folder that overwriting the model would leave stale.

    The first release wrote the metrics there. A file that sparkdl did not write, or that describes another model in the
    same folder, is ignored.
    """
    if output.model is None or output.metrics is not None or not output.overwrite:
        return None
    folder, name = posixpath.split(output.model.rstrip("/"))
    path = posixpath.join(folder, METRICS)
    metrics = _read_json(path)
    if not isinstance(metrics, dict) or not {"train.epoch", "train.step", "train.seconds"} <= metrics.keys():
        return None
    for other in {"", *resolve_filesystem(path).listdir(folder or ".")} - {name}:
        history = _read_json(posixpath.join(folder, other, "history.json"))
        for record in history if isinstance(history, list) else ():
            if isinstance(record, dict) and record.get("seconds") == metrics["train.seconds"]:
                return None
    return path


def _read_json(path: str) -> Any:
    try:
        return json.loads(resolve_filesystem(path).read_bytes(path))
    except (OSError, ValueError):
        return None


def save_report(model: TrainedModel, folder: str, data: Any) -> str | None:
    """Write report.html into the model folder and return its path. On failure, log it and return None."""
    path = posixpath.join(folder, REPORT)
    try:
        model.report(data).save(path)
    except Exception as e:
        log.warning("the report of the model could not be written: %s: %s", type(e).__name__, e)
        return None
    return path
