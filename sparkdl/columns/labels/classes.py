"""The label kind of classification, with one class per row."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import pyarrow as pa

from sparkdl.columns.labels.base import LabelBatch, LabelKind
from sparkdl.columns.labels.indices import LabelMap, merge_spellings
from sparkdl.columns.labels.numbers import get_label_type, read_scalars
from sparkdl.columns.labels.strings import find_rows_with
from sparkdl.columns.matrices import get_decoded_column
from sparkdl.data.spec import DataSpec
from sparkdl.data.storage_fields import (
    StorageField,
    build_type_error,
)
from sparkdl.read.io.arrow import is_integral_type, is_list, is_ml_vector_type, is_number, is_text


class Classes(LabelKind):
    """Labels with one class per row, given as a number, a boolean or a string."""

    def choose_storage(self, spec: DataSpec, schema: pa.Schema) -> StorageField:
        name = spec.label_name
        kind = get_label_type(spec, schema)
        if is_text(kind):
            return StorageField((name,), "string", "str")
        if not is_number(kind):
            remedy = "Cast it to a string or a number."
            if is_list(kind) or is_ml_vector_type(kind):
                remedy = "If it is one-hot, pass the class index instead, such as the input of OneHotEncoder."
            if is_list(kind):
                remedy += ' For array targets, use a regression loss, such as "mse".'
                remedy += ' For one class per step, set the task "tagging".'
            raise build_type_error(name, schema, "a class label must be a number, a boolean or a string", remedy)
        if pa.types.is_boolean(kind):
            return StorageField((name,), "bool", "int64")
        if is_integral_type(kind):
            return StorageField((name,), "int", "int64")
        return StorageField((name,), "float", "float64")

    def fit_classes(self, spec: DataSpec, counts: Mapping[Any, int], known: LabelMap | None) -> LabelMap:
        is_literal = known is not None or spec.label in spec.text
        return super().fit_classes(spec, counts if is_literal else merge_spellings(counts), known)

    def read(self, batch: LabelBatch) -> pa.Array:
        name = batch.storage.name
        for marker in batch.missing_labels:
            rows = find_rows_with(get_decoded_column(batch.rows, name), [marker])
            batch.problems.add(name, f"the missing value {marker!r}", rows, marker)
        return read_scalars(batch, batch.rows)
