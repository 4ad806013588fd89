"""Predictions as a table with one named column for each value, which a client can read without the model."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl.api.inference.scoring import Scorer
from sparkdl.tasks import OutputColumns


def predict_named_outputs(scorer: Scorer, batches: Iterable[pa.RecordBatch]) -> pa.Table:
    """Score rows, and give each class probability, target, quantile or restored column its own column."""
    has_probabilities = scorer.predicts_probabilities and len(scorer.prediction_shape) <= 1
    classes = name_label_columns("probability", scorer.output_labels if has_probabilities else ())
    outputs = OutputColumns(plain_types=True, class_probabilities=classes)
    outputs = replace(outputs, probability="") if scorer.predicts_probabilities else outputs
    scorer = replace(scorer, outputs=outputs)
    schema = scorer.arrow_schema
    scored = pa.chunked_array(scorer.score_batches(batches), pa.struct(schema)).combine_chunks()
    columns: dict[str, pa.Array] = {}
    for key, values in zip(schema.names, scored.flatten(), strict=True):
        name = outputs.get_column_name(key)
        if key == "prediction" and any(other.startswith("prediction_") for other in schema.names):
            continue  # each label has its own columns
        if pa.types.is_struct(values.type):
            columns |= {field.name: part for field, part in zip(values.type, values.flatten(), strict=True)}
        elif pa.types.is_list(values.type) and scorer.targets and not has_probabilities:
            names = name_label_columns(name, scorer.targets)
            columns |= {target: pc.list_element(values, np.int32(i)) for i, target in enumerate(names)}
        else:
            columns[name] = values
    return pa.table(columns)


def name_label_columns(prefix: str, labels: Sequence[object]) -> tuple[str, ...]:
    """Name one column per label. Spark ignores letter case, so labels that differ only in case get a suffix."""
    names: dict[str, str] = {}
    for label in labels:
        name = f"{prefix}_{label}"
        while name.lower() in names:
            name += "_"
        names[name.lower()] = name
    return tuple(names.values())
