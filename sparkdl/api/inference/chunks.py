"""Tables with one row for each window of a text column. See `TrainedModel.chunk`."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, cast

import numpy as np
import pyarrow as pa

from sparkdl.api.inference.inputs import convert_dicts_to_dataframe
from sparkdl.columns.kinds.chat import Chat
from sparkdl.columns.kinds.pretrained import CHARS_PER_TOKEN
from sparkdl.data.schema import require_columns_exactly_once
from sparkdl.errors import ConfigError, DataError
from sparkdl.nn.containers.sequential import iter_layers
from sparkdl.nn.layers.decoder import TextDecoder
from sparkdl.nn.layers.encoder_decoder import EncoderDecoder
from sparkdl.nn.layers.text_readers import HypothesisScorer, PairEncoder
from sparkdl.pretrained.tokenizer import Tokenizer
from sparkdl.pretrained.windows import Windows
from sparkdl.read.io.arrow import is_text
from sparkdl.read.io.files import open_file_dataset
from sparkdl.read.io.in_memory import to_arrow_table
from sparkdl.read.io.normalize import decode_arrow_encodings
from sparkdl.read.names import match_column_name_case
from sparkdl.read.source.frames import convert_frame, is_instance, is_spark_frame

if TYPE_CHECKING:
    from pyspark.sql import DataFrame

    from sparkdl.data import DataInfo
    from sparkdl.nn import Model
    from sparkdl.pretrained import Encoder
    from sparkdl.pretrained.chat import ChatFormat

T5_LENGTH = 512  # of its training texts; relative positions would allow longer ones
WINDOW = pa.struct([("chunk", pa.large_string()), ("start", pa.int64()), ("end", pa.int64())])


@dataclass(frozen=True)
class Chunker:
    """Splits the texts in `column` into windows, one per row. The new columns are `WINDOW`'s fields with `prefix`."""

    windows: Windows
    column: str
    prefix: str

    @property
    def names(self) -> list[str]:
        """The names of the new columns."""
        return [self.prefix + field.name for field in WINDOW]

    def chunk(self, data: Any) -> Any:
        """Return the windows as a Spark or pandas DataFrame if `data` is one, and otherwise as an Arrow table."""
        data = convert_dicts_to_dataframe(data) if isinstance(data, Mapping | list) else convert_frame(data)
        if is_spark_frame(data):
            return self.chunk_on_spark(data)
        if is_instance(data, "pandas", "DataFrame"):
            return self._chunk_pandas(data)
        if isinstance(data, str | os.PathLike):
            files = open_file_dataset(data, text_columns=[self.column])
            data = pa.Table.from_batches(files.batches(), files.schema)
        return self.chunk_arrow(to_arrow_table(data))

    def chunk_arrow(self, rows: Any) -> Any:
        """Return the windows of an Arrow table or record batch."""
        source = self.find_source(rows.schema.names)
        windows = self._split(rows[source])
        parents = windows.value_parent_indices()
        others = [i for i, name in enumerate(rows.schema.names) if name != source]
        fields = [*map(rows.schema.field, others), *(f.with_name(self.prefix + f.name) for f in WINDOW)]
        columns = [*(rows.column(i).take(parents) for i in others), *windows.flatten().flatten()]
        return type(rows).from_arrays(columns, schema=pa.schema(fields))

    def _chunk_pandas(self, frame: Any) -> Any:
        import pandas as pd

        source = self.find_source([name for name in frame.columns if isinstance(name, str)])
        windows = self._split(to_arrow_table(frame[[source]])[source])
        result = frame.drop(columns=source).take(windows.value_parent_indices().to_numpy())
        added = pa.table(windows.flatten().flatten(), self.names).to_pandas(
            types_mapper={pa.int64(): pd.Int64Dtype()}.get
        )
        return result.assign(**{name: added[name].array for name in self.names})

    def chunk_on_spark(self, df: DataFrame) -> DataFrame:
        """Return the windows of a batch or streaming DataFrame. Only the text column passes through Python."""
        from pyspark.sql import functions as F

        from sparkdl._base.versions import from_arrow_schema
        from sparkdl.read.spark.arrow_function import create_udf
        from sparkdl.read.spark.columns import quote_column

        source = self.find_source(df.columns)
        if not (kind := df.schema[source].dataType.simpleString()).startswith(("string", "varchar", "char", "void")):
            raise self._build_type_error(kind)
        result_type = from_arrow_schema(pa.schema([("windows", pa.list_(WINDOW))]))[0].dataType
        split = create_udf(self._split_batches, result_type, name="sparkdl_chunk")
        windows = F.inline_outer(split(quote_column(source).cast("string"))).alias(*self.names)
        return df.select(*(quote_column(name) for name in df.columns if name != source), windows)

    def find_source(self, columns: Sequence[str]) -> str:
        """Return the text column's name as spelled in `columns`.

        Raise DataError if that column is missing, or if an output column already exists.
        """
        spelled = match_column_name_case(columns, [self.column], False)
        require_columns_exactly_once([self.column], spelled)
        source = columns[spelled.index(self.column)]
        if taken := [name for name in columns if name != source and name.lower() in map(str.lower, self.names)]:
            raise DataError(
                f'Output column {taken[0]!r} already exists. Rename it, or pass prefix="window_" or --chunk-prefix.'
            )
        return source

    def _split_batches(self, batches: Iterable[tuple[pa.Array, ...]]) -> Iterator[pa.Array]:
        return (self._split(texts) for (texts,) in batches)

    def _split(self, texts: Any) -> pa.ListArray:
        """Split each text into a list of `WINDOW` structs. A null text gives one window whose fields are null."""
        texts = decode_arrow_encodings(texts.combine_chunks() if isinstance(texts, pa.ChunkedArray) else texts)
        if not is_text(texts.type) and texts.null_count < len(texts):
            raise self._build_type_error(texts.type)
        lists = [
            [(None, None, None)] if text is None else [(text[a:b], a, b) for a, b in self.windows.find(text)]
            for text in texts.to_pylist()
        ]
        return pa.array(lists, pa.list_(WINDOW))

    def _build_type_error(self, kind: object) -> DataError:
        return DataError(f"chunk splits strings, but column {self.column!r} has type {kind}. Convert it to strings.")


def create_model_chunker(
    model: Model, info: DataInfo, column: str, overlap: int, max_length: int, prefix: str
) -> Chunker:
    """Return the chunker for a model's encoder of `column`, or else for its only text encoder."""
    encoders = {name: each for name, each in info.encoders.items() if each.modality in ("text", "chat")}
    if not encoders:
        raise ConfigError(
            "chunk needs a pretrained model that reads texts; this model has no tokenizer. Call chunk on an encoder "
            "from sparkdl.pretrained.load."
        )
    if column not in encoders and len({each.processor for each in encoders.values()}) > 1:
        raise ConfigError(f"column must be one of the columns with a tokenizer, {list(encoders)}; got {column!r}.")
    name = column if column in encoders else next(iter(encoders))
    encoder = encoders[name]
    default = limit = cast(Tokenizer, encoder.processor).max_length
    if isinstance(kind := info.spec.columns[name], Chat):
        if not isinstance(encoder.net, EncoderDecoder):
            room = cast(TextDecoder, encoder.net).positions - kind.resolved_max_new_tokens
            default = min(limit, max(room, limit // 2))
        elif not (kind.max_length or encoder.net.learned_positions):
            default = min(limit, T5_LENGTH)
    for layer, _ in iter_layers(model.net, model.in_shape):
        if isinstance(layer, PairEncoder):  # which never truncates a text that has at most half of the tokens
            default = (limit - layer.separators) // 2 + 1
        elif isinstance(layer, HypothesisScorer):
            default = limit + 1 - max(map(len, layer.hypotheses))
    return create_chunker(encoder, column, overlap, max_length or default, prefix)


def create_chunker(encoder: Encoder, column: str, overlap: int, max_length: int, prefix: str) -> Chunker:
    """Return the chunker for an encoder. Raise ConfigError if it reads no texts, or an argument is invalid."""
    if not isinstance(tokenizer := encoder.processor, Tokenizer):
        raise ConfigError(f"chunk needs an encoder of texts; {encoder.name!r} reads {encoder.modality} data.")
    if not isinstance(column, str):
        raise ConfigError(f'column must be the name of one column, such as "body"; got {column!r:.80}.')
    count: Callable[[str], int] = tokenizer.count_tokens
    if encoder.modality == "chat" and not encoder.is_encoder_decoder:
        count = partial(_count_chat_tokens, encoder.chat_format)
    max_length = max_length or tokenizer.max_length
    fixed = count("")
    if not (isinstance(max_length, int | np.integer) and fixed < max_length <= tokenizer.max_length):
        raise ConfigError(
            f"max_length must be an integer from {fixed + 1} to {tokenizer.max_length}; got {max_length!r}."
        )
    if not (isinstance(overlap, int | np.integer) and 0 <= overlap < max_length - fixed):
        raise ConfigError(f"overlap must be a number of tokens from 0 to {max_length - fixed - 1}; got {overlap!r}.")
    return Chunker(Windows(tokenizer, count, max_length, CHARS_PER_TOKEN * max_length, overlap), column, prefix)


def _count_chat_tokens(chat_format: ChatFormat, text: str) -> int:
    return len(chat_format.encode_prompt([{"role": "user", "content": text}]))
