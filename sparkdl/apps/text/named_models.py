"""A pretrained model as the network of a fit: `fit(df, "distilbert/distilbert-base-uncased", label="topic")`."""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple

from sparkdl.api.training.presets import Preset
from sparkdl.api.training.recipes.base import Choice, Origin, Recipe, varies_loss
from sparkdl.apps.text import finetuning_defaults
from sparkdl.apps.text.finetune import select_own_outputs
from sparkdl.apps.text.finetuning_defaults import (
    EPOCHS,
    MIN_LARGE_BATCH,
    MIN_ROWS,
    MIN_UPDATES,
    Rates,
    choose_large_batch_size,
    fill_finetuning_defaults,
    take_few_updates,
)
from sparkdl.apps.text.language_models import LanguageModelRecipe
from sparkdl.apps.text.networks import build_named_model
from sparkdl.config import ModelConfig
from sparkdl.data import DataInfo, DataSpec
from sparkdl.data.text.encoders import choose_model_task, declare_model_columns, list_pretrained_features
from sparkdl.defaults.components import FitComponents
from sparkdl.defaults.holdout import fill_validation
from sparkdl.defaults.omissions import apply_default, apply_defaults
from sparkdl.defaults.sources import Decision, Source
from sparkdl.defaults.versions import VersionTable
from sparkdl.nn import Loss
from sparkdl.ops.int8 import has_int8_kernel
from sparkdl.train import Metric, Training

BATCH = 16
MAX_EPOCHS = 15


class Pace(NamedTuple):
    """The least number of small updates, which few rows reach by more epochs, and the rates of AdamW and of Muon."""

    updates: int
    rates: Rates
    muon_rates: Rates


class NamedDefaults(NamedTuple):
    """The heads whose LoRA adapters take few, large updates, if the model reads one column."""

    large_batch_heads: tuple[str, ...] = ()


NAMED_MODELS = VersionTable(NamedDefaults(), {10: {"large_batch_heads": ("texts", "words")}})
USUAL = Pace(100, Rates(lora=1e-3, scales_lora=True), Rates(lora=0.007, others=0.003, scales_lora=True))
# No linear probe has fitted its output layer.
NEW_TAGGER = Pace(250, Rates(2e-3, 2.5e-4, 1e-2, scales_lora=True), Rates(lora=0.01, others=0.03, scales_lora=True))


@dataclass(frozen=True)
class NamedModel(Preset):
    """The Hub name or the folder of a pretrained model. `args` are those of `config.choices.describe_pretrained`."""

    name: str = field(kw_only=True)  # type: ignore[misc]

    @property
    def sizes_network(self) -> bool:
        return True

    def choose_task(self, spec: DataSpec) -> DataSpec:
        return choose_model_task(spec, self.name, self.args)

    def apply_preprocessing_defaults(self, spec: DataSpec, has_validation_set: bool) -> DataSpec:
        return fill_validation(declare_model_columns(spec, self.name, self.args), has_validation_set)

    def choose_network_arguments(self, info: DataInfo) -> dict[str, Any]:
        return ModelConfig(self.name, args=self.args).builder_arguments


@dataclass(frozen=True)
class NamedModelRecipe(Recipe):
    """Fine-tunes a pretrained model with the head that transformers would give it."""

    preset: NamedModel

    operations = frozenset({"large batches", "ensembles", "distillation"})

    def name_rule(self, spec: DataSpec) -> Source:
        return finetuning_defaults.SOURCE

    def fill_preprocessing(self, spec: DataSpec, has_validation_set: bool) -> DataSpec:
        return self.preset.apply_preprocessing_defaults(spec, has_validation_set)

    def specialize(self, info: DataInfo, loss: Loss | None) -> Recipe:
        return LanguageModelRecipe() if info.spec.has_answers else self

    def fill_defaults(self, info: DataInfo, given: FitComponents, origin: Origin) -> FitComponents:
        kind = list_pretrained_features(info)[0].kind
        pace = _choose_pace(info, origin)
        training = apply_defaults(given.training, batch_size=BATCH)
        epochs = math.ceil(pace.updates * training.batch_size / info.train_rows)
        training = apply_defaults(training, epochs=min(max(epochs, EPOCHS), MAX_EPOCHS))
        if training.int8 is None and kind.tune == "lora" and training.precision == "float32":
            training = replace(training, int8=has_int8_kernel(training.dtype))
        net = build_named_model(info, info.shape, 1)
        return fill_finetuning_defaults(net, info, given._replace(training=training), pace.rates)

    def prefers_large_batches(self, info: DataInfo, given: Training, origin: Origin) -> bool:
        return super().prefers_large_batches(info, given, origin) or bool(_plan_few_updates(info, given, origin))

    def adapt_to_large_batches(self, choice: Choice, given: Training, origin: Origin) -> Choice:
        small = choice.fit_spec
        if (planned := _plan_few_updates(small.info, given, origin)) is None:
            return choice
        batch_size, epochs = planned
        # A larger pass over long texts would recompute its activations.
        training = replace(small.training, epochs=epochs, microbatch_size=given.microbatch_size or BATCH)
        large = take_few_updates(small, training, batch_size, _choose_pace(small.info, origin).muon_rates)
        sections = {name: getattr(large, name) for name in ("optimizer", "schedule", "training")}
        decision = Decision(finetuning_defaults.FEW_UPDATES, sections)
        return choice._replace(fit_spec=large, decisions=[*choice.decisions, decision])

    def build_network(self, info: DataInfo, origin: Origin) -> Any:
        return partial(build_named_model, info)

    def choose_search_metric(
        self, spec: DataSpec, loss: Loss | None, searched_keys: Collection[str]
    ) -> tuple[str | None, Metric | None]:
        return None if varies_loss(searched_keys) else "val_loss", None


def _choose_pace(info: DataInfo, origin: Origin) -> Pace:
    encoder = list_pretrained_features(info)[0].kind.get_encoder()
    has_head = origin.is_warm_start or select_own_outputs(info, encoder)
    return NEW_TAGGER if info.spec.has_steps and not has_head else USUAL


def _plan_few_updates(info: DataInfo, given: Training, origin: Origin) -> tuple[int, int] | None:
    """Return the batch size and the epochs of a fit with few, large updates, or None if it takes small ones."""
    kind = list_pretrained_features(info)[0].kind
    has_rule = kind.get_encoder().head in NAMED_MODELS.select(info.spec).large_batch_heads
    if not has_rule or kind.tune != "lora" or len(info.spec.features) > 1 or origin.is_warm_start:
        return None
    rows = info.train_rows
    batch_size = apply_default(given.batch_size, choose_large_batch_size(rows, apply_default(given.epochs, EPOCHS)))
    if rows < MIN_ROWS or batch_size < MIN_LARGE_BATCH:
        return None
    # Only a batch that is larger than the default one needs further epochs.
    epochs = min(max(math.ceil(MIN_UPDATES * batch_size / rows), EPOCHS), MAX_EPOCHS)
    return batch_size, apply_default(given.epochs, epochs)
