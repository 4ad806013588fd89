"""The task "tagging", and its predictions: a list of tags, and the entities of a text with their offsets."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.inputs import BAG_ENTRY, concatenate_padded
from sparkdl._base.typing import Array, Shape
from sparkdl.apps.tagging.sentences import join_word_rows
from sparkdl.columns.conventions.tagged_words import read_words
from sparkdl.columns.kinds.tagged_text import TaggedText
from sparkdl.columns.matrices import get_decoded_column
from sparkdl.data import DataInfo
from sparkdl.data.spec import TAGGING as NAME
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError
from sparkdl.nn import Layer, Loss, Model, PerStep
from sparkdl.nn.zoo.families import SEQUENCE_NETWORKS
from sparkdl.nn.zoo.sequence import keep_steps
from sparkdl.read.io.arrow import is_list
from sparkdl.read.io.normalize import measure_lists
from sparkdl.read.source.opening import open_source
from sparkdl.tasks.analysis import ErrorAnalysis, analyze_confusion
from sparkdl.tasks.decoders import LABEL_TYPES, Decoder, OutputColumns
from sparkdl.tasks.groups import is_spark
from sparkdl.tasks.lifecycle import Network, StoredClasses
from sparkdl.tasks.positions import PositionClasses
from sparkdl.train import Metric
from sparkdl.train.metrics import Accuracy, EntityF1
from sparkdl.train.metrics.entities import OUTSIDE, PREFIXED, find_entities

DEFAULT_TAGGER = "sentence-transformers/all-MiniLM-L6-v2"
MAX_PADDED_LENGTH = 1 << 17  # words or characters of the rows that are scored together, each as long as the longest
SPAN = pa.struct(
    {"label": pa.string(), "start": pa.int32(), "end": pa.int32(), "text": pa.string(), "score": pa.float64()}
)


class Tagging(PositionClasses):
    """Predicts class probabilities (T, K) from a list of T words or steps. The label is a list of T classes.

    `fit` infers this task if the labels are as long as a list feature and some of them repeat a class. Fixed attributes
    of the items, such as the departments of a basket's products, stay a set of tags unless nearly every row has one of
    the tags. A row whose two lists differ in length is invalid.
    """

    name = NAME
    excluded_operations = ("ensembles", "distillation")

    def suggest_network(self, reads_words: bool) -> tuple[str, str] | None:
        if reads_words:
            return DEFAULT_TAGGER, "the label holds a tag per word"
        return SEQUENCE_NETWORKS[0], "the label holds a class per step"

    def adapt_sequence_network(self, net: Layer) -> Layer:
        return keep_steps(net)

    def adapt_spec(self, spec: DataSpec, has_validation_set: bool) -> DataSpec:
        if len(spec.features) != 1:
            raise ConfigError(
                f"Tagging takes one feature column, a list of words or steps; got {list(spec.features)}. Name that "
                "column alone in data.features."
            )
        return spec

    def make_examples(self, data: Any, spec: DataSpec) -> Any:
        return join_word_rows(data, spec)

    def scores_in_windows(self, net: Layer) -> bool:
        return not net.has_varying_outputs

    def divide_examples(self, examples: Any, data: DataInfo, out_shape: Shape) -> Any:
        if isinstance(data.spec.columns.get(data.spec.features[0]), TaggedText):
            return examples
        rows = examples if isinstance(examples, pa.RecordBatch) else open_source(examples).read_for([data])
        return examples if (windows := _divide_rows(data.spec, out_shape[0], rows)) is rows else windows

    def divide_fit_examples(self, examples: Any, spec: DataSpec) -> Any:
        (name,) = spec.features
        width = spec.shape[0] if spec.shape and spec.pad else getattr(spec.columns.get(name), "length", 0)
        if not width or (source := open_source(examples).select(spec, None)).measure_lengths(spec, name)[1] <= width:
            return examples
        rows = source.rows if is_spark(source.rows) else source.read_columns(source.column_names)
        return _divide_rows(spec, width, rows)

    def adapt_loss(self, loss: Loss, net: Layer, data: DataInfo) -> tuple[Loss, DataInfo]:
        inner, data = super().adapt_loss(loss, net, data)
        return PerStep(inner, tags=tuple(map(str, data.classes))), data

    def choose_metrics_for_data(self, data: DataInfo) -> tuple[Metric, ...]:
        prefixed = [tag for tag in map(str, data.classes) if PREFIXED.fullmatch(tag)]
        has_entities = any("-" in tag or OUTSIDE in data.classes for tag in prefixed)
        return (EntityF1(), Accuracy()) if has_entities else ()

    def draw_examples(self, rng: np.random.Generator, model: Model, data: DataInfo) -> tuple[Array, Array]:
        if data.lengths is None:
            return super().draw_examples(rng, model, data)
        words = np.ones(round(data.lengths.mean_tokens), BAG_ENTRY)  # of one token each
        x = np.array([[words.tobytes()]] * data.train_rows, object)
        return x, rng.integers(0, len(data.classes), (len(x), len(words)))

    def create_decoder(self, loss: Loss, data: DataInfo, shape: Shape) -> Decoder:
        return StepDecoder(shape, data=data)

    def build_extractor(self, net: Network, data: DataInfo) -> tuple[Model, Array, DataInfo]:
        if net.model.net.has_varying_outputs:
            raise ConfigError(
                "embed gives one vector per row, but a tagger has one per word. To embed whole texts, call "
                "model.get_encoder().encode(texts)."
            )
        return super().build_extractor(net, data)

    def find_prediction_terms(self, loss: Loss) -> None:
        raise ConfigError("Attribution explains one prediction per row, but a tagger has one per step. Call predict.")

    def describe_stored_classes(self, data: DataInfo) -> StoredClasses | None:
        metric, *_ = self.choose_metrics_for_data(data) or (Accuracy(),)
        checksums = [zlib.crc32(tag.encode()) if isinstance(tag, str) else tag for tag in data.classes]
        return StoredClasses(metric, (), np.array(checksums))

    def merge_targets(self, datasets: Sequence[DataInfo]) -> DataInfo:
        width = min(data.shape[0] if data.spec.pad else data.target_shape[0] for data in datasets)
        merged = replace(super().merge_targets(datasets), target_shape=(width,))
        return replace(merged, shape=(width, *merged.shape[1:])) if merged.spec.pad else merged

    def align_outputs(self, z: Array, own: DataInfo, merged: DataInfo) -> Array:
        if not isinstance(own.spec.columns.get(own.spec.features[0]), TaggedText):  # all other steps are padding
            (width,) = merged.target_shape
            z = z[:, -width:] if own.spec.pad else z[:, :width]
        return super().align_outputs(z, own, merged)

    def align_loss(self, loss: Loss, merged: DataInfo) -> Loss:
        # Entities are decoded from the aligned outputs.
        return replace(loss, tags=tuple(map(str, merged.classes))) if isinstance(loss, PerStep) else loss

    def encode_targets(self, y: Array, data: DataInfo) -> tuple[Array, Array]:
        index = data.encode_stored_labels(y)
        return index, np.asarray((index < len(data.classes)).all(axis=1))

    def analyze_errors(self, predicted: Array, y: Array, data: DataInfo) -> ErrorAnalysis:
        probabilities, actual, _ = PerStep().select_labeled(predicted, data.encode_stored_labels(y), None)
        summary = analyze_confusion(probabilities, actual, data.classes).summary
        return ErrorAnalysis(summary | {"unit": "steps"}, np.empty(0, np.intp), [])


def _divide_rows(spec: DataSpec, width: int, rows: Any) -> Any:
    """Apply `_cut_into_windows` to Arrow data or to a Spark DataFrame."""
    cut = partial(_cut_into_windows, spec, width)
    if isinstance(rows, pa.Table | pa.RecordBatch):
        return cut(rows)
    from sparkdl.read.spark.columns import quote_column

    rows = rows.select(*(quote_column(name).cast(kind) for name, kind in rows.dtypes))  # so that lists allow nulls
    return rows.mapInArrow(lambda batches: map(cut, batches), rows.schema)


def _cut_into_windows(spec: DataSpec, width: int, rows: pa.Table | pa.RecordBatch) -> pa.Table | pa.RecordBatch:
    """Replace each long row by the windows that `StepDecoder` scores. A step in two windows is labeled in the first."""
    feature, label = spec.features[0], spec.label_name
    has_lists = all(name in rows.column_names and is_list(rows[name].type) for name in (feature, label))
    if not has_lists or (pc.max(pc.list_value_length(rows[feature])).as_py() or 0) <= width:
        return rows
    windows = []
    for row in rows.to_pylist():
        steps, tags = row[feature] or [], row[label] or []
        if not width < len(steps) == len(tags):
            windows.append(row)
            continue
        for start in range(0, len(steps), width):
            end = min(start + width, len(steps))
            repeated = [None] * (start + width - end)
            windows.append(row | {feature: steps[end - width : end], label: repeated + tags[start:end]})
    fields = (f.with_type(pa.list_(f.type.value_type)) if f.name in (feature, label) else f for f in rows.schema)
    return type(rows).from_pylist(windows, pa.schema(fields))


@dataclass(frozen=True)
class StepDecoder(Decoder):
    """Decodes the most probable class of each step. The lengths of the input `rows` tell steps from padding."""

    reads_rows = True

    data: DataInfo = field(kw_only=True)
    rows: pa.Array | None = field(default=None, kw_only=True)
    predict: Callable[[pa.RecordBatch], Array] | None = field(default=None, kw_only=True)

    @property
    def _text_kind(self) -> TaggedText | None:
        kind = self.data.spec.columns.get(self.data.spec.features[0])
        return kind if isinstance(kind, TaggedText) else None

    def for_rows(self, rows: pa.RecordBatch) -> Decoder:
        return replace(self, rows=get_decoded_column(rows, self.data.spec.features[0]))

    def with_predictor(self, predict: Callable[[pa.RecordBatch], Array]) -> Decoder:
        return replace(self, predict=predict)

    def limit_rows(self, count: int) -> int:
        if self.rows is None or self._text_kind is None:
            return count
        longest = 0
        for i, row in enumerate(self.rows[:count]):
            value = row.as_py()
            longest = max(longest, len(value) if isinstance(value, str | list) else 0)
            if i * longest > MAX_PADDED_LENGTH:
                return i
        return count

    def get_column_types(self, outputs: OutputColumns) -> dict[str, pa.DataType]:
        tags = {"prediction": pa.list_(LABEL_TYPES[type(self.data.classes[0])])}
        return tags if self._text_kind is None else tags | {"spans": pa.list_(SPAN)}

    def decode(self, z: Array, y: Array, outputs: OutputColumns) -> dict[str, Array]:
        types = self.get_column_types(outputs)
        columns = {"prediction": pa.array(list(self._iter_tags(y)), types["prediction"])}
        if outputs.spans and "spans" in types:
            columns["spans"] = pa.array(list(self._iter_spans(y)), types["spans"])
        return columns

    def decode_labels(self, y: Array, outputs: OutputColumns) -> Array:
        is_raw_text = False
        if self._text_kind is not None and self.rows is not None and not is_list(self.rows.type):
            is_raw_text = self._text_kind._reads_whole_text or not all(
                isinstance(read_words(text), list) for text in self.rows.drop_null().to_pylist() or [""]
            )
        return np.fromiter(self._iter_spans(y) if is_raw_text else self._iter_tags(y), object, len(y))

    def complete_predictions(self, y: Array) -> Array:
        if self._text_kind is not None or self.rows is None or not is_list(self.rows.type) or not len(y):
            return y
        width = y.shape[1]
        rows = [self._score_windows(i, width) if n > width else y[i] for i, n in enumerate(measure_lists(self.rows))]
        return concatenate_padded([row[None] for row in rows], np.nan)

    def _iter_tags(self, y: Array) -> Iterator[list[Any]]:
        """Yield each row's tags. A row with more steps than the network is scored in windows."""
        lengths = (~np.isnan(y[..., 0])).sum(axis=1)
        if self.rows is not None and is_list(self.rows.type):
            lengths = measure_lists(self.rows)
        classes = np.array(self.data.classes)
        for i, (tags, length) in enumerate(zip(classes[y.argmax(axis=2)].tolist(), lengths, strict=True)):
            if length > len(tags) and self._text_kind is None:
                yield classes[self._score_windows(i, len(tags)).argmax(axis=1)].tolist()
                continue
            cut = [None] * (length - len(tags))
            yield tags[len(tags) - length :] if self.data.spec.pad else tags[:length] + cut

    def _score_windows(self, row: int, width: int) -> Array:
        """Return the probabilities (T, K) of a long row, from windows of `width` steps. The last two may overlap."""
        assert self.rows is not None
        assert self.predict is not None
        steps = self.rows[row].values
        starts = np.minimum(np.arange(0, len(steps), width), len(steps) - width)
        windows = steps.take((starts[:, None] + np.arange(width)).ravel())
        lists = pa.ListArray.from_arrays(width * np.arange(len(starts) + 1), windows)
        y = self.predict(pa.record_batch([lists], [self.data.spec.features[0]]))
        return np.concatenate([*y[:-1], y[-1, -len(steps) % width :]])

    def _iter_spans(self, y: Array) -> Iterator[list[dict[str, Any]]]:
        """Yield each text's entities. The score is the mean probability of an entity's tags."""
        assert self._text_kind is not None
        assert self.rows is not None
        texts = self._text_kind.split_texts(self.rows.to_pylist())
        for (text, _, _, offsets), tags, scores in zip(texts, self._iter_tags(y), y.max(axis=2), strict=True):
            spans = []
            words = np.flatnonzero([bool(text[start:end].strip()) for start, end in offsets])
            for label, first, stop in find_entities([str(tags[word]) for word in words]):
                start = int(offsets[words[first], 0])
                end = int(offsets[words[stop - 1], 1])
                score = float(scores[words[first:stop]].mean())
                spans.append({"label": label, "start": start, "end": end, "text": text[start:end], "score": score})
            yield spans


TAGGING = Tagging()
