"""What a configuration would train: the planner and the simulator ask before anybody prepares the data."""

from __future__ import annotations

from typing import Any

from sparkdl.api.sources import spooled
from sparkdl.api.training.settings import FitSettings
from sparkdl.config import Config
from sparkdl.data import DataInfo, DataSpec, LabelMap, Preprocess
from sparkdl.data.synthetic import SYNTHETIC_CLASSES, SYNTHETIC_SHAPE
from sparkdl.errors import ConfigError, DataError
from sparkdl.train import Task

__all__ = ["planned_task"]


def planned_task(config: Config, data: Any = None) -> Task:
    """The task of a fit with this configuration, on one worker.

    data: the training rows, a DataFrame or Arrow data; by default those of `data.train`, on this machine. They are read
    where `data.shape` and `data.classes` do not say what the network must be. Else the task's numbers of rows are made
    up. Errors: DataError, ConfigError where the data cannot be read, or network and data do not go together.
    """
    settings = config.training
    loss, optimizer, schedule = map(config.chosen, ("loss", "optimizer", "schedule"))
    wanted = FitSettings(config.model, loss, optimizer, schedule, settings.settings, settings.metrics)
    spec = wanted.spec(config.data.spec, config.data.valid is not None)
    info = None if wanted.recipe else _given(config, spec)
    return wanted.task(info or _read(config, spec, data), 1)[0]


def _given(config: Config, spec: DataSpec) -> DataInfo | None:
    """What the configuration says of the data; None where that is not enough."""
    data, training = config.data, config.training.settings
    shape, classes = spec.shape, data.classes
    if data.synthetic is not None:
        shape, classes = shape or SYNTHETIC_SHAPE, classes or tuple(range(SYNTHETIC_CLASSES))
    if shape is None or classes is None or (spec.target == "values" and data.synthetic is None):
        return None
    rows = max(data.synthetic or 0, training.batch_size * training.accumulate * (training.steps_per_epoch or 1))
    known: dict[str, Any] = {"target_shape": (len(classes),)}
    if spec.target == "classes":
        known = {"target_shape": (), "labels": LabelMap(tuple(classes)), "class_counts": (rows,) * len(classes)}
    return DataInfo(spec, shape, train_counts=(rows,), valid_counts=(0,), preprocess=Preprocess(spec.dtype), **known)


def _read(config: Config, spec: DataSpec, rows: Any) -> DataInfo:
    """What the training rows say of themselves."""
    rows = config.data.train if rows is None else rows
    if rows is None:
        raise ConfigError(
            "the data must say what the network is built for. Name them in data.train, or give data.shape and "
            "data.classes; a table's columns are always read."
        )
    labels = None if config.data.classes is None else LabelMap(config.data.classes)
    try:
        with spooled(rows, spec, labels=labels, workers=1) as (_, shards):
            return shards.info
    except DataError as e:
        raise DataError(
            f"data.train says what the network must be, but {e} With data.shape and data.classes it is not read."
        ) from e
