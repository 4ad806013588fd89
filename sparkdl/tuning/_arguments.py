"""What a search decides once for all its trials, before it reads the data."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, cast

from sparkdl._base.logs import question
from sparkdl._base.typing import Label
from sparkdl.api.filesystem import resolve_filesystem
from sparkdl.backends import LocalBackend
from sparkdl.config.choices import ModelConfig
from sparkdl.config.sections import TuneConfig
from sparkdl.config.settings import get_run_options
from sparkdl.errors import ConfigError
from sparkdl.fitting.arguments.request import FitRequest, resolve_arguments
from sparkdl.fitting.arguments.settings import resolve_loss
from sparkdl.fitting.shards.dataset import adapt_to_columns
from sparkdl.nn.losses.contrastive import shares_negatives
from sparkdl.samplers.evolution import Evolution
from sparkdl.strategies import Auto, Strategy
from sparkdl.strategies.traits import get_traits
from sparkdl.tasks.registry import choose_task
from sparkdl.tuning._modules import ModuleCache
from sparkdl.tuning.journal import read_search_settings
from sparkdl.tuning.settings import TrialSettings

log = logging.getLogger(__name__)


def resolve_search(
    settings: TrialSettings, tune: TuneConfig, data: Any, valid: Any, classes: Sequence[Label] | None
) -> tuple[TrialSettings, FitRequest]:
    """Validate a search. Return its settings, adapted to the columns, and the request of a fit with them.

    Raises:
        ConfigError: If the search space is invalid, or the model does not support the search.
    """
    keys = tune.space.distributions
    if not keys and not isinstance(tune.sampler, Evolution):
        raise ConfigError("The search space is empty. Add at least one key, such as optimizer.lr, with values to try.")
    if tune.workers == 1 and not any(key.partition(".")[0] == "strategy" for key in keys):
        settings = replace(settings, strategy=_adapt_to_one_worker(settings.strategy))
    network = choose_task(settings.data, None).network
    preset = settings.model_preset
    if network is not None and preset is not None and dict(preset.args) in ({}, {"bags": 1}):
        settings = replace(settings, model=ModelConfig(network))  # the searched keys are those of the task's network
    # A builder function may lack defaults for the searched arguments.
    first = settings.with_overrides({key: keys[key].get_grid_values(2)[0] for key in keys if key.startswith("model.")})
    saved = read_search_settings(resolve_filesystem(tune.folder), tune.folder) if tune.folder else {}
    options = get_run_options(saved)
    modules = ModuleCache(is_plain=not options.imports_training_step)
    request = resolve_arguments(
        data,
        settings.data,
        first._collect_fit_settings(),
        valid=valid,
        classes=classes,
        strategy=settings.strategy,
        importer=modules.import_first,
        rate_chooses_tuning=options.rate_chooses_tuning and "optimizer.lr" not in keys,
        journal=saved,
    )
    request = adapt_to_columns(request)
    resolved = request.settings
    if shares_negatives(resolved.loss):  # each trial decides that again
        resolved = replace(resolved, loss=resolve_loss(request.spec, settings.loss))
    settings = replace(
        settings,
        data=request.spec,
        loss=cast(Any, resolved.loss),
        training=replace(settings.training, metrics=cast(Any, resolved.metrics)),
        _modules=None if request.module is None else modules,
    )
    task = choose_task(request.spec, settings.loss)
    if tune.ensemble > 1:
        request.recipe.require("ensembles", task.name)
    if isinstance(tune.sampler, Evolution):
        request.recipe.require("architecture search", task.name)
        settings = _use_list_of_layers(settings, valid is not None)
    settings.validate_search_space(tune.space)
    return _add_ranking_metric(settings, request, tune), request


def _adapt_to_one_worker(strategy: Strategy) -> Strategy:
    """Return the strategy, unless it cannot run in the single task of a trial."""
    backend = LocalBackend()
    try:
        get_traits(strategy).check_backend(backend)
        strategy.placement(1)
    except (ConfigError, ValueError) as e:
        question(log, "each trial has one worker, so the trials train without %s: %s", type(strategy).__name__, e)
        return Auto()
    return strategy


def _use_list_of_layers(settings: TrialSettings, has_validation_set: bool) -> TrialSettings:
    """Replace the default network, whose layers cannot be mutated one by one, with an MLP on the same columns."""
    preset = settings.model_preset
    if preset is None:
        return settings
    if preset.args:
        raise ConfigError(
            f'Evolution starts from the network "mlp" instead of "tabular"; got {dict(preset.args)}. Remove them.'
        )
    data = preset.apply_preprocessing_defaults(settings.data, has_validation_set)
    return replace(settings, data=data, model=ModelConfig("mlp"))


def _add_ranking_metric(settings: TrialSettings, request: FitRequest, tune: TuneConfig) -> TrialSettings:
    """Make the trials compute the metric that ranks them by default."""
    if tune.monitor is not None:
        return settings
    _, metric = request.recipe.choose_search_metric(settings.data, settings.loss, tune.space.distributions)
    task = choose_task(settings.data, settings.loss)
    metrics = settings.training.metrics or task.choose_metrics(task.default_loss)
    if metric is None or metric in metrics:
        return settings
    return replace(settings, training=replace(settings.training, metrics=(*metrics, metric)))
