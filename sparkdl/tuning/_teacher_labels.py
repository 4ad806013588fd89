"""A teacher's predictions as labels: for rows without a label, and for a student that encodes the rows differently."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.typing import Array
from sparkdl._base.versions import from_arrow_schema
from sparkdl.api.inference.scoring import Scorer
from sparkdl.api.model import TrainedModel
from sparkdl.data.schema import require_columns_exactly_once
from sparkdl.errors import DataError
from sparkdl.read.io.arrow import is_list
from sparkdl.read.io.normalize import decode_arrow_encodings
from sparkdl.read.source.opening import open_source
from sparkdl.tasks import OutputColumns
from sparkdl.tasks.groups import Frame, get_schema, is_spark

PREDICTION = "__sparkdl_prediction"
PROBABILITY = "__sparkdl_probability"
WEIGHT = "__sparkdl_weight"
MIN_SHARE = 0.02  # of a row's weight, below which a class is not worth a copy of the row


def open_rows(teacher: TrainedModel, data: Any) -> Frame:
    """Read the columns that the teacher model needs from `data`, as a Spark DataFrame or an Arrow table.

    The features are required. The teacher's other columns, such as its label, are included if `data` has them.
    """
    names = teacher.data.spec.required_columns
    source = open_source(data).select(teacher.data.spec, teacher.data, names=names)
    require_columns_exactly_once(teacher.data.scoring_spec.required_columns, source.column_names)
    return source.read_columns(names)


def lacks_labels(teacher: TrainedModel, data: Any) -> bool:
    """Return whether a label column of the teacher is absent or has a null."""
    labels = teacher.data.spec.label_columns
    if not labels:
        return False
    rows = open_source(data).select(teacher.data.spec, teacher.data, names=labels).read_columns(labels)
    if not {*labels} <= {*rows.schema.names}:
        return True
    if is_spark(rows):
        from sparkdl.read.spark.columns import quote_column

        return any(not rows.where(quote_column(label).isNull()).isEmpty() for label in labels)
    return any(rows[label].null_count for label in labels)


def add_predictions(teacher: TrainedModel, rows: Frame) -> Frame:
    """Add the teacher's probabilities, if it has any, and put its prediction where a label is missing."""
    labels = teacher.data.spec.label_columns
    if is_spark(rows):
        from pyspark.sql import functions as F

        from sparkdl.read.spark.columns import quote_column

        scored = teacher.transform(rows, PREDICTION, PROBABILITY, output_types="plain")
        for i, label in enumerate(labels):
            predicted = F.col(PREDICTION)[i] if len(labels) > 1 else F.col(PREDICTION)
            if label in rows.columns:
                predicted = F.coalesce(quote_column(label), predicted)
            scored = scored.withColumn(label, predicted)
        return scored
    outputs = OutputColumns(PREDICTION, PROBABILITY, plain_types=True)
    scorer = Scorer(teacher.model, teacher.params, teacher.data, outputs)
    results = pa.chunked_array(scorer.score_batches(rows.to_batches()), pa.struct(scorer.arrow_schema))
    columns = dict(zip(rows.column_names, rows.columns, strict=True))
    columns[PREDICTION] = pc.struct_field(results, "prediction")
    if "probability" in scorer.arrow_schema.names:
        columns[PROBABILITY] = pc.struct_field(results, "probability")
    for label, values in _split_by_label(columns[PREDICTION], labels).items():
        columns[label] = values
        if label in rows.column_names:
            columns[label] = _fill_nulls(decode_arrow_encodings(rows[label].combine_chunks()), values, label)
    return pa.table(columns)


def _split_by_label(predicted: Any, labels: Sequence[str]) -> dict[str, Any]:
    """Return the predictions for each label column. With several columns, a prediction is a list."""
    if len(labels) == 1:
        return {labels[0]: predicted}
    return {label: pc.list_element(predicted, i) for i, label in enumerate(labels)}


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

    Each row is copied once per likely class or set of tags, with that label's share in the column `WEIGHT`. The
    weighted cross-entropy of the copies equals that of the soft target. A regression label becomes the weighted mean of
    the label and the prediction.
    """
    spec = teacher.data.spec
    names = [*replace(spec, valid_column=None, valid_time=None, valid_gap=None).required_columns, PREDICTION]
    classes = teacher.classes or (spec.tags if len(spec.tags) > 1 else ())
    names += [PROBABILITY] * bool(classes)
    soften = partial(_soften_batches, spec.label_columns, classes, spec.weight, soft)
    if not is_spark(scored):
        scored = scored.select(names)
        batches = scored.to_batches() or [pa.RecordBatch.from_pylist([], scored.schema)]
        return pa.Table.from_batches(soften(iter(batches)))
    from sparkdl.read.spark.columns import quote_column

    scored = scored.select(*map(quote_column, names))
    schema = get_schema(scored)
    labels = spec.label_columns
    kept = [field for field in schema if field.name not in (*labels, PREDICTION, PROBABILITY)]
    kind = pa.float64() if len(labels) > 1 else schema.field(PREDICTION).type
    result = pa.schema([*kept, *((label, kind) for label in labels), (WEIGHT, pa.float64())])
    return scored.mapInArrow(soften, from_arrow_schema(result))


def _soften_batches(
    names: Sequence[str], classes: tuple[Any, ...], weight: str | None, soft: float, batches: Iterator[pa.RecordBatch]
) -> Iterator[pa.RecordBatch]:
    for batch in batches:
        batch = batch.filter(batch[PREDICTION].is_valid())
        rows = np.arange(len(batch))
        weights = np.ones(len(batch))
        targets = {}
        for name, predicted in _split_by_label(batch[PREDICTION], names).items():
            labels = batch[name].cast(predicted.type)
            if classes:  # which implies a single label column
                probabilities = batch[PROBABILITY].flatten().to_numpy().reshape(len(batch), len(classes))
                has_tags = is_list(labels.type)
                class_values = pa.array(classes, labels.type.value_type if has_tags else labels.type)
                copy_rows = _copy_rows_per_tag_set if has_tags else _copy_rows_per_class
                rows, labels, weights = copy_rows(labels, class_values, probabilities, soft)
            elif pa.types.is_floating(predicted.type):
                labels = pc.add(pc.multiply(predicted, soft), pc.multiply(labels, 1 - soft))
            targets[name] = labels
        if weight is not None:
            weights = weights * batch[weight].to_numpy(zero_copy_only=False)[rows]
        dropped = (*names, PREDICTION, PROBABILITY)
        kept = {name: batch[name].take(rows) for name in batch.schema.names if name not in dropped}
        yield pa.record_batch(kept | targets | {WEIGHT: pa.array(weights)})


def _copy_rows_per_class(
    labels: pa.Array, classes: pa.Array, probabilities: Array, soft: float
) -> tuple[Array, pa.Array, Array]:
    """Return the row, label and weight of each copy. A label that is no class stays, so that the fit reports it."""
    given = pc.index_in(labels, classes).fill_null(-1).to_numpy()
    shares = soft * probabilities + (1 - soft) * np.equal.outer(given, np.arange(len(classes)))
    shares[given < 0] = np.arange(len(classes)) == 0
    is_kept = shares >= np.minimum(MIN_SHARE, shares.max(axis=1, keepdims=True))
    rows, indices = np.nonzero(is_kept)
    weights = shares[rows, indices] / (shares * is_kept).sum(axis=1)[rows]
    return rows, pc.if_else(given[rows] < 0, labels.take(rows), classes.take(indices)), weights


def _copy_rows_per_tag_set(
    labels: pa.Array, tags: pa.Array, probabilities: Array, soft: float
) -> tuple[Array, pa.Array, Array]:
    """Express soft multi-label targets as weighted copies of the rows. A row's k-th copy has its k likeliest tags.

    Return the row index, the tags and the weight of each copy.
    """
    given = pc.index_in(labels.flatten(), tags).fill_null(-1).to_numpy()
    shares = soft * probabilities.astype(np.float64)
    shares[labels.value_parent_indices().to_numpy()[given >= 0], given[given >= 0]] += 1 - soft
    order = np.argsort(-shares, axis=1, kind="stable")
    levels = np.take_along_axis(shares, order, axis=1).clip(0, 1) / MIN_SHARE
    weights = -MIN_SHARE * np.diff(levels.round(), prepend=round(1 / MIN_SHARE), append=0)
    rows, counts = np.nonzero(weights)
    chosen = order[rows][np.arange(len(tags)) < counts[:, None]]
    sets = pa.ListArray.from_arrays(np.r_[0, counts.cumsum()], tags.take(chosen))
    return rows, sets.cast(labels.type), weights[rows, counts]
