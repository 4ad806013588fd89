"""The steps of a fit that text, image and sparse vector columns add, with any network."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from sparkdl._base.sources import SettingSource
from sparkdl._base.typing import Array
from sparkdl.apps.tabular.recipes import DefaultRecipe
from sparkdl.apps.text import defaults, finetune, finetuning_defaults, networks
from sparkdl.apps.text.finetuning_defaults import fill_finetuning_defaults
from sparkdl.apps.text.recipes import FineTuningRecipe, TextRecipe
from sparkdl.backends import Backend, Shards
from sparkdl.columns.text.encoders import (
    drop_fine_tuned_encoder_weights,
    list_finetuned_encoders,
    list_pretrained_features,
)
from sparkdl.data import DataInfo
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError
from sparkdl.fitting.defaults import large_batch
from sparkdl.fitting.defaults.components import FitComponents
from sparkdl.fitting.defaults.large_batch import BatchRule
from sparkdl.fitting.recipes.base import Recipe
from sparkdl.fitting.recipes.inputs import InputRecipe
from sparkdl.nn import Layer
from sparkdl.optim.rule import Rule
from sparkdl.train import FitSpec, TrainState
from sparkdl.train.checkpoint.reader import Checkpoint

ANSWER_HOLDOUT = 0.05


class TextInputs(InputRecipe):
    """Reads n-grams and sparse vectors with embedding bags, and fine-tunes pretrained encoders."""

    def choose_valid_fraction(self, spec: DataSpec, has_monitored_metric: bool) -> float:
        """Choose the validation fraction. Fine-tuning an encoder holds out no rows unless a metric is monitored."""
        if spec.has_answers:
            return ANSWER_HOLDOUT
        if defaults.has_finetuned_encoder(spec) and not has_monitored_metric:
            return 0.0
        return defaults.HOLDOUT if defaults.needs_text_defaults(spec) else spec.resolved_valid_fraction

    def specialize(self, recipe: Recipe, info: DataInfo) -> Recipe:
        assert isinstance(recipe, DefaultRecipe)
        preset = recipe.preset
        kinds = info.spec.columns
        columns = [name for name in networks.build_input_layers_by_column(info) if kinds[name].is_unstructured]
        if preset.args.get("bags", 1) != 1 and columns:
            raise ConfigError(
                f"model.bags must be 1 with n-grams, sparse vectors or a fine-tuned encoder; got {preset.args['bags']} "
                f"with column {columns[0]!r}. Remove model.bags, or use sparkdl.tuning.fit_ensemble."
            )
        if defaults.has_finetuned_encoder(info.spec):
            return FineTuningRecipe(preset)
        return TextRecipe(preset) if defaults.needs_text_defaults(info.spec) else recipe

    def fill_defaults(self, net: Layer, info: DataInfo, given: FitComponents) -> FitComponents:
        return fill_finetuning_defaults(net, info, given)

    def name_rule(self, spec: DataSpec) -> SettingSource:
        return finetuning_defaults.SOURCE if defaults.has_finetuned_encoder(spec) else defaults.SOURCE

    def adapt_optimizer(self, optimizer: Rule, info: DataInfo) -> Rule:
        if not networks.build_input_layers_by_column(info):
            return optimizer
        return defaults.add_embedding_bag_rates(optimizer, info)

    def adapt_batch_rule(self, rule: BatchRule, info: DataInfo) -> BatchRule:
        if defaults.has_finetuned_encoder(info.spec):
            return defaults.FINE_TUNING
        if rule.source == large_batch.SOURCE or not defaults.needs_text_defaults(info.spec):
            return rule
        return defaults.FROZEN_ENCODERS if list_pretrained_features(info) else defaults.N_GRAMS

    def adapt_network(self, net: Layer, info: DataInfo) -> Layer:
        return networks.replace_input_layer_with_column_encoders(net, info)

    def check_network(self, net: Layer, info: DataInfo) -> None:
        networks.check_network_supports_columns(net, info)

    def list_frozen_patterns(self, fit_spec: FitSpec) -> list[str]:
        if not list_finetuned_encoders(fit_spec.info):
            return []
        return finetune.list_frozen_encoder_param_globs(fit_spec.model.net, fit_spec.info.shape)

    def starts_from_prior(self, fit_spec: FitSpec) -> bool:
        return defaults.starts_from_prior(fit_spec)

    def initialize(
        self, fit_spec: FitSpec, has_weights: bool, checkpoint: Checkpoint | None
    ) -> tuple[FitSpec, dict[str, Array], dict[str, Any]]:
        info = fit_spec.info
        if not (tuned := list_finetuned_encoders(info)):
            return fit_spec, {}, {}
        if not has_weights and not all(encoder.weights for encoder in tuned):
            raise ConfigError(
                "A new network cannot reuse a fine-tuned encoder from another model's DataSpec, which lacks the "
                "weights. Export model.get_encoder() to a folder, and name that folder as the column's encoder."
            )
        if not has_weights and checkpoint is None:
            finetune.check_input_order(fit_spec.model.net, info)
        prefixes = finetune.match_columns_to_encoders(fit_spec.model.net, info)
        if checkpoint is not None:
            recorded = checkpoint.get_run_metadata("encoders")
            prefixes = finetune.keep_checkpoint_pairing(fit_spec.model.net, info, prefixes, recorded)
        pretrained = finetune.name_encoder_weights(fit_spec.model, tuned, prefixes)
        if has_weights or checkpoint is not None:
            fit_spec = replace(fit_spec, info=drop_fine_tuned_encoder_weights(info))
        return fit_spec, pretrained, {"encoders": prefixes}

    def prepare_training(self, fit_spec: FitSpec, run: TrainState, shards: Shards, backend: Backend) -> FitSpec:
        # Only the encoders of a new model still hold their weights.
        if pretrained := [encoder for encoder in list_finetuned_encoders(fit_spec.info) if encoder.weights]:
            fit_spec = replace(fit_spec, info=drop_fine_tuned_encoder_weights(fit_spec.info))
            if not run.step:
                finetune.fit_output_layer(fit_spec, run, pretrained, shards, backend)
        return fit_spec


TEXT_INPUTS = TextInputs()
