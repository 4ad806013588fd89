"""`sparkdl predict --chunk`, which scores the windows of long texts.

The model reads each window under the name of the text column, which the output then omits.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

import pyarrow as pa

from sparkdl.api.inference.chunks import Chunker, create_model_chunker
from sparkdl.api.model import TrainedModel
from sparkdl.cli._output import PredictionOutputOptions
from sparkdl.errors import ConfigError
from sparkdl.read.io.copies import map_copied_columns
from sparkdl.read.io.files import DataFile, FileDataset

if TYPE_CHECKING:
    from pyspark.sql import DataFrame


def chunk_files(
    args: argparse.Namespace, model: TrainedModel, files: FileDataset, output: PredictionOutputOptions
) -> tuple[FileDataset, PredictionOutputOptions]:
    """Return a reader of the local files that yields one row per window, and the output options for those rows."""
    chunker, source, output = _prepare(args, model, files.schema.names, output)

    def split(batch: pa.RecordBatch) -> pa.RecordBatch:
        windows = chunker.chunk_arrow(batch)
        return windows.append_column(source, windows[chunker.names[0]])

    def read_windows(file: DataFile, _: Sequence[str]) -> Iterator[pa.RecordBatch]:
        return map(split, replace(files, data_files=[file]).batches())

    schema = split(pa.RecordBatch.from_pylist([], files.schema)).schema
    return replace(files, schema=schema, _read=read_windows), output


def chunk_rows(
    args: argparse.Namespace, model: TrainedModel, rows: DataFrame, output: PredictionOutputOptions
) -> tuple[DataFrame, PredictionOutputOptions]:
    """Return a Spark DataFrame with one row per window, and the output options for those rows."""
    from sparkdl.read.spark.columns import quote_column

    chunker, source, output = _prepare(args, model, rows.columns, output)
    return chunker.chunk_on_spark(rows).withColumn(source, quote_column(chunker.names[0])), output


def _prepare(
    args: argparse.Namespace, model: TrainedModel, columns: Sequence[str], output: PredictionOutputOptions
) -> tuple[Chunker, str, PredictionOutputOptions]:
    features = model.data.spec.features
    if not (matches := [name for name in features if name.lower() == args.chunk.lower()]):
        raise ConfigError(f"--chunk must name a column that the model reads, {list(features)}; got {args.chunk!r}.")
    options = args.overlap, args.chunk_length, args.chunk_prefix
    chunker = create_model_chunker(model.model, model.data, matches[0], *options)
    source = chunker.find_source(columns)
    if source.lower() in map(str.lower, [*chunker.names, *(output.keep or ())]):
        raise ConfigError(
            f"--chunk replaces the column {source!r} with {', '.join(chunker.names)}. Remove it from --keep, or choose "
            "other names with --chunk-prefix."
        )
    others = [name for name in map_copied_columns(columns) if name != source] if output.keep is None else output.keep
    return chunker, source, replace(output, keep=list(dict.fromkeys([*others, *chunker.names])))
