"""The first step of a fit: converting its arguments to objects.

The data is read only to detect the task and to import a PyTorch module.
"""

from __future__ import annotations

import copy
import os
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, cast

import numpy as np
import pyarrow as pa

from sparkdl._base.sources import USER, Decision, SettingSource
from sparkdl._base.typing import Label
from sparkdl.api.model import TrainedModel
from sparkdl.api.sources import Master
from sparkdl.api.specs import resolve_spec
from sparkdl.backends import Backend
from sparkdl.columns.kinds.pretrained import select_pretrained
from sparkdl.columns.target_statistics import TargetStatistics
from sparkdl.config.choices import DEFAULT
from sparkdl.config.load import convert_argument_to_config
from sparkdl.config.settings import flatten_settings, get_run_options
from sparkdl.data import DataInfo
from sparkdl.data.spec import DataSpec, decode_like_torchvision
from sparkdl.errors import ConfigError, InvalidTypeError
from sparkdl.fitting.arguments import full_tuning
from sparkdl.fitting.arguments.base_models import identify_base_model
from sparkdl.fitting.arguments.labels import add_detected_task, resolve_label
from sparkdl.fitting.arguments.loss_groups import GROUPS, fill_groups
from sparkdl.fitting.arguments.presets import RECIPES
from sparkdl.fitting.arguments.settings import FitSettings, resolve_component, resolve_loss
from sparkdl.fitting.arguments.stored import read_resumed_settings
from sparkdl.fitting.arguments.torch.lightning import CONFIGURED, follow_lightning
from sparkdl.fitting.arguments.torch.modules import import_network_and_loss
from sparkdl.fitting.defaults.negatives import can_share_negatives
from sparkdl.fitting.plan.resume import CheckpointPlan
from sparkdl.fitting.recipes.base import Recipe
from sparkdl.fitting.recipes.selection import choose_recipe, flatten_network, get_network_options, name_network
from sparkdl.guesses.allowed import NEED_DROPOUT, Guesses
from sparkdl.guesses.config import InferredConfig
from sparkdl.guesses.several_labels import resolve_several_labels
from sparkdl.nn import InBatchContrastive
from sparkdl.nn.torch_types import is_lightning_module
from sparkdl.read.source.base import Source
from sparkdl.read.source.opening import open_source
from sparkdl.strategies import Auto, Strategy
from sparkdl.strategies.compatibility import check_compatibility
from sparkdl.strategies.traits import get_traits, is_built_in
from sparkdl.tasks.history_spec import HistorySpec
from sparkdl.tasks.registry import choose_task, is_fallback_loss, lacks_label, match_task_and_network
from sparkdl.train import Metric
from sparkdl.train.step.distillation import Teacher


@dataclass(frozen=True)
class FitRequest:
    """What the user asked of a fit. Most attributes are the arguments of `fit`, and `workers=0` means not specified.

    Attributes:
        recipe: How the model is trained.
        module: A copy of the PyTorch module that the network was imported from.
        teacher: The model to imitate, in distillation.
        encoding: The teacher's classes and preprocessing, which the fit adopts. `spec` is then final.
        separates_networks: Whether a model of several networks may train them one by one.
        has_size_limit: Whether a search limits the size of the model, so that a setting must not multiply it.
        inferred: The features, the task and the network, if they were inferred. Checkpoints store them.
        value_counts: Tables of (value, count) by column. Vocabularies are built from these instead of from the rows.
        statistics: Target statistics whose column groups a new model reuses instead of choosing its own.
        skipped_guesses: The guesses that a search leaves out, because some of its trials cannot use them or were
            trained without them.
        is_ranked: Whether a search ranks the model by a metric, which needs validation rows.
        decisions: The settings so far, with their sources.
    """

    data: Source = field(repr=False)
    valid: Source | None = field(repr=False)
    spec: DataSpec
    settings: FitSettings
    strategy: Strategy
    classes: Sequence[Label] | None
    checkpoints: CheckpointPlan | None
    weights: TrainedModel | str | os.PathLike[str] | None
    freeze: Sequence[str]
    workers: int
    backend: Master | Backend
    recipe: Recipe
    module: Any = field(default=None, repr=False)
    teacher: Teacher | None = field(default=None, repr=False)
    encoding: DataInfo | None = field(default=None, repr=False)
    separates_networks: bool = True
    has_size_limit: bool = field(default=False, kw_only=True)
    inferred: InferredConfig | None = field(default=None, kw_only=True, repr=False)
    value_counts: Mapping[str, pa.Table] | None = field(default=None, kw_only=True, repr=False)
    statistics: TargetStatistics | None = field(default=None, kw_only=True, repr=False)
    skipped_guesses: Guesses = field(default=frozenset(), kw_only=True, repr=False)
    is_ranked: bool = field(default=False, kw_only=True)
    decisions: Sequence[Decision] = field(default=(), kw_only=True, repr=False)

    @property
    def guesses(self) -> Guesses:
        """The guesses that the recipe, the strategy and the user's settings allow."""
        if self.encoding is not None:
            return frozenset()
        allowed = self.recipe.guesses - self.skipped_guesses
        if self.spec.valid_fraction is not None or self.spec.valid_time is not None:
            allowed -= {"holdout"}
        return allowed - NEED_DROPOUT if get_traits(self.strategy).is_full_batch else allowed

    @property
    def monitors_metric(self) -> bool:
        """Whether anything watches a metric, as early stopping does."""
        monitors = [getattr(callback, "monitor", None) for callback in self.settings.callbacks]
        monitors.append(self.checkpoints and self.checkpoints.keep_best)
        monitors.append(getattr(self.settings.schedule, "monitored_metric", None))
        return self.is_ranked or any(monitors)

    @property
    def possible_codes(self) -> tuple[str, ...]:
        """The numeric columns that look like codes, if the features were inferred."""
        return self.inferred.ambiguous if self.inferred else ()

    @property
    def suits_large_batches(self) -> bool:
        """Whether the strategy allows large batches, Muon and bagging. Full-batch and custom strategies may not."""
        traits = get_traits(self.strategy)
        if traits.suits_large_batches or (is_built_in(self.strategy) and not traits.is_full_batch):
            return True
        training = self.settings.training
        # A custom strategy is tested against a built-in one, so a named network must train alike under both.
        is_followed = self.recipe.follows_network_rules(training, self.spec, self.weights is not None)
        return is_followed and (not traits.is_full_batch or bool(training.recipe))


def resolve_arguments(
    data: Any,
    spec: DataSpec | HistorySpec | Mapping[str, Any],
    settings: FitSettings,
    *,
    valid: Any = None,
    classes: Sequence[Label] | None = None,
    strategy: Strategy | str | Mapping[str, Any] | None = None,
    checkpoints: CheckpointPlan | Mapping[str, Any] | str | os.PathLike[str] | None = None,
    weights: TrainedModel | str | os.PathLike[str] | None = None,
    freeze: Sequence[str] = (),
    workers: int = 0,
    backend: Master | Backend = "threads",
    importer: Any = import_network_and_loss,
    source: SettingSource = USER,
    knows_task: bool = False,
    rate_chooses_tuning: bool = True,
    journal: Mapping[str, Any] | None = None,
) -> FitRequest:
    """Convert the arguments of `fit` to objects, and choose the recipe. Raise ConfigError if arguments conflict.

    `importer` may replace `import_network_and_loss` with a function that caches its results. `source` is recorded as
    the source of the arguments. `knows_task` is true if the caller has already run `detect_task`.
    A search sets `rate_chooses_tuning` to False to keep a low learning rate from selecting full fine-tuning, and
    passes the settings in the `journal` that it resumes.
    """
    chosen = resolve_component("strategy", strategy) or Auto()
    given = list_given_values(resolve_spec(spec), settings, chosen, workers)
    if not isinstance(freeze, Iterable):
        raise InvalidTypeError(
            f"freeze must be patterns of parameter names; got {freeze!r}. To train only the head of a pretrained "
            'encoder, pass freeze="*encoder*". To train everything, omit it.'
        )
    patterns = [freeze] if isinstance(freeze, str) else list(freeze)
    if classes is not None:
        classes = [label.item() if isinstance(label, np.generic) else label for label in classes]
    path = os.fspath(weights) if isinstance(weights, str | os.PathLike) else None
    given |= {"data.classes": classes, "model.weights": path, "model.freeze": [*patterns] or None}
    decisions = [Decision(source, given)]
    settings = _identify_network(settings, weights)
    preset = settings.hyperparameter_preset
    is_default = preset is not None and not preset.sizes_network
    data_spec = resolve_spec(spec).with_reading(None)  # the spec of a stored model has that model's options
    data = open_source(data, data_spec)
    valid = None if valid is None else open_source(valid, data_spec)
    if is_lightning_module(settings.net) and lacks_label(data_spec):  # its step needs none
        data_spec = replace(data_spec, task="autoencoder")
    data_spec, task = match_task_and_network(data_spec, name_network(settings.net), is_default)
    if preset is not None:
        data_spec = preset.choose_task(data_spec)
    if task is not None:
        metrics: Any = settings.metrics
        options = get_network_options(settings.net)
        checked: Sequence[Metric] = task.check_fit(options, settings.loss, metrics, valid is not None)
        settings = replace(settings, net=task.network if is_default else settings.net, metrics=checked)
    plan = to_checkpoint_plan(checkpoints)
    tuned = full_tuning.choose_tuning(settings, data_spec, weights, patterns, plan) if rate_chooses_tuning else settings
    if tuned is not settings:
        settings = tuned
        decisions.append(Decision(full_tuning.SOURCE, flatten_network(settings.net)))
    if not knows_task and weights is None:
        data_spec = add_detected_task(data, data_spec, settings.loss, name_network(settings.net), plan)
    read_resumed = partial(dict, journal) if journal else partial(read_resumed_settings, plan)
    data_spec, own_loss = resolve_several_labels(data, data_spec, settings.loss, settings.net, read_resumed, weights)
    settings = replace(settings, loss=own_loss)
    data_spec, position_loss, default_net = resolve_label(data, data_spec, settings.loss, settings.net)
    if default_net is not None:
        net = default_net if is_default else settings.net
        settings = _identify_network(replace(settings, loss=position_loss, net=net), weights)
    _check_effort(settings, chosen)
    if data_spec.valid_gap and valid is not None:
        raise ConfigError(
            f"data.valid_gap = {data_spec.valid_gap:g} applies to the rows that data.valid_time holds out, not to a "
            "validation set. Remove the validation set, or remove data.valid_gap and leave the gap out of the rows."
        )
    if data_spec.valid_time is not None:
        _check_refit(data_spec, settings)
    resumed = read_resumed_settings(plan) if name_network(settings.net) is None else {}
    if resumed.get("data.tags") and not data_spec.tags:  # in their order, whatever a module offers
        data_spec = replace(data_spec, tags=resumed["data.tags"])
    if is_fallback_loss(settings.loss) and flatten_settings(loss=settings.loss).items() <= resumed.items():
        settings = replace(settings, loss=copy.copy(settings.loss))  # which no longer yields to a module's own loss
    if not get_run_options(resumed).imports_training_step and importer is import_network_and_loss:
        importer = partial(importer, is_plain=True)
    rows = None if data.data is None else data  # the planner may have none
    data_spec, settings, classes, module = importer(rows, data_spec, settings, classes)
    if data_spec.image != "none" and (module is not None or getattr(settings.net, "is_imported", False)):
        data_spec = decode_like_torchvision(data_spec)
    settings, frozen = follow_lightning(module, settings, chosen)
    patterns += frozen
    if module is not None and module.unused is not None:
        decisions.append(Decision(CONFIGURED, {"optimizer": settings.optimizer, "schedule": settings.schedule}))
    converted = {"data": data_spec, "loss": settings.loss, "training": settings.training}
    decisions.append(Decision(source, converted | flatten_network(settings.net)))
    if (loss := resolve_loss(data_spec, settings.loss)) is not None:
        # A custom network may have batch statistics, and `scale_lr` would follow the workers instead of the groups.
        is_free = preset is not None and not settings.scale_lr and can_share_negatives(loss, settings.training, chosen)
        if is_free and _prefers_shared_negatives(data_spec, plan):
            loss = replace(cast(InBatchContrastive, loss), group_size=None)
            settings = replace(settings, loss=loss)
        settings = replace(settings, training=fill_groups(settings.training, loss, chosen))
        decisions.append(Decision(GROUPS, {"training": settings.training, "loss": settings.loss}))
    if settings.loss is not None and data_spec.shown_task is None:  # the loss says what the labels are
        data_spec = replace(data_spec, task="classification")
    check_compatibility(chosen, settings.training, optimizer=settings.resolved_components.optimizer, net=settings.net)
    return FitRequest(
        data=data,
        valid=valid,
        spec=data_spec,
        settings=settings,
        strategy=chosen,
        classes=classes,
        checkpoints=plan,
        weights=weights,
        freeze=patterns,
        workers=workers,
        backend=backend,
        recipe=choose_recipe(settings.net, task),
        module=module,
        decisions=decisions,
    )


def _prefers_shared_negatives(spec: DataSpec, plan: CheckpointPlan | None) -> bool:
    """Return whether a contrastive loss should take its in-batch negatives from the global batch of all workers.

    A resumed fit follows its checkpoint.
    """
    if not select_pretrained(spec.columns):  # a custom task has built the network
        return False
    return read_resumed_settings(plan).get("loss.group_size") is None


def _identify_network(settings: FitSettings, weights: Any) -> FitSettings:
    """Resolve the name of a pretrained network from the stored model in `weights`. See `identify_base_model`."""
    preset: Any = settings.hyperparameter_preset
    if preset is None or preset.name in RECIPES:
        return settings
    return replace(settings, net=replace(preset, name=identify_base_model(preset.name, weights)))


def list_given_values(spec: DataSpec, settings: FitSettings, strategy: Strategy, workers: int) -> dict[str, Any]:
    """Return the arguments of a fit by section or configuration key."""
    return {
        "data": spec,
        **flatten_network(settings.net),
        **{name: getattr(settings, name) for name in ("loss", "optimizer", "schedule", "training", "callbacks")},
        "training.metrics": [getattr(metric, "name", metric) for metric in settings.metrics] or None,
        "training.scale_lr": settings.scale_lr or None,
        "training.workers": workers or None,
        "strategy": None if strategy == Auto() else strategy,
    }


def _check_effort(settings: FitSettings, strategy: Strategy) -> None:
    """Raise ConfigError if the network or the strategy does not support `training.effort`."""
    effort = settings.training.effort
    preset = settings.hyperparameter_preset
    if effort == "best" and (preset is None or preset.name != DEFAULT):
        raise ConfigError(
            f'effort "best" needs the default model; got {name_network(settings.net) or "another network"}. '
            'Pass the string "tabular" as the network, or remove effort.'
        )
    if effort == "best" and get_traits(strategy).is_full_batch:
        raise ConfigError(
            f'effort "best" trains on minibatches; got the strategy {type(strategy).__name__}. Remove one of the two.'
        )
    bags = None if preset is None else preset.args.get("bags")
    if (effort == "fast" and bags not in (None, 1)) or (effort == "best" and bags == 1):
        networks = "one network" if effort == "fast" else "several networks"
        raise ConfigError(f'effort "{effort}" gives {networks}; got model.bags = {bags}. Remove one of the two.')


def _check_refit(spec: DataSpec, settings: FitSettings) -> None:
    """Raise ConfigError if the second model of `data.valid_time`, which has no validation rows, could not train."""
    monitored = getattr(settings.resolved_components.schedule, "monitored_metric", None) or ""
    conflicts = {
        'effort "best"': settings.training.effort == "best",
        f"a schedule that monitors {monitored!r}": monitored.startswith("val_"),
        f"the task {spec.task_name!r}": not choose_task(spec, None).needs_label,
    }
    for name, applies in conflicts.items():
        if applies:
            raise ConfigError(
                f"data.valid_time trains its final model without validation rows, so it excludes {name}. Mark the "
                "latest rows with data.valid_column instead."
            )


def to_checkpoint_plan(value: object) -> CheckpointPlan | None:
    """Convert the `checkpoints` argument of `fit`."""
    if isinstance(value, str | os.PathLike):
        return CheckpointPlan(os.fspath(value))
    return None if value is None else convert_argument_to_config(CheckpointPlan, value, "checkpoints")
