"""The base configuration of a search, and per-trial overrides of it."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, cast

from sparkdl._base.codec.location import ConfigLocation
from sparkdl._base.typing import Label
from sparkdl.config import Config, apply_overrides
from sparkdl.config.changes import SECTIONS
from sparkdl.config.choices import SCHEMA, ModelConfig, find_keys_defining_network, get_parameter_defaults
from sparkdl.config.sections import TrainingConfig
from sparkdl.config.settings import Settings, flatten_settings
from sparkdl.data import DataInfo
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError, InvalidTypeError
from sparkdl.fitting.arguments.base_models import use_stored_base
from sparkdl.fitting.arguments.function_losses import is_foreign_loss
from sparkdl.fitting.arguments.presets import Preset, find_hyperparameter_preset
from sparkdl.fitting.arguments.settings import (
    UNNAMED,
    Build,
    FitSettings,
    LossArgument,
    resolve_callbacks,
    resolve_component,
    resolve_loss,
    resolve_metrics,
    resolve_training_options,
)
from sparkdl.fitting.arguments.torch.modules import Adapted
from sparkdl.nn import Layer, Loss, Sequential, SoftmaxCrossEntropy
from sparkdl.nn.torch_types import is_torch_module
from sparkdl.optim import Adam, ConstantRate, Optimizer, Schedule
from sparkdl.samplers.base import Values
from sparkdl.samplers.space import Space
from sparkdl.strategies import Auto, Strategy
from sparkdl.tasks import Task
from sparkdl.tasks.history import HistoryTask
from sparkdl.tasks.registry import choose_task, describe_histories
from sparkdl.train import Metric
from sparkdl.train.callbacks.base import Callback
from sparkdl.train.config import Training
from sparkdl.tuning._modules import ModuleCache


@dataclass(frozen=True)
class TrialSettings:
    """The training configuration of one hyperparameter trial. Options left as None use the model's defaults.

    Args:
        data: The columns and their preprocessing.
        model: A ModelConfig, a layer, or a builder function `(in_shape, classes) -> Layer`.
        loss: Loss function to train with.
        optimizer: An optimizer, or a dict of overrides for the model's default optimizer.
        schedule: A learning rate schedule, or a dict of overrides for the model's default schedule.
        training: Epochs, batch size, metrics and the other options of the [training] configuration section.
        strategy: The distributed strategy for trials with several workers.
        callbacks: Callbacks in addition to those configured in `training`.
        python_errors: Whether error messages use Python's syntax and argument names instead of a TOML file's.
    """

    data: DataSpec
    model: ModelConfig | Layer | Build
    loss: Loss | None = None
    optimizer: Optimizer | Mapping[str, Any] | None = None
    schedule: Schedule | Mapping[str, Any] | None = None
    training: TrainingConfig = field(default_factory=TrainingConfig)
    strategy: Strategy = field(default_factory=Auto)
    callbacks: tuple[Callback, ...] = ()
    python_errors: bool = field(default=True, kw_only=True, compare=False, repr=False)
    _modules: ModuleCache | None = field(default=None, kw_only=True, compare=False, repr=False)

    @classmethod
    def from_fit_arguments(
        cls,
        spec: DataSpec,
        net: Layer | list[Layer] | Build | str | Mapping[str, Any] | ModelConfig | Preset,
        *,
        loss: LossArgument = None,
        training: Training | Mapping[str, Any] | None = None,
        strategy: Strategy | str | Mapping[str, Any] | None = None,
        metrics: Sequence[Metric | str | Mapping[str, Any] | Callable[..., Any]] = (),
        callbacks: Sequence[Callback] | Callback = (),
        scale_lr: bool = False,
        **rules: Any,
    ) -> TrialSettings:
        """Build a trial's training configuration from arguments in the forms that `fit` accepts.

        Args:
            spec: The feature and label columns and their preprocessing.
            net: A layer, a list of layers, a builder function or a model zoo entry.
            loss: Loss object, name or dict.
            training: Epochs, batch size and other hyperparameters.
            strategy: How training is distributed. Defaults to `Auto`.
            metrics: Metrics to report in addition to the loss.
            callbacks: Training callbacks to run in every trial.
            scale_lr: Whether to multiply the learning rate by the number of workers.
            **rules: `optimizer` and `schedule`, each as an object, name or dict, `effort` and `device`.
        """
        model: Any = Sequential(net) if isinstance(net, list) else net
        model = ModelConfig(net.name, args=net.args) if isinstance(net, Preset) else resolve_component("model", model)
        hyperparameters = resolve_training_options(training, rules.pop("effort", None), rules.pop("device", None))
        if unknown := rules.keys() - UNNAMED.keys():
            raise InvalidTypeError(f"A search takes no argument {min(unknown)!r}. Remove it, or check its spelling.")
        # A task with its own network stands for another task, with another loss, if the user brings a network.
        is_undecided = loss is None and choose_task(spec, None).network is not None
        return cls(
            spec,
            model,
            cast(Any, loss) if is_undecided or is_foreign_loss(loss) else resolve_loss(spec, loss),
            training=TrainingConfig(hyperparameters, resolve_metrics(metrics), scale_lr=scale_lr),
            strategy=resolve_component("strategy", strategy) or Auto(),
            callbacks=resolve_callbacks(callbacks),
            **{section: resolve_component(section, rule) for section, rule in rules.items()},
        )

    @classmethod
    def from_config(cls, config: Config) -> TrialSettings:
        """Build a trial's training configuration from a configuration file's contents.

        Args:
            config: The parsed file. Its `model.weights` and `model.freeze` are not copied.
        """
        config = use_stored_base(config)
        chosen = {name: config.get_user_specified_section(name) for name in ("loss", "optimizer", "schedule")}
        model = replace(config.model, weights=None, freeze=())
        spec = config.resolve_spec()
        return cls(spec, model, **chosen, training=config.training, strategy=config.strategy, python_errors=False)

    def with_overrides(self, values: Values) -> TrialSettings:
        """Return a copy with the dotted keys in `values` overridden.

        Args:
            values: Hyperparameter values by dotted key, such as "optimizer.lr".

        Raises:
            ConfigError: If a key or value is invalid.
        """
        sections: dict[str, dict[str, Any]] = {}
        for key, value in values.items():
            section, _, rest = key.partition(".")
            own_keys = self._task.searchable_keys
            if own_keys and key not in own_keys and (section == "data" or section not in SECTIONS):
                raise ConfigError(
                    f"{self.format_option_name('space')}: with the task {self._task.name!r}, only "
                    f"{', '.join(own_keys)} and the settings of training can be searched; got {key}. Remove it."
                )
            if section not in SECTIONS and not own_keys:
                raise self._config_location_for_errors.build_unknown_key_error(key, SECTIONS)
            sections.setdefault(section, {})[rest] = value
        updated = self
        for section, keys in sections.items():
            updated = updated._override_config_section(section, keys)
        return updated

    def validate_search_space(self, space: Space) -> None:
        """Validate a search space against these settings.

        Args:
            space: Candidate values or ranges by hyperparameter key.

        Raises:
            ConfigError: If a key is unknown, or any choice or range bound is invalid.
        """
        for key, distribution in space.distributions.items():
            for value in distribution.get_grid_values(2):
                self.with_overrides({key: value})

    @property
    def _task(self) -> Task:
        return choose_task(self.data, None)

    @property
    def model_preset(self) -> Preset | None:
        """The default architecture and training settings of the built-in "tabular" model, or None for other models."""
        return find_hyperparameter_preset(self.model) if isinstance(self.model, ModelConfig) else None

    def get_model_builder_arguments(self, info: DataInfo) -> dict[str, Any]:
        """Return the arguments, including defaults, of the function that builds the network.

        The dict is empty if the network was given as a layer instead of a function.

        Args:
            info: Description of the training data, on which the tabular model's defaults depend.
        """
        if self.model_preset is not None:
            return self.model_preset.choose_network_arguments(info)
        if isinstance(self.model, ModelConfig):
            return self.model.builder_arguments
        return {} if isinstance(self.model, Layer) else get_parameter_defaults(self.model)

    def _substitute_module(
        self, data: Any, spec: DataSpec, settings: FitSettings, classes: Sequence[Label] | None
    ) -> Adapted:
        """Stand in for `import_network_and_loss`. The search has adapted the other arguments already."""
        if self._modules is None:
            return Adapted(spec, settings, classes)
        imported = self._modules.get_or_import(settings)
        loss = settings.loss if imported.module.own_loss is None else imported.settings.loss
        return Adapted(spec, replace(settings, net=imported.settings.net, loss=loss), classes, imported.module)

    def _collect_fit_settings(self) -> FitSettings:
        net = self.model_preset or (self.model.build_network if isinstance(self.model, ModelConfig) else self.model)
        callbacks = (*self.training.callbacks, *self.callbacks)
        chosen = self.loss, self.optimizer, self.schedule, replace(self.training.settings, validate_every=1)
        return FitSettings(net, *chosen, self.training.metrics, callbacks, self.training.scale_lr)

    def to_json(self) -> Settings:
        """Flatten the settings to plain values by dotted key, for comparison when a search resumes."""
        names = ("data", "model", "loss", "optimizer", "schedule", "strategy")
        flat = flatten_settings(**{name: getattr(self, name) for name in names}, training=self.training.settings)
        own = flatten_settings(task=(self._task.to_json() or {}).get("source", {}))
        return {**flat, **own, "training.epochs": self.training.settings.resolved_epochs}

    def format_option_name(self, name: str) -> str:
        """Spell a search option for an error message, as the caller wrote it.

        Args:
            name: An argument of `search`, such as "monitor".

        Returns:
            The name itself for Python callers, or its key in a configuration file, such as "tune.monitor".
        """
        return name if self.python_errors else f"tune.{name}"

    @property
    def _config_location_for_errors(self) -> ConfigLocation:
        return ConfigLocation(self.format_option_name("space"), python=self.python_errors)

    def _override_config_section(self, section: str, keys: Mapping[str, Any]) -> TrialSettings:
        where = self._config_location_for_errors
        if section == "model":
            return replace(self, model=_apply_model_overrides(self.model, keys, where))
        if section not in SECTIONS:  # such as [timeseries]
            source = cast(HistoryTask[Any], self._task).source
            changed = SCHEMA.convert(type(source), SCHEMA.dump(source) | keys, where.locate_child(section))
            return replace(self, data=describe_histories(changed))
        value = getattr(self, section)
        if section in UNNAMED and (value is None or isinstance(value, Mapping)) and not {"", "name"} & keys.keys():
            # This call only validates the keys.
            apply_overrides(section, UNNAMED[section], keys, where.source, python=where.python)
            new: Any = {**(value or {}), **keys}
            return replace(self, **{section: new})
        default_classes = {"loss": SoftmaxCrossEntropy, "optimizer": Adam, "schedule": ConstantRate}
        old = default_classes[section]() if value is None or isinstance(value, Mapping) else value
        return replace(self, **{section: apply_overrides(section, old, keys, where.source, python=where.python)})


def _apply_model_overrides(model: Any, keys: Mapping[str, Any], where: ConfigLocation) -> Any:
    """Apply "model.*" overrides, which change the builder's arguments or select another network."""
    if isinstance(model, ModelConfig):
        return apply_overrides("model", model, keys, where.source, python=where.python)
    if "" in keys or {"name", "layers"} & {*find_keys_defining_network(keys)}:
        return apply_overrides("model", ModelConfig("mlp"), keys, where.source, python=where.python)
    if isinstance(model, Layer) or is_torch_module(model) or not callable(model):
        raise ConfigError(
            f"{where.source}: cannot search model.{next(iter(keys))}, because the network is already built. "
            "Pass a zoo name or a builder function (in_shape, classes, ...) -> Layer instead."
        )
    return _bind_model_builder_arguments(model, keys, where)


def _bind_model_builder_arguments(
    build: Callable[..., Any], keys: Mapping[str, Any], where: ConfigLocation
) -> Callable[..., Any]:
    parameters = inspect.signature(build).parameters
    if not any(p.kind is p.VAR_KEYWORD for p in parameters.values()):
        for key in keys:
            if key not in parameters:
                raise where.locate_child("model").build_unknown_key_error(key, list(parameters)[2:])
    return functools.partial(build, **keys)
