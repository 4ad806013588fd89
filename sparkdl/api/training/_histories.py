"""The steps of a fit that differ for a task over histories: its state, its examples and its defaults."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import fields, replace
from typing import Any

import numpy as np

from sparkdl.api._histories import open_histories
from sparkdl.api.model import parse_data_info
from sparkdl.api.training.defaults._components import FitComponents
from sparkdl.config import convert_argument_to_config
from sparkdl.data import DataSpec
from sparkdl.errors import ConfigError
from sparkdl.fields import OverridableDefaultInt
from sparkdl.limits import check_memory
from sparkdl.tasks._groups import Frame, is_spark
from sparkdl.tasks._history import Defaults, HistorySpec, HistoryTask
from sparkdl.tasks._registry import describe_histories, find_history_task
from sparkdl.train import Training
from sparkdl.train.checkpoint.warm_start import SavedWeights

# Of the parameters. The driver has two, and local workers add the optimizer's two moments.
DRIVER_COPIES = 2
LOCAL_COPIES = 4


def resolve_spec(spec: DataSpec | HistorySpec | Mapping[str, Any]) -> DataSpec:
    """Convert the `spec` argument of `fit`."""
    resolved: DataSpec = (
        describe_histories(spec)
        if isinstance(spec, HistorySpec)
        else convert_argument_to_config(DataSpec, spec, "spec")
    )
    return resolved


def read_previous_task(task: HistoryTask[Any], weights: SavedWeights | None) -> HistoryTask[Any] | None:
    """Return the task of the model to fine-tune, if there is one. Raise ConfigError if it is another task."""
    if weights is None or not weights.data:
        return None
    previous = find_history_task(parse_data_info(weights.data, weights.path).spec)
    if previous is None or previous.name != task.name:
        raise ConfigError(f"weights must be a saved {task.network}; {weights.path} is another kind of model.")
    return previous.with_arrays(weights.encoders or {})


def make_history_examples(
    task: HistoryTask[Any], data: Any, dtype: Any, weights: SavedWeights | None, resumed: DataSpec | None
) -> tuple[Frame, DataSpec]:
    """Fit the task's state. Return the examples, and their description with the fitted task.

    `resumed` describes the examples of the checkpoint that the fit resumes from.
    """
    rows = open_histories(task, data)
    task = task.fit_state(rows, read_previous_task(task, weights))
    if resumed is not None and (saved := find_history_task(resumed)) and saved.to_json() != task.to_json():
        raise ConfigError(
            f"The checkpoint belongs to another run: the data or {task.source} changed. Choose another checkpoint "
            'folder, or set the checkpoint option resume="never" to train from scratch.'
        )
    _check_sizes(task, rows, dtype)
    spec = replace(task.describe_examples(), task=task, target=task.default_loss.target, dtype=dtype)
    return task.make_training_examples(rows), spec


def _check_sizes(task: HistoryTask[Any], rows: Frame, dtype: Any) -> None:
    """Raise ConfigError if the network or a local table's examples, which do not exist yet, cannot fit in memory."""
    copies = DRIVER_COPIES if is_spark(rows) else LOCAL_COPIES
    needed = copies * np.dtype(dtype).itemsize * task.count_parameters()
    purpose = f"A {task.network} with {task.describe_sizes()}"
    remedy = "Lower the largest of these settings."
    check_memory(needed, purpose, remedy)
    if not is_spark(rows):
        remedy = f"{remedy} With a Spark DataFrame, the examples are not held in memory."
        check_memory(task.count_example_bytes(rows), purpose, remedy)


def fill_history_defaults(defaults: Defaults, given: FitComponents) -> FitComponents:
    """Add a task's hyperparameters where the user set none."""

    def is_unset(name: str) -> bool:
        value = getattr(given.training, name)
        default = getattr(Training(), name)
        return (
            isinstance(value, OverridableDefaultInt) if isinstance(default, OverridableDefaultInt) else value == default
        )

    unset = {field.name: getattr(defaults.training, field.name) for field in fields(Training) if is_unset(field.name)}
    own = {type(callback) for callback in given.callbacks}
    return FitComponents(
        given.loss,
        given.optimizer or defaults.optimizer,
        given.schedule or defaults.schedule,
        replace(given.training, **unset),
        (*(callback for callback in defaults.callbacks if type(callback) not in own), *given.callbacks),
    )
