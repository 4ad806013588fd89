"""Turn a trial's hyperparameter values into jobs, models and configuration sections."""

from __future__ import annotations

import functools
import operator
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import MISSING, dataclass, fields, replace
from functools import cached_property
from typing import Any

import numpy as np

from sparkdl.api.model import TrainedModel
from sparkdl.api.training._verdict import add_verdict
from sparkdl.api.training._workers import Cluster, choose_workers
from sparkdl.api.training._workload import measure_workload
from sparkdl.api.training.resume import StartingPoint
from sparkdl.backends import Backend, Shards, TaskSlots
from sparkdl.codec import NotSerializableError
from sparkdl.config import SCHEMA, ModelConfig, TuneConfig
from sparkdl.config.changes import SECTIONS
from sparkdl.data import DataInfo, DataSpec, Placement
from sparkdl.errors import ConfigError
from sparkdl.nn import Sequential, SoftmaxCrossEntropy
from sparkdl.nn.codec import encode
from sparkdl.samplers import Evolution, SearchProblem, Trial, Values
from sparkdl.storage.tensors import from_safetensors
from sparkdl.strategies import Strategy, TreeAggregate, build_shard_placement_function
from sparkdl.strategies._traits import get_traits
from sparkdl.tasks._registry import choose_task
from sparkdl.train import Callback, FitSpec, History
from sparkdl.train.checkpoint.warm_start import WEIGHTS, copy_tensors_into
from sparkdl.tuning.settings import TrialSettings
from sparkdl.tuning.shard_cache import ShardCache
from sparkdl.tuning.trial_job import StateFiles, TrialJob, _find_best_epoch

__all__ = ["HISTORY", "TrialFactory"]

HISTORY = "history.json"


@dataclass(frozen=True)
class TrialFactory:
    """Builds the training job and the resulting model for each trial of a hyperparameter search.

    Args:
        settings: The base configuration.
        tune: The search options.
        shard_cache: The cache of materialized data.
        start: The initial weights.
        free: The Spark task slots or local cores available to the search.
        frozen: Glob patterns of parameters that are not trained.
    """

    settings: TrialSettings
    tune: TuneConfig
    shard_cache: ShardCache
    start: StartingPoint
    free: TaskSlots
    frozen: tuple[str, ...] = ()

    @cached_property
    def monitored_metric(self) -> str:
        """Name of the metric that ranks trials.

        Raises ConfigError if the trials use different loss functions and no common metric is available.
        """
        recipe = self.settings.model_preset
        if self.tune.monitor is not None:
            return self.tune.monitor
        varies_loss = any(key.partition(".")[0] == "loss" for key in self.tune.space.distributions)
        if recipe is not None:  # the metrics of version 1 do not depend on the loss, so they compare different ones
            version = 1 if varies_loss else self.settings.data.defaults_version
            task = choose_task(self.settings.data, self.settings.loss)
            return recipe.choose_monitored_metric(self.settings.loss, version=version, task=task)
        if varies_loss:
            raise ConfigError(
                f"Different losses are not comparable: set {self.settings.format_option_name('monitor')} to a metric "
                "such as val_accuracy."
            )
        return "val_loss"

    @cached_property
    def baseline_fit_spec(self) -> FitSpec | None:
        """The model and training options of the base configuration, before any trial overrides them.

        None if the network needs an argument that only the search space supplies.
        """
        try:
            return self.build_fit_spec({})
        except TypeError:
            return None

    @cached_property
    def baseline_hyperparameters(self) -> dict[str, Any]:
        """The base configuration's value for each searched hyperparameter that it defines."""
        if self.baseline_fit_spec is None:
            return {}
        objects = _collect_config_sections(self.settings, self.baseline_fit_spec)
        baseline = dict[str, Any]()
        for key in self.tune.space.distributions:
            section, _, name = key.partition(".")
            with suppress(KeyError, NotSerializableError):  # the key is unset, or the class is custom
                if section == "model":
                    baseline[key] = self.settings.get_model_builder_arguments(self.baseline_fit_spec.info)[name]
                elif not name:
                    baseline[key] = _serialize_non_default_options(section, objects[section])
                else:
                    table = SCHEMA.dump(objects[section], SECTIONS[section])
                    baseline[key] = functools.reduce(operator.getitem, name.split("."), table)
        return baseline

    def build_training_job(self, trial: Trial, state: StateFiles | None) -> tuple[DataSpec, TrialJob]:
        """Return a trial's preprocessing settings and its training job, which resumes from the checkpoint `state`."""
        trial_settings = self.settings.with_overrides(trial.values)
        tune = self.tune
        strategy = self._choose_strategy(trial_settings)
        readers = len(self._choose_data_placement(trial_settings)(tune.workers).rank_by_partition)
        task, callbacks = self._build_for_workers(trial_settings, readers)
        fit = (task, callbacks, self._protect_batch_norm(trial_settings, task, strategy))
        common: dict[str, Any] = {"start": self.start, "frozen": self.frozen, "timeout_s": tune.timeout_s}
        job = TrialJob(*fit, self.monitored_metric, tune.mode, trial.share, state, trial.share < 1, **common)
        return self._build_data_spec(trial_settings), job

    def build_fit_spec(self, values: Values) -> FitSpec:
        """Build the training setup for a trial's hyperparameters. Raise TypeError if a model argument is missing."""
        return self._build_for_workers(self.settings.with_overrides(values), 1)[0]

    def _build_for_workers(self, trial_settings: TrialSettings, workers: int) -> tuple[FitSpec, Sequence[Callback]]:
        start = self.start
        return trial_settings.to_fit_settings().build_fit_spec(
            self.get_data_info(trial_settings),
            workers,
            start.saved_network_config,
            is_warm_start=start.weights is not None,
        )

    def get_data_info(self, trial_settings: TrialSettings) -> DataInfo:
        """Return the dataset's metadata, such as shapes and classes, running the trial's preprocessing if needed."""
        return self._get_shards(trial_settings)[1].info

    def _get_shards(self, trial_settings: TrialSettings) -> tuple[Backend, Shards]:
        spec = self._build_data_spec(trial_settings)
        return self.shard_cache.get_or_materialize(spec, self._choose_data_placement(trial_settings))

    def _add_verdict(self, model: TrainedModel, values: Values) -> TrainedModel:
        """Compare a trial's model, or an ensemble that starts with it, with the baseline."""
        backend, shards = self._get_shards(self.settings.with_overrides(values))
        return add_verdict(model, self.build_fit_spec(values), (), shards, backend)

    def load_trained_model(self, values: Values, files: Mapping[str, bytes]) -> TrainedModel:
        """Rebuild a trial's trained model from its hyperparameters and saved files."""
        task = self.build_fit_spec(values)
        params = np.empty(task.model.layout.size, task.training.dtype)
        copy_tensors_into(params, WEIGHTS, from_safetensors(files[WEIGHTS]), task.model.layout)
        history = History.from_json(files[HISTORY].decode())
        updates = int(history[-1]["step"])
        _, best = _find_best_epoch(history[self.monitored_metric], self.monitored_metric, self.tune.mode)
        metrics = task.metrics.metrics
        model = task.model._without_initial_values()
        trained = TrainedModel(model, params, task.info, metrics, history, updates=updates, saved_epoch=best)
        return replace(trained, _module=self.settings.with_overrides(values)._get_module())

    def build_search_problem(self) -> SearchProblem:
        """Build the sampler's input: the search space, the seed and a description of the base network."""
        seed = self.settings.training.settings.seed
        layers = tuple[Mapping[str, Any], ...]()
        if self.baseline_fit_spec is None:
            return SearchProblem(self.tune.space, seed, as_given=False)
        net = self.baseline_fit_spec.model.net
        if (
            isinstance(self.tune.sampler, Evolution)
            and isinstance(net, Sequential)
            and self.settings.model_preset is None
        ):
            layers = tuple(encode(layer) for layer in net.layers)
        return SearchProblem(self.tune.space, seed, layers=layers, work=self._estimate_forward_pass_cost)

    def to_config_sections(self, values: Values) -> dict[str, Any]:
        """Return a trial's hyperparameters grouped by configuration section, such as {"optimizer": {"lr": 0.1}}."""
        trial_settings = self.settings.with_overrides(values)
        tables = dict[str, dict[str, Any]]()
        for key, value in {**self.baseline_hyperparameters, **values}.items():
            section, _, name = key.partition(".")
            tables.setdefault(section, {})[name] = value
        objects = _collect_config_sections(trial_settings, self.build_fit_spec(values))
        for section in tables.keys() & {"optimizer", "schedule", "loss", "strategy"}:
            tables[section] = _serialize_non_default_options(section, objects[section], tables[section])
        if isinstance(trial_settings.model, ModelConfig) and "model" in tables and not trial_settings.model.layers:
            dumped = SCHEMA.dump(trial_settings.model, ModelConfig)
            tables["model"] = dumped | {k: v for k, v in tables["model"].items() if k and k not in dumped}
        recipe = self.settings.model_preset
        task = choose_task(self.settings.data, self.settings.loss)
        if recipe is None or recipe.choose_monitored_metric(self.settings.loss, task=task) != self.monitored_metric:
            best = {"monitor": self.monitored_metric} | ({} if self.tune.mode == "auto" else {"mode": self.tune.mode})
            tables.setdefault("training", {})["best_model"] = best
        return {section: _expand_dotted_keys(tables[section]) for section in SECTIONS if section in tables}

    def _build_data_spec(self, trial_settings: TrialSettings) -> DataSpec:
        """Return the feature columns, preprocessing and validation split that a trial uses."""
        return trial_settings.to_fit_settings().adapt_data_spec(trial_settings.data, self.shard_cache.held_out)

    def _choose_strategy(self, trial_settings: TrialSettings) -> Strategy:
        """Choose a trial's distributed training strategy. One worker uses TreeAggregate, which needs no peers."""
        workers = self.tune.workers
        return TreeAggregate() if workers == 1 else trial_settings.strategy.plan(workers, self.free)[0]

    def _protect_batch_norm(self, trial_settings: TrialSettings, task: FitSpec, strategy: Strategy) -> Strategy:
        """Synchronize batch normalization as `fit` does. Raise ConfigError where `fit` would use fewer workers."""
        workers = self.tune.workers
        is_automatic = get_traits(trial_settings.strategy).is_automatic
        cluster = Cluster(strategy, is_automatic, task.training, self.free, workers, is_explicit=True)
        choice = choose_workers(cluster, task, measure_workload(task, self.frozen, 0))
        if choice.workers < workers:
            raise ConfigError(
                f"With {workers} workers per trial, batch normalization would get too few rows. Set "
                f"{self.settings.format_option_name('workers')} to at most {choice.workers}, or raise the batch size."
            )
        return choice.strategy

    def _choose_data_placement(self, trial_settings: TrialSettings) -> Callable[[int], Placement]:
        return build_shard_placement_function(self._choose_strategy(trial_settings), trial_settings.training.settings)

    def _estimate_forward_pass_cost(self, values: Values) -> float | None:
        try:
            model = self.build_fit_spec(values).model
        except ConfigError:
            return None
        return float(model.net.estimate_cost(model.in_shape).work)


def _collect_config_sections(settings: TrialSettings, task: FitSpec) -> dict[str, Any]:
    """Return a trial's data, loss, optimizer, schedule, training and strategy settings by section name."""
    return {
        "data": settings.data,
        "loss": settings.loss or SoftmaxCrossEntropy(),
        "optimizer": task.optimizer,
        "schedule": task.schedule,
        "training": replace(settings.training, settings=task.training),
        "strategy": settings.strategy,
    }


def _serialize_non_default_options(section: str, value: Any, searched_keys: Collection[str] = ()) -> dict[str, Any]:
    """Convert a configuration section to plain data, keeping only non-default values and searched keys."""
    defaults = ((f, f.default if f.default_factory is MISSING else f.default_factory()) for f in fields(value))
    at_default = {f.name for f, default in defaults if getattr(value, f.name) == default}
    at_default -= {key.partition(".")[0] for key in searched_keys}
    return {key: item for key, item in SCHEMA.dump(value, SECTIONS[section]).items() if key not in at_default}


def _expand_dotted_keys(table: Mapping[str, Any]) -> dict[str, Any]:
    """Expand {"a.b": 1} to {"a": {"b": 1}}. A dict under the empty key supplies initial top-level entries."""
    nested: dict[str, Any] = dict(table.get("", {}))
    for key in (key for key in table if key):
        *outer, last = key.split(".")
        inner = nested
        for name in outer:
            inner = inner.setdefault(name, {})
        inner[last] = table[key]
    return nested
