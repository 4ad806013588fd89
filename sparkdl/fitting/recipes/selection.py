"""The choice of a recipe."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from numbers import Number
from typing import Any

from sparkdl._base.credentials import MASK, redact
from sparkdl._base.lazy import LazyRegistry
from sparkdl.config.choices import NETWORKS, ModelConfig
from sparkdl.fitting.arguments.presets import PRETRAINED, Preset
from sparkdl.fitting.recipes.base import Operation, Recipe
from sparkdl.fitting.recipes.plain import PlainRecipe
from sparkdl.nn import Sequential
from sparkdl.tasks import Task

# By `Preset.name`, and by `Task.recipe_name`.
PRESET_RECIPES = LazyRegistry[Callable[[Preset], Recipe]](
    {
        "tabular": "sparkdl.apps.tabular.recipes:TabularRecipe",
        PRETRAINED: "sparkdl.apps.text.named_models:NamedModelRecipe",
    }
)
TASK_RECIPES = LazyRegistry[Any](
    {
        "denoising": "sparkdl.apps.anomalies.recipe:DenoisingRecipe",
        "histories": "sparkdl.fitting.recipes.from_task:HistoryRecipe",
    }
)
# Chooses the target statistics of any network that asks for them.
STATISTICS_RULES = LazyRegistry[Any]({"tabular": "sparkdl.apps.tabular.statistics:choose_statistics"})


def choose_recipe(net: Any, task: Task | None = None) -> Recipe:
    """Choose the recipe for the network of a `FitSettings`, and for the task that the user has named, if any."""
    if task is not None and task.recipe_name in TASK_RECIPES:
        recipe: Recipe = TASK_RECIPES[str(task.recipe_name)](task, get_network_options(net))
        return recipe
    if isinstance(net, Preset):
        return PRESET_RECIPES[net.name if net.name in PRESET_RECIPES else PRETRAINED](net)
    return PlainRecipe(net, name_network(net), get_network_options(net).get("vocabulary") is not None)


def require_support(task: Task, operation: Operation) -> None:
    """Raise ConfigError unless the trained models of a task can take part in an operation."""
    TASK_RECIPES.get(str(task.recipe_name), PlainRecipe).require(operation, task.name)


def name_network(net: Any) -> str | None:
    """Return the name by which the user has selected a network, or None for a layer or a function."""
    if isinstance(net, Preset):
        return net.name
    if (config := _get_config(net)) is not None:
        return config.name
    return NETWORKS.find_name(net)


def describe_network(net: Any) -> ModelConfig | None:
    """Return the [model] section that builds the network of a `FitSettings`, or None if only code can."""
    if isinstance(net, Preset):
        return ModelConfig(net.name, args=net.args)
    if (config := _get_config(net)) is not None:
        return replace(config, weights=None, freeze=())  # `fit` has separate arguments for these
    if type(net) is Sequential:
        return ModelConfig(layers=tuple(net.layers))
    name = NETWORKS.find_name(net)
    return None if name is None else ModelConfig(name)


def flatten_network(net: Any) -> dict[str, Any]:
    """Return the name and the arguments with which the user has selected a network, by dotted key."""
    config = describe_network(net)
    values = {} if config is None else {"name": config.name, "function": config.function, **mask_arguments(config)}
    return {f"model.{key}": value for key, value in values.items()}


def mask_arguments(config: ModelConfig) -> Mapping[str, Any]:
    """Return a network's arguments for storing. A user's function may take credentials, also inside objects."""
    if config.function is None:
        return config.args
    return {name: _mask_argument(name, value) for name, value in config.args.items()}


def _mask_argument(name: str, value: Any) -> Any:
    if isinstance(value, list | tuple):
        items = [_mask_argument(name, item) for item in value]
        return items if isinstance(value, list) else tuple(items)
    if isinstance(value, str):
        return redact(value, f"options.{name}")
    return value if isinstance(value, Number | None) else MASK


def get_network_options(net: Any) -> dict[str, Any]:
    """Return the keys that the user has set under [model]."""
    config = _get_config(net)
    return {} if config is None else dict(config.args)


def _get_config(net: Any) -> ModelConfig | None:
    owner = getattr(net, "__self__", None)  # set if the builder is `ModelConfig.build_network`
    return owner if isinstance(owner, ModelConfig) else None
