"""The task "generation": a language model learns to answer prompts, and its prediction is the text of an answer."""

from __future__ import annotations

import logging
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, cast

import numpy as np
import pyarrow as pa

from sparkdl import nn
from sparkdl._base.logs import inform
from sparkdl._base.typing import Array, Shape
from sparkdl.api.inference.row_cost import COPY
from sparkdl.apps.text.networks import find_decoder, open_engine
from sparkdl.apps.text.transcripts import TranscriptDecoder
from sparkdl.columns.text.encoders import set_generation_options
from sparkdl.data import Chat, DataInfo, Speech
from sparkdl.data.spec import GENERATION as NAME
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError
from sparkdl.nn.generation import Engine, answer_texts
from sparkdl.nn.layers.encoders import find_encoders
from sparkdl.nn.layers.packed_transformer import CHUNK_TOKENS
from sparkdl.nn.numpy_engine import NumpyEngine
from sparkdl.nn.search import Search, create_seeds
from sparkdl.tasks.base import Task
from sparkdl.tasks.decoders import Decoder, OutputColumns
from sparkdl.tasks.lifecycle import Network
from sparkdl.train.metrics import Perplexity

if TYPE_CHECKING:
    from sparkdl.pretrained.tokenizer import Tokenizer

log = logging.getLogger(__name__)

DEFAULT_LANGUAGE_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
USUAL_TOKENS = (32.0, 128.0)  # of an answer and of its whole row, if the training rows were not measured
SHOWN_ANSWERS = 4
MAX_SHOWN_CHARS = 2000


class Generation(Task):
    """Trains a language model on answers. The targets count each row's answer tokens and all its tokens."""

    name = NAME
    default_loss = nn.TokenMean()
    primary_metric = Perplexity()
    needs_label = False
    evaluates_label = True
    feature_kinds = ("chat", "audio")
    baseline_name = "untuned model"
    excluded_operations = ("ensembles", "distillation")
    memory_advice = (
        "Raise spark.executor.memoryOverhead, and spark.executor.pyspark.memory if it is set. Otherwise lower "
        "training.microbatch_size or the workers per host, or choose a smaller model."
    )

    def suggest_network(self, reads_words: bool) -> tuple[str, str] | None:
        return DEFAULT_LANGUAGE_MODEL, f"the task is {NAME}"

    def accepts_loss(self, loss: nn.Loss) -> bool:
        return isinstance(loss, nn.TokenMean)

    def adapt_spec(self, spec: DataSpec, has_validation_set: bool) -> DataSpec:
        if len(spec.label_columns) > 1:
            raise ConfigError(f"A language model learns one column of answers; got {spec.label_name}. Join them.")
        return spec

    def make_targets(self, rows: pa.RecordBatch, spec: DataSpec) -> pa.RecordBatch:
        counts = get_chat_kind(spec).count_tokens(spec.features[0], rows, rows.select(spec.label_columns))
        return pa.record_batch({"answer_tokens": counts[:, 0], "tokens": counts[:, 1]})

    def adapt_loss(self, loss: nn.Loss, net: nn.Layer, data: DataInfo) -> tuple[nn.Loss, DataInfo]:
        if data.lengths and isinstance(kind := get_chat_kind(data.spec), Chat):
            longest = int(max(kind.resolved_max_new_tokens, *data.lengths.rows_by_tokens))
            options = {"max_new_tokens": longest} if kind.max_new_tokens is None else {}
            if kind.get_encoder().is_encoder_decoder and kind.min_new_tokens is None:
                options["min_new_tokens"] = 0  # the base model's minimum suits its own answers
            data = set_generation_options(data, options)
        return loss, data  # which keeps the mean token counts

    def create_decoder(self, loss: nn.Loss, data: DataInfo, shape: Shape) -> Decoder:
        if isinstance(kind := data.spec.columns.get(data.spec.features[0]), Speech):
            return TranscriptDecoder((), name=data.spec.features[0], kind=kind)
        return AnswerDecoder((), kind=get_chat_kind(data.spec))

    def describe_prediction(self, loss: nn.Loss, data: DataInfo) -> str:
        return f"answers {data.spec.features[0]!r}"

    def build_extractor(self, net: Network, data: DataInfo) -> tuple[nn.Model, Array, DataInfo]:
        raise ConfigError("A language model has no embeddings. Use an encoder from sparkdl.pretrained.load.")

    def find_prediction_terms(self, loss: nn.Loss) -> None:
        raise ConfigError("explain needs numbers as predictions; a language model gives text. Call predict_labels.")

    def require_importance(self) -> None:
        raise ConfigError("importance compares features; a language model reads one prompt. Call evaluate or report.")

    def select_checked_columns(self, spec: DataSpec) -> tuple[DataSpec, tuple[str, ...]]:
        return spec, (*spec.features, *spec.label_columns)

    def draw_examples(self, rng: np.random.Generator, model: nn.Model, data: DataInfo) -> tuple[Array, Array]:
        if isinstance(kind := get_chat_kind(data.spec), Speech):
            return kind.draw_examples(rng, data.train_rows, round(get_mean_tokens(data)[0]))
        limit = cast("Tokenizer", kind.get_encoder().processor).max_length
        answer, length = (min(round(count), limit) for count in get_mean_tokens(data))
        x = np.zeros((data.train_rows, *model.in_shape))
        x[:, :length] = rng.integers(1, 3, (len(x), length))
        x[:, length - answer : length] *= -1
        return x, np.tile([answer, length], (len(x), 1))

    def count_activations(self, model: nn.Model, data: DataInfo, rows: float) -> float:
        ((_, net, _),) = find_encoders(model.net, model.in_shape).values()
        length = get_mean_tokens(data)[1]
        return min(rows, max(1, CHUNK_TOKENS / length)) * float(cast(nn.TextDecoder, net).count_activations(length))

    def compare_answers(self, net: Network, data: DataInfo, rows: pa.RecordBatch, x: Array) -> list[dict[str, str]]:
        """Return a few prompts with their expected answer, and the answers without and with the adapters."""
        kind = get_chat_kind(data.spec)
        if isinstance(kind, Speech):
            transcriber = cast(TranscriptDecoder, self.create_decoder(self.default_loss, data, ()).for_rows(rows))
            return transcriber.compare_transcripts(net, rows[data.spec.label_name][:SHOWN_ANSWERS].to_pylist())
        # An example's prompt ends where its last answer begins.
        starts = ((x[:, :-1] > 0) & (x[:, 1:] < 0)) * np.arange(1, x.shape[1])
        prompts = abs(x) * (np.arange(x.shape[1]) < starts.max(axis=1, keepdims=True))
        shown = np.unique(prompts, axis=0, return_index=True)[1]
        shown = np.sort(shown[prompts[shown, 0] > 0])[:SHOWN_ANSWERS]
        decoder, p = find_decoder(net)
        exchanges = kind.list_last_exchanges(rows.take(shown), data.spec.features[0], data.spec.label_columns)
        columns = {"Prompt": [each[0] for each in exchanges], "Expected": [each[1] for each in exchanges]}
        answers = AnswerDecoder((), kind=kind)
        versions = {"Before": replace(decoder, lora_rank=0)} if decoder.lora_rank else {}
        for title, version in (versions | {"After": decoder}).items():
            z, _ = answers.answer_prompts(NumpyEngine(version, p), prompts[shown])
            columns[title] = answers.convert_tokens(z).tolist()
        return [{title: texts[i][:MAX_SHOWN_CHARS] for title, texts in columns.items()} for i in range(len(shown))]


@dataclass(frozen=True)
class AnswerDecoder(Decoder):
    """Generates answers. Its raw outputs are token IDs plus one, padded with zeros, and NaN without a prompt."""

    generates = True

    kind: Chat = field(kw_only=True)
    copies: tuple[int, ...] = field(default=(), kw_only=True)  # of each row, if the rows have the column `COPY`

    def for_rows(self, rows: pa.RecordBatch) -> Decoder:
        return replace(self, copies=tuple(rows[COPY].to_pylist())) if COPY in rows.schema.names else self

    def trim_inputs(self, x: Array) -> Array:
        return x[:, : 1 + np.flatnonzero(x.any(axis=0)).max(initial=0)].copy()

    def generate(self, net: Network, x: Array) -> Array:
        with net.model.use_arithmetic():
            z, cut = self.answer_prompts(open_engine(net, self.kind.get_encoder().configs["config.json"]), x)
        if cut:
            inform(
                log,
                "%d of %d answers are cut at %d tokens or at the model's last position. For longer ones, raise "
                "model.max_new_tokens in the fit, or call model.with_generation",
                *(cut, len(z), self.kind.resolved_max_new_tokens),
            )
        return z

    def answer_prompts(self, engine: Engine, x: Array) -> tuple[Array, int]:
        """Generate answers to the padded prompts x (N, L). Return them as an array (N, T), and the number truncated.

        The array holds each token id plus 1, with 0 for padding. The row of an empty prompt is NaN.
        """
        kind = self.kind
        rows = np.flatnonzero(x[:, 0])
        seeds = []
        if kind.resolved_temperature:
            prompts = [(row[row > 0] - 1).astype(int).tolist() for row in x[rows]]
            seeds = create_seeds(prompts, kind.seed, [self.copies[row] for row in rows] if self.copies else None)
        if isinstance(engine.net, nn.EncoderDecoder):
            search = kind.build_search().limit_to_positions(engine.net, 1)
        else:
            stops = tuple(kind.get_encoder().chat_format.stops)
            search = Search(
                stops=stops, max_new_tokens=kind.resolved_max_new_tokens, temperature=kind.resolved_temperature
            )
        answers = answer_texts(engine, x[rows], search, seeds)
        cut = sum(map(search.is_cut, answers))
        if not isinstance(engine.net, nn.EncoderDecoder):
            answers = [tokens if search.is_cut(tokens) else tokens[:-1] for tokens in answers]
        z = np.full((len(x), 1 + max(map(len, answers), default=0)), np.nan)
        for row, tokens in zip(rows, answers, strict=True):
            z[row] = 0
            z[row, : len(tokens)] = np.add(tokens, 1)
        return z, cut

    def convert_tokens(self, z: Array) -> Array:
        """Return the texts (N,) of raw outputs, with None for the rows without a prompt."""
        texts = self.kind.decode_answers([(row[row > 0] - 1).astype(int).tolist() for row in z])
        return np.array([None if np.isnan(row[0]) else text for row, text in zip(z, texts, strict=True)], object)

    def get_column_types(self, outputs: OutputColumns) -> dict[str, pa.DataType]:
        return {"prediction": pa.string()}

    def decode(self, z: Array, y: Array, outputs: OutputColumns) -> dict[str, Array]:
        return {"prediction": pa.array(self.convert_tokens(z), pa.string())}

    def convert_predictions(self, z: Array, y: Array) -> Array:
        return self.convert_tokens(z)

    def decode_labels(self, y: Array, outputs: OutputColumns) -> Array:
        return np.fromiter((text if isinstance(text, str) else None for text in y), object, len(y))


def get_chat_kind(spec: DataSpec) -> Any:
    """Return the feature's `Chat` or `Speech` kind. Raise ConfigError if the network is not a language model."""
    if not isinstance(kind := spec.columns.get(spec.features[0]), Chat | Speech):
        raise ConfigError(
            f'The task {NAME!r} needs a language model as the network, such as "HuggingFaceTB/SmolLM2-135M-Instruct". '
            "Name one, or choose another task."
        )
    return kind


def get_mean_tokens(data: DataInfo) -> tuple[float, ...]:
    """Return the mean number of answer tokens and of all tokens per training row."""
    return USUAL_TOKENS if data.target_scale is None else data.target_scale[0]


GENERATION = Generation()
