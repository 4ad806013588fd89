"""What all trials of a search have in common, and each trial's settings from it and the values that it tries."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from sparkdl.api.training.presets import TabularRecipe, recipe_for
from sparkdl.api.training.settings import UNNAMED, Build, FitSettings, loss_for, named
from sparkdl.codec import Where
from sparkdl.config import Config, ModelConfig, TrainingConfig, changed
from sparkdl.config.changes import SECTIONS
from sparkdl.config.choices import defaults, find_forms
from sparkdl.config.settings import Settings, settings_of
from sparkdl.data import DataInfo, DataSpec
from sparkdl.errors import ConfigError
from sparkdl.nn import Layer, Loss, Sequential, SoftmaxCrossEntropy
from sparkdl.optim import Adam, ConstantRate, Optimizer, Schedule
from sparkdl.samplers import Space, Values
from sparkdl.strategies import Auto, Strategy
from sparkdl.train import Callback, Metric, Training

__all__ = ["TrialSettings"]

PLACE = "tune.space"  # named in errors


@dataclass(frozen=True)
class TrialSettings:
    """Settings of a trial by the sections of a configuration, as objects; None where nothing has been said.

    model: also a layer, or a function (sample shape, outputs) -> layer. callbacks: beside those that `training` names.
    optimizer, schedule: also a table of keys that change what comes with the network.
    """

    data: DataSpec
    model: ModelConfig | Layer | Build
    loss: Loss | None = None
    optimizer: Optimizer | Mapping[str, Any] | None = None
    schedule: Schedule | Mapping[str, Any] | None = None
    training: TrainingConfig = field(default_factory=TrainingConfig)
    strategy: Strategy = field(default_factory=Auto)
    callbacks: tuple[Callback, ...] = ()

    @classmethod
    def of(
        cls,
        spec: DataSpec,
        net: Layer | list[Layer] | Build | str | ModelConfig | TabularRecipe,
        *,
        loss: Any = None,
        training: Training | None = None,
        strategy: Any = None,
        metrics: Sequence[Metric] = (),
        callbacks: Sequence[Callback] = (),
        scale_lr: bool = False,
        **rules: Any,
    ) -> TrialSettings:
        """From arguments as `fit` takes them; rules: optimizer and schedule. Errors: ConfigError."""
        model: Any = Sequential(net) if isinstance(net, list) else net
        if isinstance(net, str | TabularRecipe):
            model = ModelConfig(net) if isinstance(net, str) else ModelConfig("tabular", args=net.args)
        return cls(
            spec,
            model,
            loss_for(spec, loss),
            training=TrainingConfig(training or Training(), tuple(metrics), scale_lr=scale_lr),
            strategy=named("strategy", strategy) or Auto(),
            callbacks=tuple(callbacks),
            **{section: named(section, rule) for section, rule in rules.items()},
        )

    @classmethod
    def of_config(cls, config: Config) -> TrialSettings:
        """From a configuration."""
        chosen = {name: config.chosen(name) for name in ("loss", "optimizer", "schedule")}
        model = replace(config.model, weights=None, freeze=())
        return cls(config.data.spec, model, **chosen, training=config.training, strategy=config.strategy)

    def varied(self, values: Values) -> TrialSettings:
        """With other values for some keys. Errors: ConfigError for unknown keys and wrong values."""
        sections: dict[str, dict[str, Any]] = {}
        for key, value in values.items():
            section, _, rest = key.partition(".")
            if section not in SECTIONS:
                raise Where(PLACE).unknown(key, SECTIONS)
            sections.setdefault(section, {})[rest] = value
        found = self
        for section, keys in sections.items():
            found = found._changed(section, keys)
        return found

    def check(self, space: Space) -> None:
        """Raise ConfigError for a key that does not exist, or may not have one of the values that it would get."""
        for key, distribution in space.distributions.items():
            for value in distribution.spread(2):
                self.varied({key: value})

    @property
    def recipe(self) -> TabularRecipe | None:
        """The settings that the network brings, if any."""
        return recipe_for(self.model) if isinstance(self.model, ModelConfig) else None

    def arguments(self, info: DataInfo) -> dict[str, Any]:
        """Those of the function that builds the network, also where they are its defaults; none of a built one."""
        if self.recipe is not None:
            return self.recipe.arguments(info)
        if isinstance(self.model, ModelConfig):
            return self.model.arguments
        return {} if isinstance(self.model, Layer) else defaults(self.model)

    def fit_settings(self) -> FitSettings:
        """As a fit takes them. Every epoch is validated, since a trial may end after any."""
        net = self.recipe or (self.model.net if isinstance(self.model, ModelConfig) else self.model)
        callbacks = (*self.training.callbacks, *self.callbacks)
        chosen = self.loss, self.optimizer, self.schedule, replace(self.training.settings, validate_every=1)
        return FitSettings(net, *chosen, self.training.metrics, callbacks, self.training.scale_lr)

    def to_json(self) -> Settings:
        """Flat keys and plain values, by which two searches can be told apart."""
        names = ("data", "model", "loss", "optimizer", "schedule", "strategy")
        found = settings_of(**{name: getattr(self, name) for name in names}, training=self.training.settings)
        return {**found, "training.epochs": self.training.settings.epochs}

    def _changed(self, section: str, keys: Mapping[str, Any]) -> TrialSettings:
        if section == "model":
            return replace(self, model=_changed_model(self.model, keys))
        value = getattr(self, section)
        if section in UNNAMED and (value is None or isinstance(value, Mapping)) and not {"", "name"} & keys.keys():
            changed(section, UNNAMED[section], keys, PLACE)  # for its errors
            new: Any = {**(value or {}), **keys}
            return replace(self, **{section: new})
        usual = {"loss": SoftmaxCrossEntropy, "optimizer": Adam, "schedule": ConstantRate}
        old = usual[section]() if value is None or isinstance(value, Mapping) else value
        return replace(self, **{section: changed(section, old, keys, PLACE)})


def _changed_model(model: Any, keys: Mapping[str, Any]) -> Any:
    """The network with other arguments, or another one."""
    if isinstance(model, ModelConfig):
        return changed("model", model, keys, PLACE)
    if "" in keys or {"name", "layers"} & {*find_forms(keys)}:
        return changed("model", ModelConfig("mlp"), keys, PLACE)
    if isinstance(model, Layer) or not callable(model):
        raise ConfigError(
            f"{PLACE}: model.{next(iter(keys))} is an argument of a function that builds the network, and this one is "
            "built. Give a function (sample shape, outputs, ...) -> layer, or the name of a network."
        )
    return _with_arguments(model, keys)


def _with_arguments(build: Callable[..., Any], keys: Mapping[str, Any]) -> Callable[..., Any]:
    parameters = inspect.signature(build).parameters
    if not any(p.kind is p.VAR_KEYWORD for p in parameters.values()):
        for key in keys:
            if key not in parameters:
                raise Where(PLACE, "model").unknown(key, list(parameters)[2:])
    return functools.partial(build, **keys)
