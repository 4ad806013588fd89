"""The recipes whose network and hyperparameters come from the task."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from typing import Any

from sparkdl._base.sources import SettingSource
from sparkdl.data import DataInfo
from sparkdl.data.spec import DataSpec
from sparkdl.fitting.defaults.components import FitComponents, merge_training
from sparkdl.fitting.recipes.base import Origin, Recipe
from sparkdl.nn import Layer, Loss
from sparkdl.tasks.network_task import NetworkTask
from sparkdl.tasks.registry import get_task
from sparkdl.train import Metric


@dataclass(frozen=True)
class TaskRecipe(Recipe):
    """Base class of the recipes that ask `task` for the network, whose `options` are the keys of [model]."""

    task: NetworkTask
    options: Mapping[str, Any]

    operations = frozenset()

    def specialize(self, info: DataInfo, loss: Loss | None) -> Recipe:
        fitted: Any = get_task(info)  # with the state that it has learned from the rows
        return replace(self, task=fitted)

    def name_rule(self, spec: DataSpec) -> SettingSource:
        return self.task.name_rule()

    def fill_defaults(self, info: DataInfo, given: FitComponents, origin: Origin) -> FitComponents:
        defaults = self.task.choose_defaults(info, origin.is_warm_start, given=given.training)
        replaced = {type(callback) for callback in given.callbacks}
        loss = self._build_model(info, given.loss, origin)[1]
        callbacks = (*(callback for callback in defaults.callbacks if type(callback) not in replaced), *given.callbacks)
        optimizer = given.optimizer or defaults.optimizer
        schedule = given.schedule or defaults.schedule
        return FitComponents(loss, optimizer, schedule, merge_training(given.training, defaults.training), callbacks)

    def build_network(self, info: DataInfo, origin: Origin) -> Any:
        return self._build_model(info, None, origin)[0]

    def _build_model(self, info: DataInfo, loss: Loss | None, origin: Origin) -> tuple[Layer, Loss]:
        built = self.task.build_model(info, self.options, loss)
        return self.task.match_saved_model(*built, origin.network_config) if origin.network_config else built

    def choose_search_metric(
        self, spec: DataSpec, loss: Loss | None, searched_keys: Collection[str]
    ) -> tuple[str | None, Metric | None]:
        metric = self.task.choose_search_metric(spec, searched_keys)
        return "loss" if metric is None else f"val_{metric.name}", metric


class HistoryRecipe(TaskRecipe):
    """Trains on the examples that the task cuts from histories."""

    def prepare_spec(self, spec: DataSpec, given: FitComponents, has_validation_set: bool) -> DataSpec:
        return replace(spec, dtype=given.training.dtype)  # the task describes its examples once it has seen the table
