"""Build the model and training settings from a configuration, so that the planner can benchmark them."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any

from sparkdl.api.sources import materialize_shards
from sparkdl.api.training.settings import FitSettings
from sparkdl.api.training.targets import resolve_multilabel_target
from sparkdl.api.training.text import adapt_spec_to_text_columns
from sparkdl.config import Config
from sparkdl.data import DataInfo, DataSpec, LabelMap, Preprocess
from sparkdl.data.synthetic import SYNTHETIC_CLASSES, SYNTHETIC_SHAPE
from sparkdl.errors import ConfigError, DataError
from sparkdl.train import FitSpec

__all__ = ["build_benchmark_fit_spec"]


def build_benchmark_fit_spec(config: Config, data: Any = None) -> FitSpec:
    """Build the model, optimizer and training settings that the planner benchmarks on one worker.

    The training data is read only if the settings `data.shape` and `data.classes` do not determine the model. If it is
    not read, the row counts in the result are placeholders. The `data` argument overrides `data.train`.

    Raises:
        ConfigError: If the network does not fit the data.
        DataError: If the data cannot be read.
    """
    settings = config.training
    loss, optimizer, schedule = map(config.get_user_specified_section, ("loss", "optimizer", "schedule"))
    spec, rows = config.data.spec, config.data.train if data is None else data
    if rows is not None and config.data.classes is None and config.data.synthetic is None:
        with suppress(DataError):  # unreadable data is reported below, with advice for planning
            spec, loss = resolve_multilabel_target(rows, spec, loss)
    fit_settings = FitSettings(config.model, loss, optimizer, schedule, settings.settings, settings.metrics)
    spec = fit_settings.adapt_data_spec(spec, config.data.valid is not None)
    info = None if fit_settings.hyperparameter_preset else _describe_dataset_from_config(config, spec)
    return fit_settings.build_fit_spec(
        info or _describe_dataset_from_rows(config, spec, data, fit_settings.should_detect_text_columns), 1
    )[0]


def _describe_dataset_from_config(config: Config, spec: DataSpec) -> DataInfo | None:
    """Derive the dataset's input shape and classes from the configuration, or return None if data must be read."""
    data, training = config.data, config.training.settings
    shape, classes = spec.shape, data.classes
    if data.synthetic is not None:
        shape, classes = shape or SYNTHETIC_SHAPE, classes or tuple(range(SYNTHETIC_CLASSES))
    if shape is None or classes is None or (spec.target == "values" and data.synthetic is None):
        return None
    rows = max(data.synthetic or 0, training.batch_size * training.accumulate * (training.steps_per_epoch or 1))
    target_fields: dict[str, Any] = {"target_shape": (len(classes),)}
    if spec.target == "classes":
        target_fields = {"target_shape": (), "labels": LabelMap(tuple(classes)), "class_counts": (rows,) * len(classes)}
    return DataInfo(
        spec, shape, train_counts=(rows,), valid_counts=(0,), preprocess=Preprocess(spec.dtype), **target_fields
    )


def _describe_dataset_from_rows(config: Config, spec: DataSpec, rows: Any, detect_text: bool) -> DataInfo:
    """Read the training data to determine its input shape, classes and row counts."""
    rows = config.data.train if rows is None else rows
    if rows is None:
        raise ConfigError(
            "Planning needs the model's input shape and classes. Set data.train, or set data.shape and data.classes. "
            "Tabular models always need data.train."
        )
    labels = None if config.data.classes is None else LabelMap(config.data.classes)
    try:
        with materialize_shards(
            rows, spec, labels=labels, workers=1, refine=partial(adapt_spec_to_text_columns, should_detect=detect_text)
        ) as (
            _,
            shards,
        ):
            return shards.info
    except DataError as e:
        raise DataError(
            f"Cannot infer the model's shape from data.train: {e} Set data.shape and data.classes to skip reading it."
        ) from e
