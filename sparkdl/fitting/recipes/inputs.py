"""The part of a recipe that the columns select, whichever network reads them."""

from __future__ import annotations

from typing import Any

from sparkdl._base.lazy import LazyRegistry
from sparkdl._base.sources import SettingSource
from sparkdl._base.typing import Array
from sparkdl.backends import Backend, Shards
from sparkdl.data import DataInfo
from sparkdl.data.spec import DataSpec
from sparkdl.fitting.defaults import components
from sparkdl.fitting.defaults.components import FitComponents
from sparkdl.fitting.defaults.large_batch import BatchRule
from sparkdl.fitting.recipes.base import Recipe
from sparkdl.nn import Layer
from sparkdl.optim.rule import Rule
from sparkdl.train import FitSpec, TrainState
from sparkdl.train.checkpoint.reader import Checkpoint


class InputRecipe:
    """Adapts each step of a fit to the kinds of the columns. The defaults suit numbers, categories and arrays."""

    def choose_valid_fraction(self, spec: DataSpec, has_monitored_metric: bool) -> float:
        """Return the share of rows to hold out in place of a default one."""
        return spec.resolved_valid_fraction

    def specialize(self, recipe: Recipe, info: DataInfo) -> Recipe:
        """Return the recipe that replaces the default model's. Raise ConfigError if an option does not apply."""
        return recipe

    def fill_defaults(self, net: Layer, info: DataInfo, given: FitComponents) -> FitComponents:
        """Add the hyperparameters that the input layers of `net` need, where the user set none."""
        return given

    def name_rule(self, spec: DataSpec) -> SettingSource:
        """Return the source that a model reports for the values that the columns select."""
        return components.SOURCE

    def adapt_optimizer(self, optimizer: Rule, info: DataInfo) -> Rule:
        """Add the input layers' learning rates to the default model's optimizer."""
        return optimizer

    def adapt_batch_rule(self, rule: BatchRule, info: DataInfo) -> BatchRule:
        """Return the large-batch rule that replaces the recipe's."""
        return rule

    def adapt_network(self, net: Layer, info: DataInfo) -> Layer:
        """Return the network with the input layers that the columns need."""
        return net

    def check_network(self, net: Layer, info: DataInfo) -> None:
        """Raise ConfigError if the network would misread a column."""

    def list_frozen_patterns(self, fit_spec: FitSpec) -> list[str]:
        """List glob patterns of the input layers' parameters that are not trained."""
        return []

    def starts_from_prior(self, fit_spec: FitSpec) -> bool:
        """Return whether the output bias starts at the labels' prior."""
        return False

    def initialize(
        self, fit_spec: FitSpec, has_weights: bool, checkpoint: Checkpoint | None
    ) -> tuple[FitSpec, dict[str, Array], dict[str, Any]]:
        """Return the `FitSpec`, the input layers' pretrained weights by name, and metadata for the checkpoints.

        `has_weights` is true if a stored model's weights will be copied in afterwards.
        """
        return fit_spec, {}, {}

    def prepare_training(self, fit_spec: FitSpec, run: TrainState, shards: Shards, backend: Backend) -> FitSpec:
        """Do any work on the rows that precedes the first step, and return the fit to send to the workers."""
        return fit_spec


INPUT_RECIPES = LazyRegistry[InputRecipe]({"table": InputRecipe(), "text": "sparkdl.apps.text.inputs:TEXT_INPUTS"})


def choose_input_recipe(data: DataSpec | DataInfo) -> InputRecipe:
    """Choose the recipe for the columns. Text, images and sparse vectors are the columns of varying length."""
    spec = data if isinstance(data, DataSpec) else data.spec
    is_sparse = isinstance(data, DataInfo) and any(part.sparse for part in getattr(data.shape, "parts", ()))
    varies = is_sparse or any(kind.is_variable_length for kind in spec.columns.values())
    return INPUT_RECIPES["text" if varies else "table"]
