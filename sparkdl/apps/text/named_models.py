"""A pretrained model as the network of a fit: `fit(df, "distilbert/distilbert-base-uncased", label="topic")`."""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple

from sparkdl._base.omissions import apply_defaults
from sparkdl._base.sources import SettingSource
from sparkdl.apps.text import finetuning_defaults
from sparkdl.apps.text._shown_example import format_training_row
from sparkdl.apps.text.few_updates import AdapterRecipe
from sparkdl.apps.text.finetune import MANY_CLASSES, select_own_outputs
from sparkdl.apps.text.finetuning_defaults import EPOCHS, Rates, fill_finetuning_defaults
from sparkdl.apps.text.language_models import choose_answer_recipe, choose_prompt_format
from sparkdl.apps.text.networks import build_named_model
from sparkdl.backends import Backend, Shards
from sparkdl.columns.text.encoders import choose_model_task, declare_model_columns, list_pretrained_features
from sparkdl.config.choices import ModelConfig
from sparkdl.data import Chat, DataInfo
from sparkdl.data.spec import DataSpec
from sparkdl.fitting.arguments.presets import Preset
from sparkdl.fitting.defaults.components import FitComponents
from sparkdl.fitting.defaults.holdout import fill_validation
from sparkdl.fitting.recipes.base import Origin, Recipe
from sparkdl.nn import Loss
from sparkdl.ops.int8 import has_int8_kernel
from sparkdl.read.source import base
from sparkdl.train import FitSpec

BATCH = 16
MAX_EPOCHS = 15


class Pace(NamedTuple):
    """Defaults for small-batch fine-tuning: the minimum number of updates, and AdamW's learning rates.

    A small dataset trains for more epochs to reach that number of updates.
    """

    updates: int
    rates: Rates


USUAL = Pace(100, Rates(lora=1e-3, scales_lora=True))
# No linear probe has fitted its output layer.
NEW_TAGGER = Pace(250, Rates(2e-3, 2.5e-4, 1e-2, scales_lora=True))
MUON_RATES = Rates(lora=0.007, others=0.003, scales_lora=True)
# With more to learn from each row, a fit underfits at those rates.
HIGH_MUON_RATES = Rates(lora=0.01, others=0.03, scales_lora=True)


@dataclass(frozen=True)
class NamedModel(Preset):
    """A pretrained model, by Hub name or folder. `config.choices.describe_pretrained` declares the keys of `args`."""

    sizes_network = True

    name: str = field(kw_only=True)  # type: ignore[misc]

    def choose_task(self, spec: DataSpec) -> DataSpec:
        return choose_model_task(spec, self.name, self.args)

    def apply_preprocessing_defaults(self, spec: DataSpec, has_validation_set: bool) -> DataSpec:
        return fill_validation(declare_model_columns(spec, self.name, self.args), has_validation_set)

    def choose_network_arguments(self, info: DataInfo) -> dict[str, Any]:
        return ModelConfig(self.name, args=self.args).builder_arguments


@dataclass(frozen=True)
class NamedModelRecipe(AdapterRecipe):
    """Fine-tunes a pretrained model with the head that transformers would give it."""

    preset: NamedModel

    operations = frozenset({"large batches", "ensembles", "distillation"})
    default_epochs = EPOCHS
    min_updates = 75
    min_batch = 128
    larger_batch_updates = min_updates

    def name_rule(self, spec: DataSpec) -> SettingSource:
        return finetuning_defaults.SOURCE

    def fill_preprocessing(self, spec: DataSpec, has_validation_set: bool) -> DataSpec:
        return self.preset.apply_preprocessing_defaults(spec, has_validation_set)

    def describe_arrays(self, spec: DataSpec, source: base.Source, known: DataInfo | None) -> DataSpec:
        has_prompts = isinstance(spec.columns.get(spec.features[0]), Chat)
        return choose_prompt_format(spec, source) if has_prompts and known is None else spec

    def specialize(self, info: DataInfo, loss: Loss | None) -> Recipe:
        return choose_answer_recipe(info) if info.spec.has_answers else self

    def fill_defaults(self, info: DataInfo, given: FitComponents, origin: Origin) -> FitComponents:
        kind = list_pretrained_features(info)[0].kind
        pace = _choose_pace(info, origin)
        training = apply_defaults(given.training, batch_size=BATCH)
        epochs = math.ceil(pace.updates * training.resolved_batch_size / info.train_rows)
        training = apply_defaults(training, epochs=min(max(epochs, EPOCHS), MAX_EPOCHS))
        if training.int8 is None and kind.tune == "lora" and training.precision != "bfloat16":
            training = replace(training, int8=has_int8_kernel(training.dtype))  # unless `check_int8` objects
        net = build_named_model(info, info.shape, 1)
        return fill_finetuning_defaults(net, info, given._replace(training=training), pace.rates)

    def choose_muon_rates(self, info: DataInfo, origin: Origin) -> Rates:
        learns_much = len(info.classes) >= MANY_CLASSES or _choose_pace(info, origin) is NEW_TAGGER
        return HIGH_MUON_RATES if learns_much else MUON_RATES

    def build_network(self, info: DataInfo, origin: Origin) -> Any:
        return partial(build_named_model, info)

    def format_example(self, fit_spec: FitSpec, shards: Shards, backend: Backend) -> str:
        return format_training_row(fit_spec, shards, backend)


def _choose_pace(info: DataInfo, origin: Origin) -> Pace:
    encoder = list_pretrained_features(info)[0].kind.get_encoder()
    has_head = origin.is_warm_start or select_own_outputs(info, encoder)
    return NEW_TAGGER if info.spec.has_steps and not has_head else USUAL
