"""The column kind of a tagger with a pretrained model: a list of words, or a text to split into words."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from sparkdl._base.inputs import BAG_ENTRY, Input
from sparkdl._base.typing import Array
from sparkdl.columns.conventions.tagged_words import read_tagged_words, read_words
from sparkdl.columns.conventions.word_rows import are_words
from sparkdl.columns.kinds import base
from sparkdl.columns.kinds.base import ColumnStats, Feature, Markers, TableColumn
from sparkdl.columns.kinds.pretrained import PretrainedFeatureEncoder, Text
from sparkdl.columns.text.values import Payloads
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.errors import DataError, InvalidValueError
from sparkdl.read.io.arrow import is_list, is_text
from sparkdl.read.io.normalize import decode_arrow_encodings

if TYPE_CHECKING:
    from sparkdl.pretrained.tokenizer import TokenizedWords

MIN_WORD_ROWS = 20
WITHOUT_CONTEXT = "holds single words, which are tagged without their context. Join each sentence into one row."


@dataclass(frozen=True)
class TaggedText(Text):
    """A list of words or a string of any length, in which a pretrained model tags every word.

    A fit gives this kind to the feature of the task "tagging". The arguments are those of `Text`, and `max_length` is
    the length of a window.

    A string is split into words at white space and punctuation, for every tokenizer. Each emoji is one word, and so is
    each character of a script without spaces, such as Chinese, Japanese or Thai. A word gets the tag that is predicted
    for its first token. The `start` and `end` of a predicted entity count characters. For a list of words, they refer
    to the words joined by spaces. `sparkdl predict` writes the entities as "prediction_spans" if the input has a column
    "spans", and MLflow's `spark_udf` returns a struct of "prediction" and "spans".

    Labels with offsets may be triples, objects with "start", "end" and "label", or spaCy's list under "entities". If
    entities overlap, the longest is kept. In a CoNLL file without a header, the column of tags gets the name in
    `label`, and a CoNLL-U file has its standard columns. In data with one word per row, the column "sentence_id" or
    "Sentence #" identifies the sentence, and a single Spark task joins the rows.
    """

    token_bytes = BAG_ENTRY.itemsize

    head: bool = field(default=True, kw_only=True)

    def __post_init__(self) -> None:
        super().__post_init__()
        if not self.is_fine_tuned:
            raise InvalidValueError(f'A tagged text needs an encoder, with tune "full" or "lora"; got {self.tune!r}.')

    def _get_load_options(self) -> dict[str, Any]:
        return super()._get_load_options() | {"head": "words"}

    def infer_source(self, name: str, arrow_type: pa.DataType) -> base.ColumnSource:
        element = arrow_type.value_type if is_list(arrow_type) else arrow_type
        if is_text(element) or pa.types.is_null(element):
            return "text"
        raise base.build_type_error(name, arrow_type, "strings or lists of words")

    def fit(self, column: TableColumn, stats: ColumnStats) -> Feature:
        return _TaggedTextEncoder(column, **super().fit(column, stats).export_fitted_state())

    def restore(self, column: TableColumn, state: base.State) -> Feature:
        return _TaggedTextEncoder(column, **state)

    def split_texts(self, values: Iterable[Any]) -> Iterator[TokenizedWords]:
        """Tokenize each string or list of words. A value that is neither has no words."""
        if self._reads_whole_text:
            return map(self.get_tokenizer().split_by_tokenizer, (value or "" for value in values))
        return map(self.get_tokenizer().split_words, map(read_words, values))

    def _serialize(self, name: str, values: pa.Array, missing: Markers, problems: InvalidRowCollector) -> Payloads:
        texts = values.to_pylist()
        if len(texts) >= MIN_WORD_ROWS and are_words(texts):
            problems.truncated[f"column {name!r} {WITHOUT_CONTEXT}"] += len(texts)
        return self._serialize_words(texts)

    def serialize_examples(
        self, name: str, values: pa.Array, labels: pa.RecordBatch, missing: Markers, problems: InvalidRowCollector
    ) -> Payloads:
        texts = values.to_pylist()
        for row, label in enumerate(decode_arrow_encodings(labels[0]).to_pylist() if is_text(values.type) else ()):
            with suppress(DataError):  # reported with the labels
                texts[row] = read_tagged_words(texts[row], label)[0]
        return self._serialize_words(texts)

    def _serialize_words(self, values: Iterable[Any]) -> Payloads:
        payloads = []
        for words in self.split_texts(values):
            entries = np.empty(len(words.ids), BAG_ENTRY)
            entries["index"] = words.ids
            entries["weight"] = np.bincount(words.first_tokens, minlength=len(entries))
            payloads.append(entries.tobytes() if len(words.first_tokens) else b"")
        return Payloads(payloads, payloads)


class _TaggedTextEncoder(PretrainedFeatureEncoder):
    """Passes the stored value of a `TaggedText` column to `nn.WordEncoder` as its input."""

    @property
    def input_spec(self) -> Input:
        return replace(super().input_spec, shape=(1,), sparse=True)

    def encode(self, stored: Array) -> Array:
        return stored[:, None]
