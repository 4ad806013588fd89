"""Describe the fit of a configuration with the steps of `fit`, so that the planner can benchmark its model."""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import Any, NamedTuple

from sparkdl._base.devices import uses_torch
from sparkdl._base.logs import inform
from sparkdl._base.sources import USER, Decision
from sparkdl.backends.base import TaskSlots
from sparkdl.config import Config
from sparkdl.data import DataInfo
from sparkdl.data.preprocess import Preprocess
from sparkdl.data.spec import DataSpec
from sparkdl.data.synthetic import SYNTHETIC_CLASSES, SYNTHETIC_SHAPE
from sparkdl.errors import ConfigError, DataError
from sparkdl.fitting.arguments.base_models import use_stored_base
from sparkdl.fitting.arguments.request import FitRequest, list_given_values, resolve_arguments
from sparkdl.fitting.from_config import build_fit_settings
from sparkdl.fitting.plan.resume import StartingPoint
from sparkdl.fitting.plan.training_plan import FitPlan, plan_for_data
from sparkdl.fitting.plan.workers import describe_cluster
from sparkdl.fitting.shards.dataset import explain_preparation, prepare_spec, read_data
from sparkdl.read.source.opening import open_source
from sparkdl.strategies import Auto
from sparkdl.tasks.registry import choose_task
from sparkdl.train import FitSpec

log = logging.getLogger(__name__)


def build_benchmark_fit_spec(config: Config, data: Any = None) -> FitSpec:
    """Build the model, optimizer and training settings that the planner benchmarks on one worker.

    The training data is read only if the settings `data.shape` and `data.classes` do not determine the model. If it is
    not read, the row counts in the result are placeholders. The `data` argument overrides `data.train`.

    Raises:
        ConfigError: If the network does not fit the data.
        DataError: If the data cannot be read.
    """
    return _describe_fit(config, data).build_task()


class _ConfiguredFit(NamedTuple):
    """The request of a configuration and a description of its data. `shard_bytes` is 0 if the data was not read."""

    request: FitRequest
    info: DataInfo
    shard_bytes: int = 0
    start: StartingPoint | None = None

    def build_task(self) -> FitSpec:
        start = self.start or StartingPoint({})
        settings = self.request.settings
        is_warm_start = start.weights is not None
        return settings.build_fit_spec(self.info, 1, start.saved_network_config, is_warm_start=is_warm_start)[0]

    def plan(self, slots: TaskSlots, default_workers: int, hosts: int = 0) -> FitPlan:
        """Return the plan of `fit` on these task slots. `default_workers` applies if the strategy names no count."""
        request = self.request
        strategy, workers = request.strategy.plan(request.workers, slots)
        cluster = describe_cluster(request, strategy, workers or default_workers, slots)
        return plan_for_data(request, self.info, replace(cluster, hosts=hosts), self.shard_bytes, self.start)


def _describe_fit(config: Config, data: Any = None, valid: Any = None) -> _ConfiguredFit:
    """Resolve a configuration's arguments, and read its data unless the settings determine the model."""
    config = use_stored_base(config)
    section = config.training
    spec = config.resolve_spec()
    source = open_source(config.data.train if data is None else data, spec)
    if valid is None and source.spark is None:
        valid = config.data.valid
    if config.data.valid is not None:
        spec = replace(spec, valid_fraction=0.0)
    settings = build_fit_settings(config)
    if uses_torch(settings.training.device):
        inform(log, 'the plan describes CPUs, although training.device is "%s"', settings.training.device)
        settings = replace(settings, training=replace(settings.training, device="cpu"))
    request = resolve_arguments(
        source,
        spec,
        settings,
        valid=valid,
        classes=config.data.classes,
        weights=config.model.weights,
        freeze=config.model.freeze,
        workers=section.workers,
    )
    # The planner advises on a strategy that `fit` would reject.
    given = Decision(USER, list_given_values(spec, settings, config.strategy, section.workers))
    request = replace(request, strategy=config.strategy, decisions=[given, *request.decisions])
    if not request.recipe.chooses_epochs and (request.weights is None or source.data is None):
        with_validation = replace(request, valid=None if config.data.valid is None else open_source(config.data.valid))
        declared = prepare_spec(with_validation)
        if (info := _describe_dataset_from_config(config, declared)) is not None:
            decisions = [*request.decisions, *explain_preparation(request, declared)]
            return _ConfiguredFit(replace(request, decisions=decisions), info)
    return _describe_dataset_from_rows(request)


def _describe_dataset_from_config(config: Config, spec: DataSpec) -> DataInfo | None:
    """Derive the dataset's input shape and classes from the configuration, or return None if data must be read."""
    data = config.data
    training = config.training.settings
    shape = spec.shape
    classes = data.classes
    if data.synthetic is not None:
        shape = shape or SYNTHETIC_SHAPE
        classes = classes or tuple(range(SYNTHETIC_CLASSES))
    if shape is None or classes is None:
        return None
    step_rows = training.resolved_batch_size * training.accumulate
    rows = max(data.synthetic or 0, step_rows * (training.steps_per_epoch or 1))
    target_fields = choose_task(spec, None).describe_declared_targets(classes, rows, data.synthetic is not None)
    if not target_fields:
        return None
    return DataInfo(
        spec, shape, train_counts=(rows,), valid_counts=(0,), preprocess=Preprocess(spec.dtype), **target_fields
    )


def _describe_dataset_from_rows(request: FitRequest) -> _ConfiguredFit:
    """Read the training data to determine its input shape, classes and row counts."""
    if request.data.data is None:
        raise ConfigError(
            "Planning needs the model's input shape and classes. Set data.train, or set data.shape and data.classes. "
            "Tabular models always need data.train."
        )
    try:
        with read_data(replace(request, strategy=Auto(), workers=0)) as dataset:
            request = dataset.complete_request(request)
            return _ConfiguredFit(request, dataset.shards.info, dataset.count_bytes(), dataset.start)
    except DataError as e:
        raise DataError(
            f"Cannot infer the model's shape from data.train: {e} Set data.shape and data.classes to skip reading it."
        ) from e
