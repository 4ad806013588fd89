"""Saving a job's model: what would fail is found before training, and what fails after it costs no model."""

from __future__ import annotations

import logging
import os
import posixpath
import secrets
import tempfile
from typing import Any

import numpy as np

from sparkdl.api._filesystem import files_at
from sparkdl.api.model import TrainedModel
from sparkdl.config import OutputConfig
from sparkdl.errors import ConfigError, TrainingError
from sparkdl.nn.codec import encode
from sparkdl.train import Task
from sparkdl.train.checkpoint.model_io import model_exists

__all__ = ["check_model", "check_output", "save", "save_report"]

log = logging.getLogger(__name__)

REPORT = "report.html"


def check_output(output: OutputConfig) -> None:
    """Before the data are read: raise ConfigError for a model or figures that may not be overwritten."""
    there = {
        "model": output.model is not None and model_exists(files_at(output.model), output.model),
        "metrics": output.metrics is not None and files_at(output.metrics).exists(output.metrics),
    }
    for name, exists in there.items():
        if exists and not output.overwrite:
            path = getattr(output, name)
            raise ConfigError(f"output.{name}: {path} exists. Choose another, or set output.overwrite = true.")


def check_model(task: Task, path: str) -> None:
    """Before the first step: raise ConfigError where the model could not be written after the last one."""
    try:
        for part in (task.model.net, task.model.loss):
            encode(part)
    except ValueError as e:
        raise ConfigError(f"output.model: {e}") from e
    size = task.model.layout.size * np.dtype(task.training.dtype).itemsize
    if (room := files_at(path).room(path)) < size:
        raise ConfigError(
            f"output.model: the model takes {size / 1e6:,.1f} MB, but {path} has room for {room / 1e6:,.1f} MB. "
            "Make room, or choose another place."
        )


def save(model: TrainedModel, path: str, overwrite: bool) -> None:
    """Save the model there or, whatever is wrong with the place, elsewhere.

    Errors: TrainingError saying where the model is; without any place for it, the first error.
    """
    try:
        model.save(path, overwrite)
    except Exception as e:
        folder, name = posixpath.split(f"{path.rstrip('/')}-{secrets.token_hex(4)}")
        local = (tempfile.gettempdir(), os.path.expanduser("~"), os.getcwd())
        for place in (posixpath.join(folder, name), *(f"file:{other}/{name}" for other in local)):
            try:
                model.save(place)
            except Exception as other:
                log.warning("the model could not be written to %s either: %s", place, other)
            else:
                raise TrainingError(f"The model could not be written to {path} ({e}). It is in {place}.") from e
        raise


def save_report(model: TrainedModel, folder: str, data: Any) -> str | None:
    """Write the report of a model into its folder, judged by data if there are any; returns its path.

    The model is what counts: where the report fails, the log says why, and the result is None.
    """
    path = posixpath.join(folder, REPORT)
    try:
        model.report(data).save(path)
    except Exception as e:
        log.warning("the report of the model could not be written: %s: %s", type(e).__name__, e)
        return None
    return path
