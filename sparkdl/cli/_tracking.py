"""Log a training job's results, so that a repeated command can finish the step without training again."""

from __future__ import annotations

import hashlib
import json
import logging
import posixpath
from collections.abc import Mapping, Sequence
from typing import Any

from sparkdl._base.credentials import redact
from sparkdl._base.logs import inform
from sparkdl.api.filesystem import identify, resolve_filesystem
from sparkdl.api.model import TrainedModel, load
from sparkdl.config import Config
from sparkdl.config.load import to_full_dict
from sparkdl.config.sections import TrackingConfig
from sparkdl.errors import IncompleteError
from sparkdl.storage.records import encode_json
from sparkdl.tracking import MlflowRun, TensorBoard
from sparkdl.tracking.trackers import Tracker

log = logging.getLogger(__name__)

PENDING = "mlflow.pending"  # in the model's folder until MLflow has the model
IGNORED_SECTIONS = ("tracking", "output", "omitted")  # the user may correct the URI before repeating the command


def create_trackers(tracking: TrackingConfig) -> list[Tracker]:
    """Create the experiment trackers enabled in the [tracking] section."""
    trackers: list[Tracker] = []
    if tracking.mlflow is not None:
        trackers.append(MlflowRun(tracking.mlflow, tracking.experiment, register=tracking.register))
    if tracking.tensorboard is not None:
        identify(tracking.tensorboard).require_outside_tables("tracking.tensorboard")
        trackers.append(TensorBoard(tracking.tensorboard))
    return trackers


def log_results(config: Config, trackers: Sequence[Tracker], model: TrainedModel, metrics: Mapping[str, Any]) -> None:
    """Log the saved model and its metrics to the trackers. Raise IncompleteError if logging to MLflow fails."""
    folder = config.output.model
    for tracker in reversed(trackers):  # MLflow last, because only that step is repeated
        if folder is None or not isinstance(tracker, MlflowRun):
            tracker.log_final_results(metrics, model)
            continue
        files = resolve_filesystem(folder)
        path = posixpath.join(folder, PENDING)
        pending = {"job": _hash_job(config, folder), "metrics": metrics}
        files.write_bytes(path, encode_json(pending | tracker.state()))
        try:
            tracker.log_final_results(metrics, model)
        except IncompleteError as e:
            files.write_bytes(path, encode_json(pending | tracker.state()))  # a search has got its run only now
            raise IncompleteError(f"{e} It is saved in {folder}. Repeat the command to log it.", model) from e
        files.delete(path)


def has_unlogged_model(config: Config) -> bool:
    """Return whether the output folder holds a model that is not yet logged to MLflow, and will not be overwritten."""
    folder = config.output.model
    if folder is None or config.output.overwrite:
        return False
    return resolve_filesystem(folder).exists(posixpath.join(folder, PENDING))


def finish_logging(config: Config) -> bool:
    """Log the model that an earlier job with the same settings has saved but not logged. Return whether it did."""
    if config.tracking.mlflow is None or not has_unlogged_model(config):
        return False
    folder = str(config.output.model)
    pending = json.loads(resolve_filesystem(folder).read_bytes(posixpath.join(folder, PENDING)))
    if pending["job"] != _hash_job(config, folder):
        return False
    tracker = create_trackers(config.tracking)[0]
    tracker.load(pending)
    log_results(config, [tracker], load(folder), pending["metrics"])
    inform(log, "Nothing was trained. The model that an earlier run has saved in %s is now logged to MLflow", folder)
    return True


def _hash_job(config: Config, folder: str) -> str:
    """Hash the settings and the saved model, whose model.json includes the weights' checksum."""
    settings = {name: section for name, section in redact(to_full_dict(config)).items() if name not in IGNORED_SECTIONS}
    model = resolve_filesystem(folder).read_bytes(posixpath.join(folder, "model.json"))
    return hashlib.sha256(json.dumps(settings, sort_keys=True, default=str).encode() + model).hexdigest()
