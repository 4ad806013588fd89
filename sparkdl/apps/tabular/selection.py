"""The default model's network and hyperparameters, for programs that choose them outside a fit."""

from __future__ import annotations

from typing import Any

from sparkdl.api.training.recipes.base import Origin
from sparkdl.apps.tabular.preset import TabularModelPreset
from sparkdl.apps.tabular.recipes import TabularRecipe
from sparkdl.config.settings import Settings
from sparkdl.data import DataInfo
from sparkdl.defaults.components import FitComponents


def choose_default_hyperparameters_and_network(
    preset: TabularModelPreset, info: DataInfo, components: FitComponents, saved_network_config: Settings | None
) -> tuple[FitComponents, Any]:
    """Return the hyperparameters and the network builder of the default model. The user's `components` are kept."""
    recipe = TabularRecipe(preset).specialize(info, components.loss)
    origin = Origin(saved_network_config)
    return recipe.fill_defaults(info, components, origin), recipe.build_network(info, origin)
