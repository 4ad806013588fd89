"""The recipe of a language model: its defaults, and its comparison with the untuned model."""

from __future__ import annotations

import math
import operator
from collections.abc import Callable, Collection, Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from sparkdl import nn
from sparkdl._base.omissions import apply_defaults
from sparkdl._base.sources import Decision, SettingSource
from sparkdl._base.typing import Array
from sparkdl.api.inspection.verdict import Verdict
from sparkdl.api.model import TrainedModel
from sparkdl.apps.text.few_updates import AdapterRecipe
from sparkdl.apps.text.finetune import name_encoder_weights
from sparkdl.apps.text.finetuning_defaults import Rates, fill_finetuning_defaults
from sparkdl.apps.text.generation import GENERATION, get_chat_kind, get_mean_tokens
from sparkdl.apps.text.networks import build_named_model, find_decoder
from sparkdl.backends.base import BroadcastRef
from sparkdl.columns.conventions.chats import awaits_answer, parse_chat
from sparkdl.columns.text.encoders import list_finetuned_encoders
from sparkdl.data import Chat, DataInfo, ShardHandle
from sparkdl.data.shards.shard import Shard
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError, DataError
from sparkdl.fitting.defaults.components import FitComponents
from sparkdl.fitting.defaults.constraints import Constraints
from sparkdl.fitting.recipes.base import Choice, Origin, Recipe
from sparkdl.fitting.run.finishing import FinishedLoop, Finisher
from sparkdl.fitting.run.verdict import INT8_MARGIN, add_verdict, beats_baseline
from sparkdl.nn.layers.packed_transformer import CHUNK_TOKENS
from sparkdl.nn.transforms.transfer import pack_parameters, refreeze
from sparkdl.ops.int8 import has_int8_kernel
from sparkdl.pretrained.chat import MARKUP
from sparkdl.read.io.arrow import is_text
from sparkdl.read.source import base
from sparkdl.tasks.lifecycle import Network
from sparkdl.train import Metric, MetricSet

SOURCE = SettingSource("language models", __name__)
BATCH = 16
UPDATES = 100  # which few rows approach by more epochs
MAX_EPOCHS = 3
RATES = Rates(lora=2e-3, scales_lora=True)
T5_RATES = Rates(lora=4e-3, full=1e-3, scales_lora=True)  # its weights are about ten times the usual size
MUON_RATES = Rates(lora=0.014, scales_lora=True)
PASS_TOKENS = 0.85 * CHUNK_TOKENS  # a pass of several chunks would compute all but the first twice
VERDICT_ROWS = 64
FORMAT_ROWS = 100
MOST_ROWS = 0.9  # share of the prompts that must await an answer in a column of chats


def choose_prompt_format(spec: DataSpec, source: base.Source) -> DataSpec:
    """Return `spec` with `prompt_format` "auto" resolved to "chat" or "text" from a sample of the first rows.

    The spec is unchanged if the format is already set, or if the sampled prompts and answers are all plain text.
    Raise ConfigError if most prompts could be either chats or quoted transcripts.
    """
    kind = get_chat_kind(spec)
    if kind.prompt_format != "auto":
        return spec
    names = (spec.features[0], *spec.label_columns)
    chosen: Any = "chat"
    if spec.label and [is_text(field.type) for field in source.get_fields(names)][:1] == [True]:
        rows = source.sample_rows([field.name for field in source.get_fields(names)], FORMAT_ROWS)
        chats = [chat for row in rows if (chat := parse_chat(row[0]))]
        if chats and sum(map(awaits_answer, chats)) < MOST_ROWS * len(chats):
            if 2 * len(chats) > len(rows):
                raise ConfigError(
                    f"Column {names[0]!r} holds lists of messages as strings, some of which await no answer. Set "
                    'model.prompt_format = "text" to read each string as it is written, or "chat" to parse it. '
                    "To learn only the answers in the chats, omit the label."
                )
            chosen = "text"
        elif not chats and not any(MARKUP.match(row[0].strip()) or parse_chat(str(row[-1])) for row in rows):
            return spec
    kind = replace(kind, prompt_format=chosen).with_encoder(kind.get_encoder())
    return replace(spec, columns={**spec.columns, names[0]: kind})


class LanguageModelRecipe(AdapterRecipe):
    """Trains LoRA adapters, or all weights of an encoder-decoder model, on the answers."""

    operations = frozenset({"large batches"})
    default_epochs = 1
    min_updates = 64
    min_batch = 64
    larger_batch_updates = 120  # 61 updates of 128 rows had a 13 % higher test loss

    def name_rule(self, spec: DataSpec) -> SettingSource:
        return SOURCE

    def fill_defaults(self, info: DataInfo, given: FitComponents, origin: Origin) -> FitComponents:
        if not get_mean_tokens(info)[0]:
            raise DataError(
                f"A training row must have at most {info.shape[0]:,} tokens; all {info.train_rows:,} have more. Raise "
                "model.max_length, or shorten the rows."
            )
        training = apply_defaults(given.training, batch_size=BATCH)
        epochs = math.ceil(UPDATES * training.resolved_batch_size / info.train_rows)
        training = apply_defaults(training, epochs=min(epochs, MAX_EPOCHS))
        if training.int8 is None and get_chat_kind(info.spec).tune == "lora" and training.precision != "bfloat16":
            training = replace(training, int8=has_int8_kernel(training.dtype))
        net = build_named_model(info, info.shape, 1)
        return fill_finetuning_defaults(net, info, given._replace(training=training), self.choose_rates(info))

    def choose_rates(self, info: DataInfo) -> Rates:
        """Return AdamW's learning rates."""
        return RATES

    def choose_muon_rates(self, info: DataInfo, origin: Origin) -> Rates:
        return MUON_RATES

    def build_network(self, info: DataInfo, origin: Origin) -> Any:
        return partial(build_named_model, info)

    def choose(
        self, info: DataInfo, origin: Origin, constraints: Constraints, follow: Callable[[Recipe], Choice]
    ) -> Choice:
        choice = follow(self)
        rows = constraints.given.training.microbatch_size or max(1, int(PASS_TOKENS / get_mean_tokens(info)[1]))
        training = replace(choice.fit_spec.training, microbatch_size=rows)
        decisions = [*choice.decisions, Decision(SOURCE, {"training": training})]
        fit_spec = replace(choice.fit_spec, training=training)
        return choice._replace(fit_spec=fit_spec, finisher=_UntunedComparison(), decisions=decisions)

    def choose_search_metric(
        self, spec: DataSpec, loss: nn.Loss | None, searched_keys: Collection[str]
    ) -> tuple[str | None, Metric | None]:
        return "val_loss", None


class EncoderDecoderRecipe(LanguageModelRecipe):
    """Trains T5 or BART. Muon updates the adapters also in small batches, where it needs fewer rows than AdamW."""

    min_updates = 1
    min_batch = BATCH

    def choose_rates(self, info: DataInfo) -> Rates:
        model_type = get_chat_kind(info.spec).get_encoder().configs["config.json"]["model_type"]
        return T5_RATES if model_type in ("t5", "mt5") else RATES


def choose_answer_recipe(info: DataInfo) -> LanguageModelRecipe:
    """Return the recipe of a model that generates text."""
    kind = get_chat_kind(info.spec)
    writes_from_text = isinstance(kind, Chat) and kind.get_encoder().is_encoder_decoder
    return EncoderDecoderRecipe() if writes_from_text else LanguageModelRecipe()


class _UntunedComparison(Finisher):
    """Post-training step that compares a fine-tuned language model with its base model on a sample of the rows.

    The base weights have the same precision as in training.
    """

    def finish(self, model: TrainedModel, loop: FinishedLoop) -> TrainedModel:
        if not loop.is_assessed:
            return model
        compute = partial(_compute_verdict, model, loop)
        return add_verdict(model, loop.fit_spec, loop.callbacks, loop.shards, loop.backend, compute=compute)


def _compute_verdict(model: TrainedModel, loop: FinishedLoop) -> Verdict:
    info = loop.fit_spec.info
    split = "valid" if info.valid_rows else "train"
    rows = info.valid_rows or info.train_rows
    stride = math.ceil(rows / VERDICT_ROWS)
    metrics = loop.fit_spec.metrics
    net = Network(*refreeze(model.model, model.params, loop.fit_spec.model.layout.constants))
    base = _find_untuned(net, loop.planned.info)
    with loop.backend.share(((net, base or net), info, metrics)) as shared:
        sums = loop.backend.tree_aggregate(loop.shards, partial(_score_shard, shared, split, stride), operator.add, 1)
    tuned, untuned = map(metrics.results, sums)
    _, tokens, sampled = sums[0, :3]
    untuned = untuned if base else {}
    beats = beats_baseline(tuned, untuned, "loss", math.ceil(tokens)) if untuned else None
    if beats and loop.fit_spec.training.int8:  # the adapters also learn to offset the rounding
        beats = tuned["loss"] < (1 - INT8_MARGIN) * untuned["loss"]
    warnings = []
    if beats is False:
        warnings.append(
            f"the model is not clearly better than the untuned model: its loss is {tuned['loss']:.4g} against "
            f"{untuned['loss']:.4g}. Add rows, or change training.epochs or optimizer.lr"
        )
    name = GENERATION.baseline_name
    return Verdict(split, rows, int(sampled), tuned, untuned, beats, (), tuple(warnings), baseline_name=name)


def _find_untuned(net: Network, planned: DataInfo) -> Network | None:
    """Return a network that has the weights before fine-tuning, or None if those are no longer available."""
    if find_decoder(net)[0].lora_rank:
        return net
    (encoder,) = list_finetuned_encoders(planned)
    weights = name_encoder_weights(net.model, [encoder], None)
    return Network(net.model, pack_parameters(net.model, weights, net.params.dtype)) if weights else None


def _score_shard(
    shared: BroadcastRef[tuple[Sequence[Network], DataInfo, MetricSet]], split: str, stride: int, handle: ShardHandle
) -> Array:
    """Return the metric sums (2, size) of the tuned and the untuned model on the split's every `stride`-th row."""
    nets, info, metrics = shared.value
    sums = np.zeros((2, metrics.accumulator_size))
    offset = sum(getattr(info, f"{split}_counts")[: handle.part])
    with closing(Shard.open(getattr(handle, split))) as shard:
        index = np.arange(-offset % stride, shard.rows, stride)
        index = index[shard.gather(index).y[:, 0] > 0] if len(index) else index  # without the rows that are too long
        if not len(index):
            return sums
        rows = shard.gather(index)
        x = info.preprocess(rows.x)
        for own, net, has_adapters in zip(sums, nets, (True, False), strict=True):
            decoder, p = find_decoder(net)
            layer = decoder if has_adapters else replace(decoder, lora_rank=0)
            with net.model.use_arithmetic():
                metrics.update(own, layer.forward(p, x, nn.Ctx(keep=False))[0], rows.y, rows.w)
    return sums
