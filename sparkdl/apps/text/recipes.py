"""The recipes that replace the default model on text: a shallow network on n-grams or on encoders."""

from __future__ import annotations

from functools import partial
from typing import Any

from sparkdl.apps.tabular.recipes import DefaultRecipe
from sparkdl.apps.text import defaults as text_defaults
from sparkdl.apps.text.finetuning_defaults import fill_finetuning_defaults
from sparkdl.apps.text.networks import (
    build_shallow_network,
    replace_input_layer_with_column_encoders,
)
from sparkdl.columns.text.encoders import list_pretrained_features
from sparkdl.data import DataInfo
from sparkdl.fitting.defaults.components import FitComponents
from sparkdl.fitting.recipes.base import Origin


class _ShallowRecipe(DefaultRecipe):
    """Base class of the recipes that put a shallow network on the columns, unless the user sizes a tabular one."""

    def _complete(self, info: DataInfo, own: FitComponents, stops_early: bool) -> FitComponents:
        filled = self.preset.fill_unset_components(info, own)._replace(training=own.training)
        if not stops_early:
            filled = filled._replace(callbacks=own.callbacks)
        if self.preset.sizes_network:
            return filled
        return filled._replace(loss=own.loss)

    def _build(self, info: DataInfo, origin: Origin, hidden: int) -> Any:
        if self.preset.sizes_network:
            return self.preset.make_network_builder(info, origin.network_config)
        return partial(build_shallow_network, hidden=hidden)


class TextRecipe(_ShallowRecipe):
    """Trains on nothing but n-grams, sparse vectors and the outputs of frozen encoders."""

    def fill_defaults(self, info: DataInfo, given: FitComponents, origin: Origin) -> FitComponents:
        lr = text_defaults.FROZEN_LR if list_pretrained_features(info) else text_defaults.BAG_LR
        own = text_defaults.fill_components(given, info, lr)
        return self._complete(info, own, stops_early=info.valid_rows >= text_defaults.MIN_STOPPING_ROWS)

    def build_network(self, info: DataInfo, origin: Origin) -> Any:
        return self._build(info, origin, text_defaults.FROZEN_HIDDEN if list_pretrained_features(info) else 0)


class FineTuningRecipe(_ShallowRecipe):
    """Fine-tunes pretrained encoders."""

    def fill_defaults(self, info: DataInfo, given: FitComponents, origin: Origin) -> FitComponents:
        net = replace_input_layer_with_column_encoders(build_shallow_network(info.shape, 1), info)
        return self._complete(info, fill_finetuning_defaults(net, info, given), stops_early=False)

    def build_network(self, info: DataInfo, origin: Origin) -> Any:
        return self._build(info, origin, 0)
