"""Validating conversion of Arrow columns to NumPy matrices with one row per sample."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.limits import MAX_LABEL_BYTES
from sparkdl._base.typing import Array
from sparkdl.columns.padding import pad_lists
from sparkdl.columns.vision.image_columns import read_images
from sparkdl.data.shards.records import parse_record_layout
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.data.storage_fields import StorageField
from sparkdl.read.io.arrow import is_text, map_leaf_types
from sparkdl.read.io.normalize import (
    decode_arrow_encodings,
    null_mask,
    nullify_oversized_strings,
    parse_floats_recording_invalid,
    standardize_strings,
    to_numpy_vector,
    trim_and_mask_missing,
)

TOO_LARGE = "too large for float32"


def get_decoded_column(batch: pa.RecordBatch, name: str) -> pa.Array:
    """Return the named column of a batch, with dictionary and other encodings decoded."""
    return decode_arrow_encodings(batch.column(name))


def read_columns_as_matrix(
    field: StorageField, batch: pa.RecordBatch, invalid_rows: InvalidRowCollector
) -> tuple[Array, StorageField]:
    """Convert the feature or label columns of an Arrow batch to a NumPy matrix with one flattened sample per row.

    `field` names the columns and gives their dtype and sample shape. Return the matrix and `field`, with an undeclared
    shape taken from the first valid row. Invalid rows stay in the matrix and are recorded in `invalid_rows`.
    """
    if field.kind == "scalars":
        return _stack_scalar_columns(field, batch, invalid_rows), field
    values = get_decoded_column(batch, field.name)
    if field.kind == "image":
        return read_images(field, values, invalid_rows)[:2]
    if field.depth > 1 and not field.has_declared_shape:
        field = _learn_nested_shape(field, values, invalid_rows)
        if field.shape is None:
            invalid_rows.add(field.name, "null or empty", np.arange(len(values)), "null")
            return np.zeros((len(values), 0), field.dtype), field
    readers = {"list": _list_column_to_matrix, "vector": _densify_ml_vectors, "binary": _binary_column_to_matrix}
    x = readers[field.kind](field, values, invalid_rows)
    if field.shape is None and x.shape[1]:
        field = replace(field, shape=(x.shape[1],), learnt=True)
    return x, field


def measure_value(value: Any) -> tuple[int, ...]:
    """Return the shape of nested lists along their first elements, or the length of bytes or a Spark ML vector."""
    if isinstance(value, dict):  # a vector as an Arrow struct
        return (len(value["values"]) if value["type"] == 1 else value["size"],)
    if isinstance(value, list) and value:
        return (len(value), *measure_value(value[0]))
    return (len(value),) if hasattr(value, "__len__") else ()


def _learn_nested_shape(field: StorageField, values: pa.Array, problems: InvalidRowCollector) -> StorageField:
    """Take the shape of nested lists from the first complete row, and record it for comparison among partitions."""
    for row in range(len(values) if field.shape is None else 0):
        shape = measure_value(values[row].as_py())
        if len(shape) == field.depth and all(shape):
            problems.record_sample_shape(field.name, shape, row)
            return replace(field, shape=shape, learnt=True)
    return field


def read_scalar_column(field: StorageField, batch: pa.RecordBatch, invalid_rows: InvalidRowCollector) -> pa.Array:
    """Read a label or weight column as int64, float64 or string. `invalid_rows` collects the invalid rows."""
    values = get_decoded_column(batch, field.name)
    null = null_mask(values)
    invalid_rows.add(field.name, "null", np.flatnonzero(null), "null")
    if is_text(values.type):
        texts = nullify_oversized_strings(field.name, values.cast(pa.string()), MAX_LABEL_BYTES, invalid_rows)
        return texts.fill_null("")
    y = to_numpy_vector(values, field.dtype)
    _record_non_finite_rows(field, field.name, y[:, None], values, invalid_rows)
    return pa.array(y + 0.0 if y.dtype.kind == "f" else y)  # -0.0 equals 0.0


def _stack_scalar_columns(field: StorageField, batch: pa.RecordBatch, problems: InvalidRowCollector) -> Array:
    """Stack scalar Arrow columns into a NumPy matrix (rows, columns).

    If the columns differ in dtype, return shape (rows, 1) instead, where each element holds the raw bytes of a row.
    """
    packed = parse_record_layout(field.dtype)
    if packed is None:
        x = np.empty((batch.num_rows, len(field.columns)), field.dtype)
        targets = list(x.T)
    else:
        rows = np.empty(batch.num_rows, packed.dtype)
        x, targets = rows.view(f"V{rows.itemsize}")[:, None], packed.split_into_columns(rows)
    formats = field.formats or ("",) * len(field.columns)
    for name, target, value_format in zip(field.columns, targets, formats, strict=True):
        parsed = values = get_decoded_column(batch, name)
        if is_text(values.type) or pa.types.is_null(values.type):
            values = standardize_strings(name, trim_and_mask_missing(values, ("",)), value_format, problems)
            parsed = parse_floats_recording_invalid(name, values, problems)
        target[:] = y = to_numpy_vector(parsed, target.dtype)
        _record_non_finite_rows(field, name, y[:, None], values, problems)
        if values.null_count:
            null = np.flatnonzero(null_mask(values))
            problems.add(name, "null", null, "null", field.keep)
            if field.keep:
                target[null] = np.nan
    return x


def to_numeric_array(field: StorageField, x: Array) -> Array:
    """Convert stored features to a numeric matrix (rows, features).

    Columns of mixed dtypes are stored as raw bytes, and are decoded here. Other input is returned unchanged.
    """
    packed = parse_record_layout(field.dtype)
    return x if packed is None else packed.records_to_matrix(x[:, 0])


def _list_column_to_matrix(field: StorageField, values: pa.Array, problems: InvalidRowCollector) -> Array:
    """Read a column of numeric lists, reporting nulls and wrong lengths."""
    arr = _cast_to_plain_lists(values)
    if field.pads and field.shape:
        shape = field.shape[: field.depth] if field.depth > 1 else (math.prod(field.shape),)
        arr = pad_lists(field.name, arr, shape, problems)
    if field.depth > 1:
        return _read_nested_lists(field, values, arr, problems)
    null, length = null_mask(arr), np.diff(arr.offsets.to_numpy())
    problems.add(field.name, "null", np.flatnonzero(null), "null", field.keep and field.has_declared_shape)
    width, wrong = _find_rows_of_wrong_length(field, length, null, problems, "elements")
    valid = ~(null | wrong)
    arr = arr if valid.all() else arr.filter(pa.array(valid))
    return _list_elements_to_matrix(field, values, arr.flatten(), np.flatnonzero(valid), width, problems)


def _read_nested_lists(
    field: StorageField, values: pa.Array, plain_lists: pa.Array, problems: InvalidRowCollector
) -> Array:
    """Flatten a column of nested lists into a matrix, recording rows that lack the declared shape as invalid."""
    rows = np.arange(len(values))
    sizes = (field.shape or ())[: field.depth]
    for level, size in enumerate(sizes):
        null, length = null_mask(plain_lists), np.diff(plain_lists.offsets.to_numpy())
        wrong = ~null & (length != size)
        inner = math.prod(sizes[:level])
        bad = _find_rows_with_flagged_elements(null, rows, inner)
        problems.add(field.name, "null" if level == 0 else "null element", bad, "null", field.keep and level == 0)
        bad = _find_rows_with_flagged_elements(wrong, rows, inner)
        if len(bad):
            text = f"{length[np.argmax(wrong)]} elements along axis {level}, expected {size}"
            problems.add(field.name, "wrong length", bad, text)
        valid = ~(null | wrong).reshape(len(rows), inner).any(axis=1)
        if not valid.all():
            rows, plain_lists = rows[valid], plain_lists.filter(pa.array(np.repeat(valid, inner)))
        plain_lists = plain_lists.flatten()
    return _list_elements_to_matrix(field, values, plain_lists, rows, math.prod(sizes), problems)


def _list_elements_to_matrix(
    field: StorageField,
    values: pa.Array,
    flat_elements: pa.Array,
    row_indices: Array,
    width: int,
    problems: InvalidRowCollector,
) -> Array:
    """Reshape the concatenated elements of a list column into a matrix with `width` columns and a row per list.

    `flat_elements` holds only the lists at `row_indices`. Null and non-finite elements are recorded in `problems`.
    """
    x = to_numpy_vector(flat_elements, field.dtype).reshape(len(row_indices), width)
    _record_non_finite_rows(field, field.name, x, values, problems, row_indices)
    if flat_elements.null_count:
        null = null_mask(flat_elements).reshape(x.shape)
        bad = _find_rows_with_flagged_elements(null, row_indices, width)
        problems.add(field.name, "null element", bad, values[int(bad[0])].as_py(), field.keep)
        if field.keep:
            x = np.where(null, np.nan, x).astype(field.dtype)
    return _scatter_into_full_batch(field, x, row_indices, len(values))


def _densify_ml_vectors(field: StorageField, values: pa.Array, problems: InvalidRowCollector) -> Array:
    """Densify Spark ML vectors, which are structs of (type, size, indices, values). Type 1 means dense."""
    kind, size, indices, elements = values.flatten()
    null, dense = null_mask(values), to_numpy_vector(kind, np.int8) == 1
    length = np.where(dense, to_numpy_vector(pc.list_value_length(elements), np.int64), to_numpy_vector(size, np.int64))
    problems.add(field.name, "null", np.flatnonzero(null), "null", field.keep and field.has_declared_shape)
    width, wrong = _find_rows_of_wrong_length(field, length, null, problems, "elements")
    rows = np.flatnonzero(~null & ~wrong)
    if dense[rows].all():
        dense_values = elements if len(rows) == len(values) else elements.take(pa.array(rows))
        return _list_elements_to_matrix(field, values, dense_values.flatten(), rows, width, problems)
    x = np.zeros((len(values), width), field.dtype)
    dense_rows, sparse_rows = rows[dense[rows]], rows[~dense[rows]]
    dense_values = elements.take(pa.array(dense_rows))
    x[dense_rows] = to_numpy_vector(dense_values.flatten(), field.dtype).reshape(len(dense_rows), width)
    sparse_values = elements.take(pa.array(sparse_rows))
    row = np.repeat(sparse_rows, to_numpy_vector(pc.list_value_length(sparse_values), np.int64))
    col = to_numpy_vector(indices.take(pa.array(sparse_rows)).flatten(), np.int64)
    inside = (col >= 0) & (col < width)
    problems.add(field.name, "index outside the vector", np.unique(row[~inside]), f"size {width}")
    x[row[inside], col[inside]] = to_numpy_vector(sparse_values.flatten(), field.dtype)[inside]
    _record_non_finite_rows(field, field.name, x, values, problems)
    x[null] = np.nan if field.keep else 0
    return x


def _binary_column_to_matrix(field: StorageField, values: pa.Array, problems: InvalidRowCollector) -> Array:
    """Read a binary column as a uint8 matrix with one element per byte."""
    arr, rows = values.cast(pa.large_binary()), np.arange(len(values))
    null, length = null_mask(arr), to_numpy_vector(pc.binary_length(arr), np.int64)
    problems.add(field.name, "null", np.flatnonzero(null), "null")
    width, wrong = _find_rows_of_wrong_length(field, length, null, problems, "bytes")
    valid = ~(null | wrong)
    if not valid.all():
        rows, arr = rows[valid], arr.filter(pa.array(valid))
    if len(rows) == 0:
        return np.zeros((len(values), width), np.uint8)
    _, offsets, data = arr.buffers()
    first = int(np.frombuffer(offsets, np.int64)[arr.offset])
    x = np.frombuffer(data, np.uint8, len(rows) * width, first).reshape(len(rows), width)
    return _scatter_into_full_batch(field, x, rows, len(values))


def _find_rows_of_wrong_length(
    field: StorageField, lengths: Array, is_null: Array, problems: InvalidRowCollector, unit: str
) -> tuple[int, Array]:
    """Return the expected sample length and a mask (N,) of the rows with another length.

    Without a declared shape, the first row sets the length, and all lengths are counted for the error message.
    """
    if field.has_declared_shape:
        width = math.prod(field.shape or ())
        wrong = ~is_null & (lengths != width)
        if wrong.any():
            text = f"{lengths[np.argmax(wrong)]} {unit}, expected {width}"
            problems.add(field.name, "wrong length", np.flatnonzero(wrong), text)
        return width, wrong
    problems.add(field.name, "empty", np.flatnonzero(~is_null & (lengths == 0)), f"no {unit}")
    nonempty = np.flatnonzero(~is_null & (lengths > 0))
    problems.count_sample_lengths(field.name, lengths[nonempty], nonempty)
    width = math.prod(field.shape) if field.shape else int(lengths[nonempty[0]]) if len(nonempty) else 0
    wrong = ~is_null & ((lengths != width) | (lengths == 0))
    problems.bad |= wrong
    return width, wrong


def _cast_to_plain_lists(values: pa.Array) -> pa.Array:
    """Cast large and fixed-size lists to plain lists at every nesting level."""
    target = map_leaf_types(values.type, lambda leaf: leaf)
    return values if values.type == target else values.cast(target)


def _scatter_into_full_batch(field: StorageField, x: Array, row_indices: Array, total_rows: int) -> Array:
    """Expand a matrix of valid rows to the full batch size, placing them at `row_indices`.

    The other rows are filled with NaN if the column keeps missing values, and with 0 otherwise.
    """
    if len(row_indices) == total_rows:
        return x
    full = np.full((total_rows, x.shape[1]), np.nan if field.keep else 0, field.dtype)
    full[row_indices] = x
    return full


def _record_non_finite_rows(
    field: StorageField,
    column_name: str,
    x: Array,
    values: pa.Array,
    problems: InvalidRowCollector,
    row_indices: Array | None = None,
) -> None:
    if x.dtype.kind != "f" or float(np.abs(x).max(initial=0.0)) <= field.largest:  # false for NaN, too
        return
    infinite = np.isinf(x)
    large = (np.abs(x) > np.float64(field.largest)) & ~infinite
    for reason, hit in (("NaN", np.isnan(x)), ("infinite", infinite), (TOO_LARGE, large)):
        bad = np.flatnonzero(hit.any(axis=1))
        if len(bad):
            bad = bad if row_indices is None else row_indices[bad]
            problems.add(column_name, reason, bad, values[int(bad[0])].as_py(), field.keep)


def _find_rows_with_flagged_elements(mask: Array, row_indices: Array, elements_per_row: int) -> Array:
    """Return the entries of `row_indices` for which a flattened per-element mask has any True value."""
    if not mask.any():
        return row_indices[:0]
    hit: Array = row_indices[mask.reshape(len(row_indices), elements_per_row).any(axis=1)]
    return hit
