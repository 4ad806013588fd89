"""Save the outputs of a training job, with checks before training and fallback locations after it."""

from __future__ import annotations

import logging
import os
import posixpath
import secrets
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

import numpy as np

from sparkdl._base.logs import inform
from sparkdl.api.filesystem import identify, resolve_filesystem
from sparkdl.api.inspection.report import is_report
from sparkdl.api.inspection.shareable import build_shareable_report
from sparkdl.api.model import TrainedModel
from sparkdl.api.model_files import is_occupied_by_non_model, write_model_folder
from sparkdl.cli._output_files import check_output_file, is_replaceable
from sparkdl.config.sections import OutputConfig
from sparkdl.errors import ConfigError, TrainingError, reraise_as
from sparkdl.nn.codec import encode
from sparkdl.storage.access import copy_access
from sparkdl.storage.files import LocalFiles, to_local_path
from sparkdl.storage.location import METRICS_FILE, REPORT_FILE
from sparkdl.storage.outputs import write_file
from sparkdl.storage.records import encode_json, is_metrics_file
from sparkdl.train import FitSpec
from sparkdl.train.callbacks.base import is_history_file
from sparkdl.train.checkpoint.model_io import is_model_path_taken

log = logging.getLogger(__name__)

OVERWRITE = "output.overwrite = true"


def check_output_paths(
    output: OutputConfig, *, checkpoints: str | None = None, inputs: Sequence[str | None] = ()
) -> None:
    """Raise ConfigError if the model or metrics file exists and output.overwrite is false.

    A path that holds something other than a model and this job's `checkpoints` folder is never overwritten, and
    neither are the job's `inputs`.
    """
    if output.model is not None:
        identify(output.model).require_outside_tables("output.model")
    if output.model is not None and _contains_non_model_files(output.model, output, checkpoints):
        raise ConfigError(
            f"output.model: {output.model} exists and is not a model. Choose a new folder, such as "
            f"{output.model}/model."
        )
    existing = {
        "model": output.model is not None and is_model_path_taken(resolve_filesystem(output.model), output.model),
        "metrics": output.metrics is not None and resolve_filesystem(output.metrics).exists(output.metrics),
    }
    for name, exists in existing.items():
        if exists and not output.overwrite:
            raise ConfigError(
                f"output.{name}: {getattr(output, name)} exists. Choose another path, or set {OVERWRITE}."
            )
    _check_files(output, inputs)


def _check_files(output: OutputConfig, inputs: Sequence[str | None]) -> None:
    """Check the metrics, the history and the report. output.overwrite covers only the files that the user has named."""
    implied = {REPORT_FILE: is_report} | ({} if output.metrics else {METRICS_FILE: is_metrics_file})
    used = list(inputs)
    for name, is_own in implied.items() if output.model else ():
        path = posixpath.join(output.model or "", name)
        if not is_replaceable(resolve_filesystem(path), path, is_own):
            raise ConfigError(
                f"output.model: the job writes {path}, but sparkdl did not write the file that is there. "
                "Move that file, or choose another folder."
            )
        used.append(path)
    named = (("output.metrics", output.metrics, is_metrics_file), ("output.history", output.history, is_history_file))
    for key, file, is_own in named:
        if file is not None:
            files = resolve_filesystem(file)
            check_output_file(files, key, file, is_own, overwrite=output.overwrite, inputs=used, option=OVERWRITE)
            used.append(file)


def _contains_non_model_files(path: str, output: OutputConfig, checkpoints: str | None) -> bool:
    own = {posixpath.basename(file) for file in (output.history, output.metrics, METRICS_FILE, REPORT_FILE) if file}
    if checkpoints:
        own.add(posixpath.relpath(checkpoints, path))
    return is_occupied_by_non_model(path, own)


def check_model_can_be_saved(fit_spec: FitSpec, path: str) -> None:
    """Raise ConfigError before training if the network cannot be serialized or the disk is too full."""
    with reraise_as(ConfigError, "output.model", ValueError):
        for part in (fit_spec.model.net, fit_spec.model.loss):
            encode(part)
    size = fit_spec.model.layout.size * np.dtype(fit_spec.training.dtype).itemsize
    if (room := resolve_filesystem(path).room(path)) < size:
        raise ConfigError(
            f"output.model: the model takes {size / 1e6:,.1f} MB, but {path} has {room / 1e6:,.1f} MB free. "
            "Free disk space or choose another path."
        )


def save(model: TrainedModel, path: str, overwrite: bool) -> None:
    """Save the model to `path`. If that fails, try a sibling folder and then the driver's local disk.

    Only its owner can read a local fallback folder.

    Raises:
        TrainingError: If a fallback location was used. The message names it.
    """
    try:
        # The path was checked before training. It may now hold this job's checkpoints.
        write_model_folder(model.saved_state, path, overwrite)
    except Exception as e:
        folder, name = posixpath.split(f"{path.rstrip('/')}-{secrets.token_hex(4)}")
        local = (tempfile.gettempdir(), os.path.expanduser("~"), os.getcwd())
        for place in (posixpath.join(folder, name), *(f"file:{other}/{name}" for other in local)):
            try:
                _save_privately(model, place)
            except Exception as other:
                inform(log, "the model could not be written to %s either: %s", place, other)
            else:
                raise TrainingError(f"The model could not be written to {path} ({e}). It was saved to {place}.") from e
        raise


def _save_privately(model: TrainedModel, path: str) -> None:
    if not isinstance(resolve_filesystem(path), LocalFiles):
        model.save(path)
        return
    os.mkdir(to_local_path(path), 0o700)
    try:
        model.save(path, overwrite=True)
    except Exception:
        with suppress(OSError):
            os.rmdir(to_local_path(path))
        raise


def save_metrics(metrics: Mapping[str, Any], path: str, output: OutputConfig) -> None:
    """Write the final metrics to output.metrics or into the model folder."""
    overwrite = output.overwrite and output.metrics is not None
    files = resolve_filesystem(path)
    write_file(files, path, encode_json(metrics), is_metrics_file, overwrite=overwrite, option=OVERWRITE)
    if output.metrics is None:
        _copy_model_access(path)


def save_report(model: TrainedModel, folder: str, data: Any) -> str | None:
    """Write report.html into the model folder and return its path. On failure, log it and return None."""
    path = posixpath.join(folder, REPORT_FILE)
    try:
        build_shareable_report(model, data).save(path)
        _copy_model_access(path)
    except Exception as e:
        inform(log, "the report of the model could not be written: %s: %s", type(e).__name__, e)
        return None
    return path


def _copy_model_access(path: str) -> None:
    """Give a file in a model's folder the permissions of its model.json."""
    copy_access(resolve_filesystem(path), posixpath.join(posixpath.dirname(path), "model.json"), path)
