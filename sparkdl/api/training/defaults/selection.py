"""Selection of the rules that give a fit its default network and hyperparameters."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any

from sparkdl.api.training.defaults import _text as text_defaults
from sparkdl.api.training.defaults._components import FitComponents
from sparkdl.api.training.defaults.finetuning import fill_finetuning_defaults
from sparkdl.api.training.presets import SAVED_BAGS, TabularModelPreset
from sparkdl.api.training.text import (
    _build_input_layers_by_column,
    _build_shallow_network,
    replace_input_layer_with_column_encoders,
)
from sparkdl.config.settings import Settings
from sparkdl.data import DataInfo
from sparkdl.data.text.encoders import list_pretrained_features
from sparkdl.errors import ConfigError
from sparkdl.optim.rule import Rule
from sparkdl.tasks._registry import get_task

__all__ = ["choose_default_hyperparameters_and_network"]


def choose_default_hyperparameters_and_network(
    preset: TabularModelPreset, info: DataInfo, components: FitComponents, saved_network_config: Settings | None
) -> tuple[FitComponents, Any]:
    """Return the hyperparameters and the network builder of the default model.

    A task may build the network. Otherwise, data with a fine-tuned encoder, or with nothing but text, images and
    sparse vectors, gets a shallow network and its own hyperparameters. Other data gets those of `preset`. Whatever the
    user set in `components` is kept.
    """
    task = get_task(info, components.loss)
    if (own := task.build_network(info)) is not None:
        if preset._sizes_network:
            raise ConfigError(f"The task {task.name!r} builds its own network; got {dict(preset.args)}. Remove them.")
        return fill_finetuning_defaults(own, info, components), own
    if preset.args.get("bags", 1) != 1 and (columns := list(_build_input_layers_by_column(info))):
        raise ConfigError(
            f"model.bags must be 1 with n-grams, sparse vectors or a fine-tuned encoder; got {preset.args['bags']} "
            f"with column {columns[0]!r}. Remove model.bags, or use sparkdl.fit_ensemble."
        )
    if not text_defaults.needs_text_defaults(info.spec):
        completed = preset.fill_unset_components(info, components)
        optimizer = completed.optimizer
        if components.optimizer is None and isinstance(optimizer, Rule) and _build_input_layers_by_column(info):
            completed = completed._replace(optimizer=text_defaults.add_embedding_bag_rates(optimizer, info))
        build = preset.make_network_builder(info, saved_network_config)
        if components.optimizer is None and isinstance(optimizer, Rule) and _is_bagged(preset, saved_network_config):
            completed = completed._replace(optimizer=_match_nested_names(optimizer))
        return completed, build
    tuned = text_defaults.has_finetuned_encoder(info.spec)
    frozen = bool(list_pretrained_features(info)) and not tuned
    if tuned:
        net = replace_input_layer_with_column_encoders(_build_shallow_network(info.shape, 1), info)
        components = fill_finetuning_defaults(net, info, components)
    else:
        lr = text_defaults.FROZEN_LR if frozen else text_defaults.BAG_LR
        components = text_defaults.fill_components(components, info, lr)
    completed = preset.fill_unset_components(info, components)._replace(training=components.training)
    if tuned or info.valid_rows < text_defaults.MIN_STOPPING_ROWS:
        completed = completed._replace(callbacks=components.callbacks)
    if preset._sizes_network:
        return completed, preset.make_network_builder(info, saved_network_config)
    build_network = partial(_build_shallow_network, hidden=text_defaults.FROZEN_HIDDEN if frozen else 0)
    return completed._replace(loss=components.loss), build_network


def _is_bagged(preset: TabularModelPreset, saved_network_config: Settings | None) -> bool:
    return bool(preset.args.get("bags", (saved_network_config or {}).get(SAVED_BAGS, 1)) != 1)


def _match_nested_names(optimizer: Rule) -> Rule:
    """Make the optimizer's name patterns apply to the layers of every bag."""
    rates = {f"*/{pattern}": rate for pattern, rate in optimizer.rates.items()}
    return replace(optimizer, rates=rates, exclude=tuple(f"*/{pattern}" for pattern in optimizer.exclude))
