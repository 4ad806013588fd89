"""Grouping a frame or a Parquet file with one word per row into sentences. The readers do that for CSV files."""

from __future__ import annotations

import os
from typing import Any

import pyarrow as pa

from sparkdl.api.sources import is_spark_frame
from sparkdl.data import DataSpec
from sparkdl.data.conventions.word_rows import find_sentence_column, group_words, list_sentence_names
from sparkdl.data.io.files import find_format, open_file_dataset
from sparkdl.data.io.in_memory import to_arrow_table
from sparkdl.data.text.detection import SAMPLE_ROWS


def join_word_rows(data: Any, spec: DataSpec) -> Any:
    """Group one-word rows into one row per sentence if the data has a sentence id column, or else return the data."""
    is_path = isinstance(data, str | os.PathLike)
    rows: Any = open_file_dataset(data) if is_path and find_format(data) != "csv" else data
    names = rows.schema.names if hasattr(getattr(rows, "schema", None), "names") else list(getattr(rows, "columns", ()))
    numbering = [name for name in list_sentence_names(names) if name not in spec.required_columns]
    if not numbering or not {*names} >= {*spec.required_columns}:
        return data
    columns = [*spec.required_columns, *numbering]
    listed = [*spec.features, *spec.label_columns]
    if is_spark_frame(rows):
        from sparkdl.data.spark.grouping import join_sentences

        return join_sentences(rows, columns, listed)
    table = pa.Table.from_batches(rows.batches(), rows.schema) if is_path else to_arrow_table(rows, columns)
    sentence = find_sentence_column(table[:SAMPLE_ROWS], spec.features[0])
    if sentence is None:
        return data
    return pa.Table.from_batches(group_words(table.to_batches(), sentence, listed))
