"""Turn a trial's hyperparameter values into jobs, models and configuration sections."""

from __future__ import annotations

import functools
import operator
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import MISSING, dataclass, field, fields, replace
from functools import cached_property
from typing import Any, cast

import numpy as np

from sparkdl._base.codec.schema import NotSerializableError
from sparkdl._base.inputs import Inputs
from sparkdl._base.sources import SettingSource
from sparkdl._base.stopping import get_stop_request
from sparkdl.api.model import TrainedModel
from sparkdl.backends import LocalBackend, TaskSlots
from sparkdl.columns.labels.selection import get_label_kind
from sparkdl.columns.text.encoders import drop_fine_tuned_encoder_weights
from sparkdl.compiled.dispatch import use_numpy_if
from sparkdl.config.changes import SECTIONS
from sparkdl.config.choices import FULL_SCHEMA, SCHEMA, ModelConfig
from sparkdl.config.sections import TuneConfig
from sparkdl.data import DataInfo
from sparkdl.data.info import get_statistics
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError
from sparkdl.fitting.arguments.request import FitRequest, resolve_arguments
from sparkdl.fitting.arguments.settings import UNNAMED
from sparkdl.fitting.arguments.torch.splitting import separate_rows
from sparkdl.fitting.plan.kernels import is_small_fit
from sparkdl.fitting.plan.networks import drop_input_layer
from sparkdl.fitting.plan.patterns import require_matching_patterns
from sparkdl.fitting.plan.resume import StartingPoint
from sparkdl.fitting.plan.training_plan import FitPlan, plan_training
from sparkdl.fitting.plan.workers import describe_cluster
from sparkdl.fitting.recipes.selection import choose_recipe
from sparkdl.fitting.run.devices import release_device
from sparkdl.fitting.run.execution import Outcome, finish
from sparkdl.fitting.run.finishing import awaits_refit
from sparkdl.fitting.run.refit import combine_stages, refit_on_all_rows
from sparkdl.fitting.shards.dataset import Dataset, explain_preparation, inherit_reading, prepare_spec
from sparkdl.nn import Loss, Sequential, SoftmaxCrossEntropy
from sparkdl.nn.codec import encode
from sparkdl.samplers import SearchProblem, Trial
from sparkdl.samplers.base import Values
from sparkdl.samplers.evolution import Evolution
from sparkdl.storage.tensors import from_safetensors
from sparkdl.strategies import Auto
from sparkdl.tasks.registry import find_named_task
from sparkdl.train import FitSpec, History, Metric
from sparkdl.train.callbacks.base import BestModel
from sparkdl.train.checkpoint.warm_start import WEIGHTS, copy_tensors_into
from sparkdl.train.interrupt import INTERRUPTED
from sparkdl.tuning._limits import OVER_LIMIT, UNITS, SizeLimits
from sparkdl.tuning.ensembles import ensemble, have_same_data_encoding
from sparkdl.tuning.settings import TrialSettings
from sparkdl.tuning.shard_cache import ShardCache
from sparkdl.tuning.trial_job import StateFiles, TrialJob, _find_best_epoch

SEARCH = SettingSource("the search and its settings")
HISTORY = "history.json"
# A fit with a list of layers would not choose these as the search did.
ENCODING_KEYS = (
    *("numbers", "columns", "ambiguous", "lenient", "min_category_count"),
    *("category_dropout", "target_statistics", "period_statistics", "statistics_budget_mb", "valid_fraction"),
)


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
        follows_fit: Whether a trial is planned like a fit. Otherwise it has one network, which a single worker
            trains by gradient descent, whatever the strategy.
    """

    settings: TrialSettings
    tune: TuneConfig
    shard_cache: ShardCache
    start: StartingPoint
    free: TaskSlots
    frozen: tuple[str, ...] = ()
    follows_fit: bool = field(default=True, kw_only=True)

    @cached_property
    def monitored_metric(self) -> str:
        """Name of the metric that ranks trials.

        Raises ConfigError if the trials use different loss functions and no common metric is available.
        """
        monitor = self.tune.monitor or self._choose_search_metric(self.tune.space.distributions)[0]
        if monitor is None:
            raise ConfigError(
                f"Different losses are not comparable: set {self.settings.format_option_name('monitor')} to a metric "
                "such as val_accuracy."
            )
        return monitor

    def _choose_search_metric(self, searched_keys: Collection[str]) -> tuple[str | None, Metric | None]:
        settings = self.settings
        recipe = choose_recipe(settings._collect_fit_settings().net, find_named_task(settings.data))
        return recipe.choose_search_metric(settings.data, settings.loss, searched_keys)

    @cached_property
    def baseline_fit_spec(self) -> FitSpec | None:
        """The model and training options of the base configuration, before any trial overrides them.

        None if the network needs an argument that only the search space supplies.
        """
        try:
            fit_spec = self.build_fit_spec({})
        except TypeError:
            return None
        if not any(key.startswith("model.") for key in self.tune.space.distributions):  # other trials may match
            require_matching_patterns(self.settings.optimizer, fit_spec.model.layout)
        return fit_spec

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
                    table = FULL_SCHEMA.dump(objects[section], SECTIONS[section])
                    baseline[key] = functools.reduce(operator.getitem, name.split("."), table)
        return baseline

    def build_training_job(self, trial: Trial, state: StateFiles | None) -> tuple[DataSpec, TrialJob]:
        """Return a trial's preprocessing settings and its training job, which resumes from the checkpoint `state`."""
        tune = self.tune
        request = self._resolve(self.settings.with_overrides(trial.values))
        plan = plan_training(request, self._read(request))
        if excess := self._describe_excess(plan):
            raise ConfigError(f"{OVER_LIMIT}{excess}")
        if plan.workers < tune.workers:
            raise ConfigError(
                f"A trial cannot use {tune.workers} workers: {plan.reason}. Set "
                f"{self.settings.format_option_name('workers')} to at most {plan.workers}, or raise the batch size."
            )
        fit = plan.fit_spec, plan.callbacks, plan.strategy
        common: dict[str, Any] = {"start": self.start, "frozen": self.frozen, "timeout_s": tune.timeout_s}
        job = TrialJob(*fit, self.monitored_metric, tune.mode, trial.share, state, trial.share < 1, **common)
        return self._prepare_spec(request), replace(job, is_small=is_small_fit(plan))

    @cached_property
    def _limits(self) -> SizeLimits:
        limits = {name: limit for name in UNITS if (limit := getattr(self.tune, name)) is not None}
        return SizeLimits(limits, self.settings.format_option_name)

    def _describe_excess(self, plan: FitPlan) -> str | None:
        """Describe the size limits that the final model would exceed if this trial won, or return None."""
        networks = plan.finisher.networks
        return self._limits.describe_excess(plan.fit_spec.model, plan.fit_spec.info, networks, self.tune.ensemble)

    def build_fit_spec(self, values: Values) -> FitSpec:
        """Build the training setup for a trial's hyperparameters. Raise TypeError if a model argument is missing."""
        return self._plan(values)[0].fit_spec

    def get_data_info(self, trial_settings: TrialSettings) -> DataInfo:
        """Return the dataset's metadata, such as shapes and classes, running the trial's preprocessing if needed."""
        return self._read(self._resolve(trial_settings)).shards.info

    def _resolve(self, settings: TrialSettings) -> FitRequest:
        """Resolve a trial's settings to a `FitRequest`, as `fit` does."""
        # A trial that sets the optimizer or the schedule keeps small batches. So must the others.
        searched = {key.partition(".")[0] for key in self.tune.space.distributions}
        unset: dict[str, Any] = {name: {} for name in searched & UNNAMED.keys() if getattr(settings, name) is None}
        fit_settings = replace(settings, **unset)._collect_fit_settings()
        training = fit_settings.training
        # A named network must train like its descendants, which are lists of layers.
        if isinstance(self.tune.sampler, Evolution):
            fit_settings = replace(fit_settings, training=replace(training, recipe=bool(training.recipe)))
        shared = self.shard_cache.request
        # Stored weights keep their way of tuning, and a language model may try any rate.
        is_free = self.start.weights is None and get_label_kind(settings.data).modality != "chat"
        request = resolve_arguments(
            shared.data,
            settings.data,
            fit_settings,
            valid=shared.valid,
            classes=shared.classes,
            strategy=settings.strategy if self.follows_fit or self.tune.workers > 1 else Auto(),
            freeze=self.frozen,
            workers=self.tune.workers,
            importer=settings._substitute_module,
            source=SEARCH,
            rate_chooses_tuning=is_free and self.start.options.rate_chooses_tuning,
        )
        separates_networks = self.follows_fit and self.tune.ensemble == 1
        has_size_limit = any(getattr(self.tune, name) is not None for name in UNITS)
        return replace(request, separates_networks=separates_networks, has_size_limit=has_size_limit)

    def _prepare_spec(self, request: FitRequest) -> DataSpec:
        return inherit_reading(prepare_spec(request), request, self.start)

    def _read(self, request: FitRequest) -> Dataset:
        """Return a trial's dataset from the shard cache. A trial with one worker is planned as a single thread."""
        workers = self.tune.workers
        slots = LocalBackend().slots() if workers == 1 else self.free
        strategy, _ = request.strategy.plan(workers, slots)
        # The other slots belong to other trials.
        cluster = describe_cluster(request, strategy, workers, slots._replace(tasks=workers, dynamic=False))
        backend, shards = self.shard_cache.get_or_materialize(self._prepare_spec(request), cluster.place)
        loss = cast("Loss | None", request.settings.loss)
        decisions = explain_preparation(request, prepare_spec(request))
        return Dataset(shards, cluster.place(workers), loss, self.start, cluster, backend, decisions=decisions)

    def _plan(self, values: Values) -> tuple[FitPlan, Dataset]:
        request = self._resolve(self.settings.with_overrides(values))
        dataset = self._read(request)
        return plan_training(request, dataset), dataset

    def _finish(self, model: TrainedModel, members: Sequence[tuple[Values, TrainedModel]]) -> TrainedModel:
        """Bag and calibrate the winning model or ensemble, compare it with the baseline, and refit it on all rows."""
        values = members[0][0]
        plan, dataset = self._plan(values)
        plan.log_departures()
        plan = replace(plan, callbacks=[*plan.callbacks, BestModel(self.monitored_metric, self.tune.mode)])
        with Outcome(get_stop_request()) as outcome, use_numpy_if(is_small_fit(plan)):
            finish(model, plan.fit_spec, plan, dataset, outcome)
            if self.tune.ensemble == 1:
                self._refit(values, plan, outcome)
            elif awaits_refit(model.data) and outcome.model.stop_reason != INTERRUPTED:
                self._refit_members(members, outcome)
        return outcome.model

    def _refit(self, values: Values, plan: FitPlan, outcome: Outcome) -> None:
        request = self._resolve(self.settings.with_overrides(values))
        # The columns are guessed again, and must get the kinds that the trials had.
        reading = request.spec.reading._replace(folds_units=self._prepare_spec(request).reading.folds_units)
        spec = request.spec.with_reading(reading)
        request = replace(request, spec=spec, skipped_guesses=self.shard_cache.request.skipped_guesses)
        refit_on_all_rows(replace(request, weights=self.start.weights and self.start.weights.path), plan, outcome)

    def _refit_members(self, members: Sequence[tuple[Values, TrainedModel]], outcome: Outcome) -> None:
        """Replace the ensemble in `outcome` by one whose members have trained on all rows."""
        first = outcome.model
        outcome.keep(replace(first, stop_reason=INTERRUPTED))
        models = []
        for values, member in members:
            stage = outcome.start_stage()
            stage.keep(member)
            self._refit(values, self._plan(values)[0], stage)
            if stage.model.stop_reason == INTERRUPTED:
                return
            models.append(stage.model)
        models = [model for model in models if have_same_data_encoding(model.data, models[0].data)]
        final = ensemble(models) if len(members) > 1 else models[0]
        outcome.keep(replace(combine_stages(first, final), updates=final.updates))

    def load_trained_model(self, values: Values, files: Mapping[str, bytes]) -> TrainedModel:
        """Rebuild a trial's trained model from its hyperparameters and saved files."""
        plan, _ = self._plan(values)
        spec = plan.fit_spec
        params = np.empty(spec.model.layout.size, spec.training.dtype)
        copy_tensors_into(params, WEIGHTS, from_safetensors(files[WEIGHTS]), spec.model.layout)
        history = History.from_json(files[HISTORY].decode())
        updates = int(history[-1]["step"])
        _, best = _find_best_epoch(history[self.monitored_metric], self.monitored_metric, self.tune.mode)
        model = separate_rows(spec.model.without_initial_values(), spec)
        info = drop_fine_tuned_encoder_weights(spec.info)
        trained = TrainedModel(model, params, info, spec.metrics.metrics, history, updates=updates, saved_epoch=best)
        return release_device(replace(trained, _module=plan.module).with_precision(plan.scoring_precision))

    def build_search_problem(self) -> SearchProblem:
        """Build the sampler's input: the search space, the seed and a description of the base network."""
        seed = self.settings.training.settings.seed
        layers = tuple[Mapping[str, Any], ...]()
        if self.baseline_fit_spec is None:
            return SearchProblem(self.tune.space, seed, as_given=False)
        net = self.baseline_fit_spec.model.net
        if isinstance(self.tune.sampler, Evolution) and isinstance(net, Sequential):
            layers = tuple(map(encode, drop_input_layer(net, self.baseline_fit_spec.info)))
        return SearchProblem(self.tune.space, seed, layers=layers, work=self._estimate_forward_pass_cost)

    def to_config_sections(self, values: Values) -> dict[str, Any]:
        """Return a trial's hyperparameters grouped by configuration section, such as {"optimizer": {"lr": 0.1}}."""
        trial_settings = self.settings.with_overrides(values)
        tables = dict[str, dict[str, Any]]()
        plan, _ = self._plan(values)
        # The epochs among the baseline's values would rule out further networks, and larger batches for local steps.
        baseline = self.baseline_hyperparameters if plan.finisher.networks == 1 and plan.synchronous is None else {}
        for key, value in {**baseline, **values}.items():
            section, _, name = key.partition(".")
            tables.setdefault(section, {})[name] = value
        objects = _collect_config_sections(trial_settings, plan.fit_spec)
        for section in tables.keys() & {"optimizer", "schedule", "loss", "strategy"}:
            with suppress(NotSerializableError):  # a class without a configuration name keeps only the searched keys
                tables[section] = _serialize_non_default_options(section, objects[section], tables[section])
        if isinstance(trial_settings.model, ModelConfig) and "model" in tables and not trial_settings.model.layers:
            dumped = SCHEMA.dump(trial_settings.model, ModelConfig)
            tables["model"] = dumped | {k: v for k, v in tables["model"].items() if k and k not in dumped}
        if isinstance(self.tune.sampler, Evolution) and isinstance(plan.fit_spec.info.shape, Inputs):
            encoding = _serialize_non_default_options("data", plan.fit_spec.info.spec)
            if get_statistics(plan.fit_spec.info) is not None:
                encoding["target_statistics"] = True
            tables["data"] = {key: encoding[key] for key in ENCODING_KEYS if key in encoding} | tables.get("data", {})
        if self.settings.model_preset is None or self._choose_search_metric(())[0] != self.monitored_metric:
            best = {"monitor": self.monitored_metric} | ({} if self.tune.mode == "auto" else {"mode": self.tune.mode})
            tables.setdefault("training", {})["best_model"] = best
        return {
            section: _expand_dotted_keys(tables[section]) for section in {**SECTIONS, **tables} if section in tables
        }

    def _estimate_forward_pass_cost(self, values: Values) -> float | None:
        try:
            plan, _ = self._plan(values)
        except ConfigError:
            return None
        model = plan.fit_spec.model
        return None if self._describe_excess(plan) else float(model.net.estimate_cost(model.in_shape).work)


def _collect_config_sections(settings: TrialSettings, fit_spec: FitSpec) -> dict[str, Any]:
    """Return a trial's data, loss, optimizer, schedule, training and strategy settings by section name."""
    return {
        "data": settings.data,
        "loss": settings.loss or SoftmaxCrossEntropy(),
        "optimizer": fit_spec.optimizer,
        "schedule": fit_spec.schedule,
        "training": replace(settings.training, settings=fit_spec.training),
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
