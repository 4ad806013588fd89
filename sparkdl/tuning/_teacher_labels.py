"""A teacher's predictions as labels: for rows without a label, and for a student that encodes the rows differently."""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl.api.inference.scoring import OutputColumns, Scorer
from sparkdl.api.model import TrainedModel
from sparkdl.api.sources import is_spark_frame, to_arrow_table
from sparkdl.data.io.files import open_file_dataset
from sparkdl.data.io.normalize import decode_arrow_encodings
from sparkdl.errors import DataError
from sparkdl.tasks.groups import Frame, get_schema, is_spark
from sparkdl.versions import from_arrow_schema

PREDICTION = "__sparkdl_prediction"
PROBABILITY = "__sparkdl_probability"
WEIGHT = "__sparkdl_weight"
MIN_SHARE = 0.02  # of a row's weight, below which a class is not worth a copy of the row


def open_rows(teacher: TrainedModel, data: Any) -> Frame:
    """Return those of the teacher's columns that the data has, as a Spark DataFrame or an Arrow table."""
    if is_spark_frame(data):
        return data
    names = teacher.data.spec.required_columns
    if isinstance(data, str | os.PathLike):
        files = open_file_dataset(data, info=teacher.data, columns=names)
        return pa.Table.from_batches(files.batches(), files.schema)
    return to_arrow_table(data, [name for name in names if name in getattr(data, "columns", ())])


def lacks_labels(teacher: TrainedModel, data: Any) -> bool:
    """Return whether the teacher's label column is absent or has a null."""
    label = teacher.data.spec.label
    if not isinstance(label, str):
        return False
    if is_spark_frame(data):
        from sparkdl.data.spark.columns import quote_column

        return label not in data.columns or not data.where(quote_column(label).isNull()).isEmpty()
    if isinstance(data, str | os.PathLike):
        files = open_file_dataset(data, info=teacher.data, columns=[label])
        return label not in files.schema.names or any(batch[label].null_count for batch in files.batches())
    rows = open_rows(teacher, data)
    return label not in rows.column_names or bool(rows[label].null_count)


def add_predictions(teacher: TrainedModel, rows: Frame) -> Frame:
    """Add the teacher's probabilities, if it has any, and put its prediction where a label is missing."""
    label = teacher.data.spec.label_name
    if is_spark(rows):
        from pyspark.sql import functions as F

        from sparkdl.data.spark.columns import quote_column

        scored = teacher.transform(rows, PREDICTION, PROBABILITY, output_types="plain")
        predicted = F.col(PREDICTION)
        if label in rows.columns:
            predicted = F.coalesce(quote_column(label), predicted)
        return scored.withColumn(label, predicted)
    outputs = OutputColumns(PREDICTION, PROBABILITY, plain_types=True)
    scorer = Scorer(teacher.model, teacher.params, teacher.data, outputs)
    results = pa.chunked_array(scorer.score_batches(rows.to_batches()), pa.struct(scorer.arrow_schema))
    columns = dict(zip(rows.column_names, rows.columns, strict=True))
    columns[PREDICTION] = columns[label] = pc.struct_field(results, "prediction")
    if "probability" in scorer.arrow_schema.names:
        columns[PROBABILITY] = pc.struct_field(results, "probability")
    if label in rows.column_names:
        columns[label] = _fill_nulls(decode_arrow_encodings(rows[label].combine_chunks()), columns[PREDICTION], label)
    return pa.table(columns)


def _fill_nulls(given: pa.Array, predicted: pa.ChunkedArray, name: str) -> pa.Array:
    try:
        return pc.if_else(given.is_null(), predicted.combine_chunks(), given.cast(predicted.type))
    except (pa.ArrowInvalid, pa.ArrowNotImplementedError) as e:
        raise DataError(
            f"column {name!r} must have the type of the teacher's labels, {predicted.type}; got {given.type}. "
            "Convert it."
        ) from e


def soften_labels(teacher: TrainedModel, scored: Frame, soft: float) -> Frame:
    """Mix the labels in a result of `add_predictions` with the teacher's predictions, which get the share `soft`.

    A row with a class becomes a row for each likely class, with its share as `WEIGHT`. The weighted cross-entropy of
    these rows is that of the soft target. A single number becomes the weighted mean of label and prediction.
    """
    spec = teacher.data.spec
    names = [*replace(spec, valid_column=None).required_columns, PREDICTION]
    names += [PROBABILITY] * bool(teacher.classes)
    soften = partial(_soften_batches, spec.label_name, teacher.classes, spec.weight, soft)
    if not is_spark(scored):
        return pa.Table.from_batches(soften(iter(scored.select(names).to_batches())))
    from sparkdl.data.spark.columns import quote_column

    scored = scored.select(*map(quote_column, names))
    schema = get_schema(scored)
    kept = [field for field in schema if field.name not in (spec.label, PREDICTION, PROBABILITY)]
    result = pa.schema([*kept, (spec.label_name, schema.field(PREDICTION).type), (WEIGHT, pa.float64())])
    return scored.mapInArrow(soften, from_arrow_schema(result))


def _soften_batches(
    label: str, classes: tuple[Any, ...], weight: str | None, soft: float, batches: Iterator[pa.RecordBatch]
) -> Iterator[pa.RecordBatch]:
    for batch in batches:
        batch = batch.filter(batch[PREDICTION].is_valid())
        predicted = batch[PREDICTION]
        labels = batch[label].cast(predicted.type)
        rows = np.arange(len(batch))
        weights = np.ones(len(batch))
        if classes:
            known = pa.array(classes, predicted.type)
            shares = soft * batch[PROBABILITY].flatten().to_numpy().reshape(len(batch), len(classes))
            shares += (1 - soft) * np.equal.outer(pc.index_in(labels, known).fill_null(-1), np.arange(len(classes)))
            is_kept = shares >= np.minimum(MIN_SHARE, shares.max(axis=1, keepdims=True))
            rows, indices = np.nonzero(is_kept)
            weights = shares[rows, indices] / (shares * is_kept).sum(axis=1)[rows]
            labels = known.take(indices)
        elif pa.types.is_floating(predicted.type):
            labels = pc.add(pc.multiply(predicted, soft), pc.multiply(labels, 1 - soft))
        if weight is not None:
            weights = weights * batch[weight].to_numpy(zero_copy_only=False)[rows]
        kept = {
            name: batch[name].take(rows) for name in batch.schema.names if name not in (label, PREDICTION, PROBABILITY)
        }
        yield pa.record_batch(kept | {label: labels, WEIGHT: pa.array(weights)})
