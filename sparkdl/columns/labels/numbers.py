"""The label kind of numeric targets: one column, several columns, lists, or targets that a task computes."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.inputs import LABEL_PADDING
from sparkdl._base.typing import Array
from sparkdl.columns.kinds.base import Role
from sparkdl.columns.labels.base import LabelBatch, LabelKind, to_fixed_binary
from sparkdl.columns.labels.strings import parse_numeric_labels
from sparkdl.columns.matrices import get_decoded_column, read_columns_as_matrix, read_scalar_column
from sparkdl.data.spec import DataSpec
from sparkdl.data.stats.invalid_rows import OUTSIDE_DOMAIN
from sparkdl.data.storage_fields import (
    StorageField,
    build_type_error,
    choose_array_column_storage,
    get_max_float,
    suggest_numeric_conversion,
)
from sparkdl.read.io.arrow import get_logical_type, is_list, is_ml_vector_type, is_number, is_text
from sparkdl.read.io.normalize import null_mask, to_numpy_vector


class Numbers(LabelKind):
    """Numeric labels: regression targets, or the 0/1 indicators of multi-label classification."""

    def choose_role(self, spec: DataSpec) -> Role | None:
        return "number" if spec.target == "values" else None

    def choose_storage(self, spec: DataSpec, schema: pa.Schema) -> StorageField:
        names = spec.label_columns
        largest = get_max_float(spec.dtype)
        if len(names) > 1:
            for name in (name for name in names if not is_number(get_logical_type(schema.field(name).type))):
                remedy = 'Convert it to 0 and 1, or set the task "multitask" and omit the loss.'
                raise build_type_error(name, schema, "each of several labels must be a number or a boolean", remedy)
            return StorageField(names, "scalars", "float64", (len(names),), largest=largest)
        kind = get_label_type(spec, schema)
        if is_number(kind) or is_text(kind):
            return StorageField(names, "float", "float64", largest=largest)
        if not (is_list(kind) or is_ml_vector_type(kind)):
            remedy = suggest_numeric_conversion(kind)
            raise build_type_error(names[0], schema, "a regression target must be numeric", remedy)
        storage = choose_array_column_storage(names, kind, None, "float64", is_label=True)
        return replace(storage, dtype="float64", largest=largest)

    def read(self, batch: LabelBatch) -> pa.Array:
        spec = batch.spec
        name = batch.storage.name
        rows = batch.rows
        if batch.storage.kind == "list" and spec.label_length is not None:
            padded = _pad_lists(get_decoded_column(rows, name), spec.label_length, LABEL_PADDING)
            rows = pa.record_batch({name: padded})
        if batch.storage.kind in ("list", "vector", "scalars"):
            y, batch.storage = read_columns_as_matrix(batch.storage, rows, batch.problems)
            _check_domain(batch, y)
            return to_fixed_binary(y)
        if batch.storage.kind == "float" and is_text((values := get_decoded_column(rows, name)).type):
            rows = pa.record_batch({name: parse_amounts(batch, name, values)})
        return read_scalars(batch, rows)


def parse_amounts(batch: LabelBatch, name: str, texts: pa.Array) -> pa.Array:
    """Parse the text of the label `name` as float64, in its unit. Missing values become null."""
    units = batch.spec.label_unit
    unit = units if isinstance(units, str) else units.get(name, "")
    return parse_numeric_labels(name, texts, batch.spec.missing, batch.problems, batch.standardize, unit=unit)


def get_label_type(spec: DataSpec, schema: pa.Schema) -> pa.DataType:
    """Return the type of a single label column. Raise DataError if the column holds lists of tags."""
    kind = get_logical_type(schema.field(spec.label_name).type)
    if is_list(kind) and is_text(kind.value_type):
        raise build_type_error(spec.label_name, schema, 'lists of tags need the loss "binary_cross_entropy"')
    return kind


def read_scalars(batch: LabelBatch, rows: pa.RecordBatch) -> pa.Array:
    """Read one label per row from `rows`, which is `batch.rows` or a copy with its text labels parsed."""
    labels = read_scalar_column(batch.storage, rows, batch.problems)
    if batch.storage.kind == "float":
        _check_domain(batch, labels.to_numpy()[:, None])
    return labels


def _check_domain(batch: LabelBatch, y: Array) -> None:
    """Add the rows whose targets y (N, T) are outside the loss's domain to `batch.problems`."""
    loss = batch.spec._loss
    if loss is None:
        return
    usable = np.flatnonzero(~batch.problems.bad)
    rows = usable[loss.find_invalid_targets(y[usable].astype(batch.spec.dtype))]
    if len(rows):
        example = y[rows[0]].tolist() if y.shape[1] > 1 else y[rows[0], 0]
        reason = f"{OUTSIDE_DOMAIN} ({type(loss).__name__} needs {loss.target_domain})"
        batch.problems.add(", ".join(batch.storage.columns), reason, rows, example)


def _pad_lists(lists: pa.Array, least: int, fill: float) -> pa.Array:
    """Pad lists of numbers with `fill` to a common length of at least `least`. Null lists stay null."""
    lengths = to_numpy_vector(pc.list_value_length(lists), np.int64)
    length = int(lengths.max(initial=least))
    elements = pa.concat_arrays([lists.flatten().cast(pa.float64(), safe=False), pa.array([fill], pa.float64())])
    positions = np.full((len(lists), length), len(elements) - 1)
    positions[np.arange(length) < lengths[:, None]] = np.arange(len(elements) - 1)
    offsets = np.arange(len(lists) + 1, dtype=np.int32) * length
    return pa.ListArray.from_arrays(offsets, elements.take(positions.ravel()), mask=pa.array(null_mask(lists)))
