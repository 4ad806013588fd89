"""A tagger's examples from a frame or a Parquet file with one word per row. The readers join the rows of CSV files."""

from __future__ import annotations

import os
from functools import partial
from typing import TYPE_CHECKING, Any

import pyarrow as pa

from sparkdl.data import DataSpec
from sparkdl.data.conventions.word_rows import find_sentence_column, group_words, list_sentence_names
from sparkdl.data.io.files import find_format, open_file_dataset
from sparkdl.data.io.in_memory import to_arrow_table
from sparkdl.data.text.detection import SAMPLE_ROWS
from sparkdl.tasks.groups import is_spark
from sparkdl.versions import to_arrow

if TYPE_CHECKING:
    from pyspark.sql import DataFrame


def join_word_rows(data: Any, spec: DataSpec) -> Any:
    """Return one row per sentence if a column numbers the sentences of single words, and otherwise the data as it is."""
    is_path = isinstance(data, str | os.PathLike)
    rows = open_file_dataset(data) if is_path and find_format(data) != "csv" else data
    names = rows.schema.names if hasattr(getattr(rows, "schema", None), "names") else list(getattr(rows, "columns", ()))
    numbering = [name for name in list_sentence_names(names) if name not in spec.required_columns]
    if not numbering or not {*names} >= {*spec.required_columns}:
        return data
    columns = [*spec.required_columns, *numbering]
    if is_spark(rows):
        return _join_on_spark(rows, columns, spec)
    table = pa.Table.from_batches(rows.batches(), rows.schema) if is_path else to_arrow_table(rows, columns)
    sentence = find_sentence_column(table[:SAMPLE_ROWS], spec.features[0])
    if sentence is None:
        return data
    return pa.Table.from_batches(group_words(table.to_batches(), sentence, [*spec.features, *spec.label_columns]))


def _join_on_spark(df: DataFrame, columns: list[str], spec: DataSpec) -> DataFrame:
    """One task joins the rows, because a sentence may continue in the next partition."""
    from pyspark.sql import types as T

    from sparkdl.data.spark.columns import quote_column

    rows = df.select(*(quote_column(name).alias(name) for name in columns))
    sentence = find_sentence_column(to_arrow(rows.limit(SAMPLE_ROWS)), spec.features[0])
    if sentence is None:
        return df
    listed = [*spec.features, *spec.label_columns]
    fields = [T.StructField(f.name, T.ArrayType(f.dataType) if f.name in listed else f.dataType) for f in rows.schema]
    return rows.coalesce(1).mapInArrow(partial(group_words, sentence=sentence, listed=listed), T.StructType(fields))
