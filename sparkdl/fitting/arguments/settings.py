"""Resolving the arguments of `fit` into objects, and building the model once the data is known."""

from __future__ import annotations

import inspect
import os
import uuid
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, cast

from sparkdl._base.codec.location import ConfigLocation
from sparkdl._base.devices import Device
from sparkdl._base.sources import Decision
from sparkdl._base.text import format_suggestion, match_name
from sparkdl._base.typing import Shape
from sparkdl.config import apply_overrides
from sparkdl.config.changes import SECTIONS
from sparkdl.config.choices import NETWORKS, SCHEMA, ModelConfig, names_pretrained_model
from sparkdl.config.load import convert_argument_to_config
from sparkdl.config.settings import Settings
from sparkdl.data import DataInfo
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError, InvalidTypeError
from sparkdl.fitting.arguments.loss_groups import check_groups
from sparkdl.fitting.arguments.presets import RECIPES, Preset, find_hyperparameter_preset
from sparkdl.fitting.arguments.torch.optimizers import is_torch_optimization
from sparkdl.fitting.arguments.torch.schedulers import record_schedule
from sparkdl.fitting.defaults import components as plain
from sparkdl.fitting.defaults import networks
from sparkdl.fitting.defaults.components import FitComponents
from sparkdl.fitting.defaults.constraints import fixes_batches
from sparkdl.fitting.defaults.large_batch import scale_to_large_batches
from sparkdl.fitting.plan.networks import build_model
from sparkdl.fitting.recipes.base import Choice, Origin, Recipe
from sparkdl.fitting.recipes.inputs import choose_input_recipe
from sparkdl.fitting.recipes.selection import choose_recipe
from sparkdl.nn import (
    Layer,
    Loss,
    Sequential,
)
from sparkdl.nn.keras_types import reject_keras_model
from sparkdl.optim import AdamW, Cosine, Optimizer, Schedule, WarmUp
from sparkdl.tasks.registry import (
    choose_loss,
    find_named_task,
    get_task,
)
from sparkdl.train import FitSpec, Metric
from sparkdl.train.callbacks.base import Callback
from sparkdl.train.config import Effort, Training
from sparkdl.train.local_steps import choose_policy
from sparkdl.train.metrics import F1, Precision, Recall
from sparkdl.train.metrics.function import bind_functions, list_metrics

if TYPE_CHECKING:
    from sparkdl.nn.onnx import ImportedNetwork

Table = Mapping[str, Any]
# Sections that accept a dict of overrides without a name, each with an object that has every allowed key.
UNNAMED = {"optimizer": AdamW(), "schedule": WarmUp(epochs=1.0, then=Cosine())}
Build = Callable[[Shape, int], Layer]  # (input shape, number of classes or targets) -> network
LossArgument = Loss | str | Table | Callable[..., Any] | Sequence[Any] | None


@dataclass(frozen=True)
class FitSettings:
    """The model and hyperparameter arguments of `fit`, independent of any data set.

    Names and dicts are converted to objects. None selects the preset's value, if the network has a preset, or else the
    default. An optimizer or schedule dict without a name, such as {"lr": 0.01}, overrides only those keys.

    Raises:
        ConfigError: If a name, key or value is invalid.
    """

    net: Layer | list[Layer] | Build | str | os.PathLike[str] | Table | ModelConfig | Preset | ImportedNetwork
    loss: LossArgument = None
    optimizer: Optimizer | str | Table | None = None
    schedule: Schedule | str | Table | None = None
    training: Training = field(default_factory=Training)
    metrics: Sequence[Metric | str | Table | Callable[..., Any]] = ()
    callbacks: Sequence[Callback] = ()
    scale_lr: bool = False

    def __post_init__(self) -> None:
        reject_keras_model(self.net)
        if isinstance(self.net, os.PathLike):
            object.__setattr__(self, "net", os.path.abspath(self.net))
        if isinstance(self.net, str) and names_pretrained_model(self.net):
            object.__setattr__(self, "net", ModelConfig(self.net))
        if isinstance(self.net, str):
            name = match_name(self.net, NETWORKS)
            if name not in NETWORKS:
                raise ConfigError(
                    f"There is no network {self.net!r} in the model zoo. "
                    f"{format_suggestion(self.net, NETWORKS, noun='networks')} For a pretrained model, pass its "
                    "folder, or its Hugging Face name as owner/model."
                )
            object.__setattr__(self, "net", RECIPES[name]() if name in RECIPES else NETWORKS[name])
        if isinstance(self.net, Mapping):
            object.__setattr__(self, "net", resolve_component("model", self.net))
        if isinstance(self.net, ModelConfig):
            object.__setattr__(self, "net", find_hyperparameter_preset(self.net) or self.net.build_network)
        if hasattr(self.net, "to_layer"):  # an `ImportedNetwork`, whose package a plain fit does not load
            object.__setattr__(self, "net", self.net.to_layer())
        elif isinstance(self.net, list | tuple):
            object.__setattr__(self, "net", Sequential(cast("list[Layer]", self.net)))
        if not (callable(self.net) or isinstance(self.net, Layer | Preset)):
            raise InvalidTypeError(f'net must be a layer, a function or a name such as "mlp"; got {self.net!r}.')
        object.__setattr__(self, "training", resolve_training_options(self.training))
        object.__setattr__(self, "callbacks", resolve_callbacks(self.callbacks))
        for section in ("loss", "optimizer", "schedule"):
            object.__setattr__(self, section, resolve_component(section, getattr(self, section)))
        object.__setattr__(self, "metrics", resolve_metrics(self.metrics))

    @property
    def hyperparameter_preset(self) -> Preset | None:
        """The object that chooses default hyperparameters from the data. None unless the network is "tabular"."""
        return self.net if isinstance(self.net, Preset) else None

    @property
    def resolved_components(self) -> FitComponents:
        """The loss, optimizer, schedule, training options and callbacks, as far as known before reading the data.

        A component is None if the network's hyperparameter preset will choose it from the data.
        """
        if self.hyperparameter_preset:
            return self._user_specified_components
        return self._apply_defaults(self._user_specified_components)

    @property
    def _user_specified_components(self) -> FitComponents:
        sections = self.loss, self.optimizer, self.schedule
        loss, optimizer, schedule = (cast(Any, None if isinstance(v, Mapping) else v) for v in sections)
        return FitComponents(loss, optimizer, schedule, self.training, self.callbacks)

    @property
    def components_by_config_section(self) -> dict[str, Any]:
        """The loss, optimizer, schedule and training options, as a dict keyed by configuration section name."""
        overrides = self._optimizer_and_schedule_overrides if self.hyperparameter_preset else {}
        sections = self.resolved_components._asdict() | overrides
        return {section: value for section, value in sections.items() if section != "callbacks"}

    def build_fit_spec(
        self, info: DataInfo, workers: int, saved_network_config: Settings | None = None, *, is_warm_start: bool = False
    ) -> tuple[FitSpec, Sequence[Callback]]:
        """Build the model for the data. Return a `FitSpec` (model, optimizer, schedule, metrics) and the callbacks.

        Args:
            info: Description of the prepared data.
            workers: Number of training workers, for `scale_lr`.
            saved_network_config: Flattened settings of the network being resumed or fine-tuned, if any.
            is_warm_start: Whether the fit fine-tunes stored weights.

        Raises:
            ConfigError: If the network, loss or metrics do not fit the data.
        """
        recipe = choose_recipe(self.net, find_named_task(info.spec)).specialize(info, self.resolved_components.loss)
        choice = self._follow_recipe(recipe, info, Origin(saved_network_config, is_warm_start))
        return self._scale_learning_rate(choice.fit_spec, workers), choice.callbacks

    def _follow_recipe(
        self, recipe: Recipe, info: DataInfo, origin: Origin, *, grows_batches: bool = True, few_updates: bool = True
    ) -> Choice:
        """Build the model, and fill in the hyperparameters for one worker."""
        given = self._user_specified_components
        filled = recipe.fill_defaults(info, given, origin)
        chosen = self._apply_defaults(plain.fill_plain_defaults(filled))
        # With the user's overrides applied, those keys keep the user as their source.
        by_recipe = {name: getattr(chosen, name) for name, value in filled._asdict().items() if value is not None}
        of_recipe = Decision(recipe.name_rule(info.spec), by_recipe | {"training": filled.training})
        decisions = [of_recipe, Decision(plain.SOURCE, chosen._asdict()), *recipe.explain_network(info, origin)]
        assert chosen.loss is not None
        requested = cast(Sequence[Metric], self.metrics) or get_task(info, given.loss).choose_metrics_for_data(info)
        if not origin.scores_positive_class:
            requested = [
                replace(m, average="all_classes") if m in (F1(), Precision(), Recall()) else m for m in requested
            ]
        metrics = bind_functions(recipe.choose_metrics(info, requested, chosen.loss), info.classes)
        model, metric_set, info = build_model(recipe.build_network(info, origin), chosen.loss, metrics, info)
        if grows_batches and self._takes_network_rules(recipe, info.spec, origin.is_warm_start):
            tuned = networks.fill_components(given._replace(loss=chosen.loss), info, model, origin.is_warm_start)
            chosen = self._apply_defaults(plain.fill_plain_defaults(tuned))
            decisions[1] = Decision(plain.SOURCE, {"loss": chosen.loss})
            decisions.append(Decision(networks.SOURCE, chosen._asdict()))
        elif grows_batches and recipe.supports("large batches") and self._small_batch_setting is None:
            rule = choose_input_recipe(info).adapt_batch_rule(recipe.choose_batch_rule(info), info)
            chosen = scale_to_large_batches(chosen, given, info, model, rule, origin.is_warm_start)
            decisions.append(Decision(rule.source, chosen._asdict()))
        _, optimizer, schedule, training, callbacks = chosen
        assert optimizer is not None
        assert schedule is not None
        check_groups(training, model.loss)
        is_default = isinstance(self.optimizer, Mapping | None) and not self.scale_lr
        is_fixed = fixes_batches(given) or self._small_batch_setting is not None
        fit_spec = FitSpec(
            uuid.uuid4().hex,
            model,
            optimizer,
            training.fill_omitted(),
            info,
            metric_set,
            schedule,
            has_default_optimizer=is_default,
            _local_steps=choose_policy(fixes_batches=is_fixed, is_warm_start=origin.is_warm_start),
        )
        choice = Choice(record_schedule(fit_spec), callbacks, decisions=decisions)
        if grows_batches and few_updates and self._small_batch_setting is None:
            return recipe.adapt_to_large_batches(choice, given.training, origin)
        return choice

    def _takes_network_rules(self, recipe: Recipe, spec: DataSpec, is_warm_start: bool) -> bool:
        """Return whether the recipe of deep networks chooses the optimizer, the length and the validation rows."""
        is_free = self.training.recipe or self._small_batch_setting is None
        return bool(is_free) and recipe.follows_network_rules(self.training, spec, is_warm_start)

    def _scale_learning_rate(self, fit_spec: FitSpec, workers: int) -> FitSpec:
        factor = fit_spec.training.virtual_workers or workers
        if not self.scale_lr or factor == 1:
            return fit_spec
        lr = fit_spec.optimizer.lr * factor
        return replace(fit_spec, optimizer=apply_overrides("optimizer", fit_spec.optimizer, {"lr": lr}))

    @property
    def _small_batch_setting(self) -> str | None:
        """The name of a setting that the user chose for the small default batch, or None if there is none."""
        is_set = {
            "the optimizer": self.optimizer is not None,
            "the schedule": self.schedule is not None,
            "training.accumulate": self.training.accumulate > 1,
            "training.steps_per_epoch": self.training.steps_per_epoch is not None,
            "training.scale_lr": self.scale_lr,
        }
        return next((name for name, value in is_set.items() if value), None)

    @property
    def _optimizer_and_schedule_overrides(self) -> dict[str, Table]:
        """The optimizer and schedule arguments given as partial dicts, such as {"lr": 0.01}."""
        sections = {"optimizer": self.optimizer, "schedule": self.schedule}
        return {section: value for section, value in sections.items() if isinstance(value, Mapping)}

    def _apply_defaults(self, components: FitComponents) -> FitComponents:
        """Fill in the default loss, optimizer and schedule where unset, then apply overrides such as {"lr": 0.01}."""
        filled = components.with_defaults()
        overrides = self._optimizer_and_schedule_overrides
        new = {section: apply_overrides(section, getattr(filled, section), keys) for section, keys in overrides.items()}
        return filled._replace(**new)


def resolve_component(section: str, value: Any, source: str = "fit") -> Any:
    """Convert a name or dict, such as "adam", to the optimizer, loss or other object that it describes.

    A value that is already such an object is returned unchanged.

    An optimizer or schedule dict without a name is validated and returned as is, to be applied to the default later.

    Args:
        section: Section name, such as "optimizer".
        value: The user's argument.
        source: Name of the caller, for error messages.

    Raises:
        ConfigError: If the value is invalid.
    """
    if isinstance(value, type) and (issubclass(value, SECTIONS[section]) or value.__module__.startswith("torch.optim")):
        raise InvalidTypeError(f"{section} must be an instance, not a class. Write {value.__name__}(...).")
    is_unknown = not (isinstance(value, str | Mapping | None) or hasattr(value, "init"))
    if section in UNNAMED and (is_unknown or is_torch_optimization(value)):
        raise InvalidTypeError(
            f"{section} must be an object from sparkdl.optim, a name or a dict; got a {type(value).__name__}. Only "
            "fit, search and the estimators also take a torch.optim optimizer as optimizer=, and its LRScheduler "
            "as schedule=."
        )
    if not isinstance(value, str | Mapping):
        return value
    if section in UNNAMED and isinstance(value, Mapping) and "name" not in value:
        apply_overrides(section, UNNAMED[section], value, source, python=True)  # validates before the data is read
        return value
    return SCHEMA.convert(SECTIONS[section], value, ConfigLocation(source, section, python=True))


def resolve_training_options(
    value: Training | Mapping[str, Any] | None, effort: Effort | None = None, device: Device | None = None
) -> Training:
    """Convert the arguments `training`, `effort` and `device` of `fit` to a `Training`. None gives the defaults."""
    training: Training = Training() if value is None else convert_argument_to_config(Training, value, "training")
    training = training if device is None else replace(training, device=device)
    return training if effort is None else replace(training, effort=effort)


def resolve_metrics(value: Any) -> tuple[Metric, ...]:
    """Convert one metric, several or None to objects. A metric is a name, a dict, a `Metric` or a function."""
    return tuple(resolve_component("metrics", metric) for metric in list_metrics(value))


def resolve_callbacks(value: object) -> tuple[Callback, ...]:
    """Convert one callback, several or None to a tuple, rejecting names, classes and plain functions."""
    if value is None:
        return ()
    callbacks = tuple(value) if isinstance(value, Iterable) and not isinstance(value, str) else (value,)
    for callback in callbacks:
        if inspect.isclass(callback) or not hasattr(callback, "epoch_end"):
            raise InvalidTypeError(
                f"callbacks must be Callback instances of sparkdl, such as sparkdl.EarlyStopping(); got {callback!r}."
            )
    return cast(tuple[Callback, ...], callbacks)


def resolve_loss(spec: DataSpec, loss: Any) -> Loss | None:
    """Resolve the loss argument. If it is None, return the task's default, or None for classification."""
    return choose_loss(spec, resolve_component("loss", loss))
