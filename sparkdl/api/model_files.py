"""The folder of a saved model: what it stores, how a model is restored from it, and what may be replaced."""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import replace
from typing import Any

import numpy as np

from sparkdl.api.filesystem import identify, resolve_filesystem, resolve_read_path
from sparkdl.api.inference.runtime_graph import RuntimeGraph
from sparkdl.api.inspection.verdict import Verdict
from sparkdl.columns.encoder import TableEncoder
from sparkdl.columns.text.encoders import restore_encoders
from sparkdl.columns.value_types import build_record_dtype
from sparkdl.data import DataInfo
from sparkdl.data.preprocess import Preprocess
from sparkdl.defaults.resolved import settings_from_json
from sparkdl.errors import InvalidValueError, ModelFormatError, reraise_as
from sparkdl.storage.location import METRICS_FILE, REPORT_FILE
from sparkdl.storage.markers import INNER_STAGING, SYSTEM_FILE
from sparkdl.storage.records import is_metrics_file
from sparkdl.storage.staging import recover
from sparkdl.tasks.registry import attach_task, find_named_task, get_task
from sparkdl.train.checkpoint.model_io import FILES, ModelState, save_model
from sparkdl.train.checkpoint.warm_start import ENCODERS


def restore_fields(state: ModelState, path: str) -> dict[str, Any]:
    """Convert the contents of a folder to the arguments of `TrainedModel`. `path` names the folder in errors."""
    info = restore_encoders(parse_data_info(state.data, path), state.encoders)
    metrics = state.metrics
    if (task := find_named_task(info.spec)) is not None:
        info = replace(info, spec=attach_task(info.spec, task.with_arrays(state.encoders)))
        metrics = task.restore_metrics(metrics, state.model.loss)
    model = state.model
    if isinstance(model.net, RuntimeGraph):
        model.net.with_arrays(state.encoders)
    with reraise_as(ModelFormatError, f"The model in {path} does not match its stored data description", ValueError):
        get_task(info, model.loss).check_output_shape(model.loss, model.out_shape, info)
        if info.shape != model.in_shape:
            raise InvalidValueError(f"the network expects shape {model.in_shape}, but the features have {info.shape}")
    try:
        verdict = None if state.verdict is None else Verdict._from_json(state.verdict)
        settings = None if state.settings is None else settings_from_json(state.settings)
    except (AttributeError, KeyError, OverflowError, TypeError, ValueError) as e:
        raise ModelFormatError(
            f"The settings or the verdict stored in {path} cannot be read: {type(e).__name__}: {e}"
        ) from e
    trained = {"model": model, "params": state.params, "data": info, "metrics": metrics, "history": state.history}
    return trained | {"saved_epoch": state.saved_epoch, "verdict": verdict, "settings": settings}


def is_onnx_file(path: str) -> bool:
    """Return whether a path has the extension of ONNX files, and is not a folder."""
    return path.lower().endswith(".onnx") and not identify(resolve_read_path(path)).entries


def parse_data_info(data: Any, path: str) -> DataInfo:
    """Parse the description of the training data (columns, classes, preprocessing) saved with a model or checkpoint.

    Raise ModelFormatError if the description is corrupt.
    """
    try:
        info = DataInfo.from_json(data)
        if (task := find_named_task(info.spec)) is not None:
            info = replace(info, spec=attach_task(info.spec, task.from_json(data.get("task"))))
        preprocess = info.preprocess
        mean = preprocess.mean if isinstance(preprocess, Preprocess) else None
        if mean is not None and np.broadcast_shapes(mean.shape, info.shape) != info.shape:
            raise InvalidValueError(
                f"the stored feature mean of shape {mean.shape} must broadcast to the sample shape {info.shape}"
            )
        with np.errstate(all="ignore"):  # a dummy row exposes stored values of the wrong type
            if isinstance(preprocess, TableEncoder):
                preprocess(np.zeros(1, build_record_dtype(preprocess.columns)))
            else:
                preprocess(np.zeros((1, *info.shape), np.float32))
    except Exception as e:  # corrupt JSON can cause any exception in the constructors
        raise ModelFormatError(f"The data description stored in {path} cannot be read: {type(e).__name__}: {e}") from e
    return info


def is_occupied_by_non_model(path: str, allowed_names: Collection[str] = ()) -> bool:
    """Return whether `path` is a file, or a folder with no model but with entries other than `allowed_names`."""
    recover(resolve_filesystem(path), path)
    location = identify(path)
    if location.entries is None:
        return location.files.exists(path)
    if location.is_model:
        return False
    names = {name for name in location.entries if not re.fullmatch(f"{SYSTEM_FILE}|{INNER_STAGING}", name)}
    known = {*FILES, ENCODERS, *allowed_names, ".gitkeep", "lost+found"}
    hidden_prefixes = tuple(f".{name}." for name in known)  # checksums and temporary files
    return any(not name.startswith(hidden_prefixes) for name in names - known)


def write_model_folder(state: ModelState, path: str, overwrite: bool) -> None:
    """Save a model. `overwrite` replaces the earlier model, and deletes the report and the metrics that describe it."""
    files = resolve_filesystem(path)

    def describes_model(name: str) -> bool:
        from sparkdl.api.inspection.report import is_report

        is_own = {REPORT_FILE: is_report, METRICS_FILE: is_metrics_file}.get(name)
        return is_own is not None and is_own(files.read_bytes(f"{path.rstrip('/')}/{name}"))

    save_model(files, path, state, overwrite, is_extra=describes_model)
