"""The recipes of the default model, "tabular": for tables, and for the network of a task."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from typing import Any

from sparkdl._base.sources import STORED_MODEL, Decision, SettingSource
from sparkdl.api.sources import expand_vector_features_in_spec
from sparkdl.apps.tabular import defaults
from sparkdl.apps.tabular.bagging import BaggingRules
from sparkdl.apps.tabular.preset import TabularModelPreset
from sparkdl.data import DataInfo
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError
from sparkdl.fitting.arguments.presets import SAVED_BAGS
from sparkdl.fitting.defaults.components import FitComponents
from sparkdl.fitting.defaults.constraints import Constraints
from sparkdl.fitting.defaults.large_batch import BatchRule
from sparkdl.fitting.recipes.base import Choice, Origin, Recipe, varies_loss
from sparkdl.fitting.recipes.inputs import INPUT_RECIPES, choose_input_recipe
from sparkdl.guesses.allowed import DEFAULT_NETWORK
from sparkdl.nn import Layer, Loss, SoftmaxCrossEntropy
from sparkdl.nn.layers.encoders import find_encoders
from sparkdl.optim.rule import Rule
from sparkdl.tasks.registry import choose_task, get_task
from sparkdl.train import Metric


@dataclass(frozen=True)
class DefaultRecipe(Recipe):
    """Base class of the default model's recipes, which prepare the `DataSpec` in the same way."""

    preset: TabularModelPreset

    operations = frozenset({"large batches", "ensembles", "distillation", "architecture search"})
    guesses = DEFAULT_NETWORK

    def expand_features(self, data: Any, spec: DataSpec) -> DataSpec:
        return expand_vector_features_in_spec(data, spec)

    def fill_preprocessing(self, spec: DataSpec, has_validation_set: bool) -> DataSpec:
        return self.preset.apply_preprocessing_defaults(spec, has_validation_set)

    def specialize(self, info: DataInfo, loss: Loss | None) -> Recipe:
        preset = self.preset
        task = get_task(info, loss)
        if (own := task.build_network(info)) is not None:
            if preset.sizes_network:
                raise ConfigError(
                    f"The task {task.name!r} builds its own network; got {dict(preset.args)}. Remove them."
                )
            return OwnNetworkRecipe(preset, own)
        return choose_input_recipe(info).specialize(TabularRecipe(preset), info)

    def name_rule(self, spec: DataSpec) -> SettingSource:
        return choose_input_recipe(spec).name_rule(spec)

    def choose_batch_rule(self, info: DataInfo) -> BatchRule:
        return defaults.choose_batch_rule(info)

    def choose_metrics(self, info: DataInfo, requested: Sequence[Metric], loss: Loss) -> Sequence[Metric]:
        return defaults.choose_metrics(info, requested, loss)

    def choose_search_metric(
        self, spec: DataSpec, loss: Loss | None, searched_keys: Collection[str]
    ) -> tuple[str | None, Metric | None]:
        task = choose_task(spec, loss)
        metric = defaults.choose_search_metric(task, loss or SoftmaxCrossEntropy(), varies_loss(searched_keys))
        return metric, None


class TabularRecipe(DefaultRecipe):
    """Trains the tabular network."""

    def fill_defaults(self, info: DataInfo, given: FitComponents, origin: Origin) -> FitComponents:
        filled = self.preset.fill_unset_components(info, given)
        optimizer = filled.optimizer
        if given.optimizer is not None or not isinstance(optimizer, Rule):
            return filled
        if self.build_network(info, origin).keywords["frequency_scale"]:
            optimizer = replace(optimizer, exclude=(*optimizer.exclude, *defaults.FREQUENCIES_AND_PHASES))
        optimizer = choose_input_recipe(info).adapt_optimizer(optimizer, info)
        if self.preset.args.get("bags", (origin.network_config or {}).get(SAVED_BAGS, 1)) != 1:
            optimizer = _match_nested_names(optimizer)
        return filled._replace(optimizer=optimizer)

    def name_rule(self, spec: DataSpec) -> SettingSource:
        return defaults.SOURCE

    def build_network(self, info: DataInfo, origin: Origin) -> Any:
        return self.preset.make_network_builder(info, origin.network_config)

    def explain_network(self, info: DataInfo, origin: Origin) -> list[Decision]:
        sizes = {f"model.{name}": value for name, value in self.build_network(info, origin).keywords.items()}
        if "bags" in self.preset.args:
            del sizes["model.bags"]  # which is 1 while the networks train separately
        return [Decision(STORED_MODEL if origin.network_config else defaults.SOURCE, sizes)]

    def choose(
        self, info: DataInfo, origin: Origin, constraints: Constraints, follow: Callable[[Recipe], Choice]
    ) -> Choice:
        rules = BaggingRules(self.preset.args, info, origin, constraints)
        if rules.count_bags() <= 1:
            return rules.apply(follow(self))
        return rules.apply(follow(TabularRecipe(TabularModelPreset({**self.preset.args, "bags": 1}))))


@dataclass(frozen=True)
class OwnNetworkRecipe(DefaultRecipe):
    """Trains the network of `Task.build_network`."""

    net: Layer

    chooses_network = False

    def fill_defaults(self, info: DataInfo, given: FitComponents, origin: Origin) -> FitComponents:
        if not find_encoders(self.net, info.shape):
            return given
        return INPUT_RECIPES["text"].fill_defaults(self.net, info, given)

    def build_network(self, info: DataInfo, origin: Origin) -> Any:
        return self.net


def _match_nested_names(optimizer: Rule) -> Rule:
    """Make the optimizer's name patterns apply to the layers of every bag."""
    rates = {f"*/{pattern}": rate for pattern, rate in optimizer.rates.items()}
    return replace(optimizer, rates=rates, exclude=tuple(f"*/{pattern}" for pattern in optimizer.exclude))
