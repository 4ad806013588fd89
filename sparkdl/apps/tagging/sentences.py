"""Grouping a frame or a Parquet file with one word per row into sentences. The readers do that for CSV files."""

from __future__ import annotations

from typing import Any

import pyarrow as pa

from sparkdl.columns.conventions.word_rows import find_sentence_column, group_words, list_sentence_names
from sparkdl.columns.text.detection import SAMPLE_ROWS
from sparkdl.data.spec import DataSpec
from sparkdl.read.io.sentences import TagRequest
from sparkdl.read.source.opening import find_file_format, open_source
from sparkdl.tasks.groups import is_spark


def join_word_rows(data: Any, spec: DataSpec) -> Any:
    """Group one-word rows into one row per sentence if the data has a sentence id column, or else return the data."""
    source = open_source(data)
    if find_file_format(source) in ("csv", None):
        return data
    listed = [*spec.features, *spec.label_columns]
    tags = TagRequest(None, spec.label_name, False) if source.path is None else None  # text files are grouped below
    source = source.open_candidates(spec, spec.required_columns, (), tags)
    numbering = [name for name in list_sentence_names(source.column_names) if name not in spec.required_columns]
    if not numbering or not {*source.column_names} >= {*spec.required_columns}:
        return data
    columns = [*spec.required_columns, *numbering]
    rows = source.read_columns(columns)
    if is_spark(rows):
        from sparkdl.data.spark.grouping import join_sentences

        return join_sentences(rows, columns, listed)
    sentence = find_sentence_column(rows[:SAMPLE_ROWS], spec.features[0])
    return data if sentence is None else pa.Table.from_batches(group_words(rows.to_batches(), sentence, listed))
