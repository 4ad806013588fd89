"""Reading the label column ahead of a fit, to find tags and choose the loss."""

from __future__ import annotations

import os
from collections.abc import Iterable
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pyarrow as pa

from sparkdl.api.sources import is_spark_frame, to_arrow_table
from sparkdl.data import DataSpec
from sparkdl.data.io.arrow import get_logical_type, is_list, is_text
from sparkdl.data.io.files import find_format, open_file_dataset
from sparkdl.data.io.normalize import decode_arrow_encodings, normalize_string
from sparkdl.errors import DataError
from sparkdl.nn import Loss
from sparkdl.tasks._registry import check_loss_suits_labels, choose_loss, choose_task

if TYPE_CHECKING:
    from pyspark.sql import DataFrame

__all__ = ["resolve_multilabel_target"]

MAX_TAGS = 2000  # that are collected automatically; each takes one byte per row in the shards


def resolve_multilabel_target(data: Any, spec: DataSpec, loss: Loss | None) -> tuple[DataSpec, Loss | None]:
    """Detect a multi-label target, collect its class names ("tags"), and choose the task's default loss.

    Raises:
        ConfigError: If the loss does not support several labels per row.
        DataError: If a tag column has no tags or too many.
    """
    loss = choose_loss(spec, loss)
    if choose_task(spec, loss)._collects_tags(loss) and isinstance(spec.label, str) and not spec.tags:
        if is_spark_frame(data):
            values = _collect_multilabel_classes_on_spark(data, spec.label)
        else:
            values = _collect_multilabel_classes_locally(
                _read_label_column(data, spec, parse_text=loss is not None), spec.label
            )
        if values is not None:
            spec = replace(spec, tags=_build_multilabel_vocabulary(spec.label, values))
    loss = choose_loss(spec, loss)
    check_loss_suits_labels(spec, loss)
    return spec, loss


def _make_training_examples(data: Any, valid: Any, spec: DataSpec) -> tuple[Any, Any]:
    """Let the task turn the training rows and any validation rows into examples."""
    task = choose_task(spec, None)
    return task.make_examples(data, spec), None if valid is None else task.make_examples(valid, spec)


def _build_multilabel_vocabulary(name: str, values: set[str]) -> tuple[str, ...]:
    if len(values) > MAX_TAGS:
        raise DataError(
            f"column {name!r} has more than {MAX_TAGS:,} distinct tags. List those to predict in data.tags."
        )
    if not (tags := set(map(normalize_string, values)) - {""}):
        raise DataError(f"column {name!r} must contain at least one tag, but all its lists are empty.")
    return tuple(sorted(tags))


def _collect_multilabel_classes_on_spark(df: DataFrame, name: str) -> set[str] | None:
    """Collect up to MAX_TAGS + 1 distinct class names from a multi-label column of a Spark DataFrame.

    Return None if the column does not hold lists of strings.
    """
    from pyspark.sql import functions as F

    from sparkdl.data.spark._waits import watch_jobs
    from sparkdl.data.spark.columns import quote_column

    if [dtype for column, dtype in df.dtypes if column == name] != ["array<string>"]:
        return None
    tags = df.select(F.explode(quote_column(name))).dropna().distinct()
    with watch_jobs(df.sparkSession, "list the labels"):
        return {row[0] for row in tags.limit(MAX_TAGS + 1).collect()}


def _collect_multilabel_classes_locally(batches: Iterable[pa.RecordBatch], name: str) -> set[str] | None:
    """Collect the distinct class names of a multi-label column from Arrow batches.

    Return None if the column does not hold lists of strings.
    """
    tags: set[str] | None = None
    for batch in batches:
        dtype = get_logical_type(batch[name].type) if batch.schema.names.count(name) == 1 else pa.null()
        if not (is_list(dtype) and is_text(dtype.value_type)):
            break
        tags = {*(tags or ()), *decode_arrow_encodings(batch[name]).flatten().unique().drop_null().to_pylist()}
        if len(tags) > MAX_TAGS:
            break
    return tags


def _read_label_column(data: Any, spec: DataSpec, *, parse_text: bool) -> Iterable[pa.RecordBatch]:
    """Read the label column of local data as Arrow batches, to find the classes of a multi-label target.

    JSON files are slow to parse, so they are read only if `parse_text` is set. CSV files give no batches.
    """
    if not isinstance(data, str | os.PathLike):
        batches: list[pa.RecordBatch] = to_arrow_table(data, spec.label_columns).to_batches()
        return batches
    try:
        file_format = find_format(data)
    except DataError:  # a missing path is reported when the rows are read, after the other arguments are validated
        return ()
    if file_format not in ("parquet", "delta", "iceberg") and not (parse_text and file_format == "json"):
        return ()
    files = open_file_dataset(data, spec=spec, columns=spec.label_columns)
    return files.batches() if spec.label in files.schema.names else ()
