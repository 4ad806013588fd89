"""Validating conversion of Arrow columns to NumPy matrices with one row per sample."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._typing import Array
from sparkdl.data.io.arrow import is_image, is_list, is_text
from sparkdl.data.io.normalize import decode_arrow_encodings, parse_floats, trim_and_mask_missing
from sparkdl.data.schema import StorageField
from sparkdl.data.shards.records import parse_record_layout
from sparkdl.data.stats.invalid_rows import InvalidRows
from sparkdl.data.vision.decode import decode_image, unpack_image
from sparkdl.errors import DataError
from sparkdl.limits import MAX_LABEL_BYTES

TOO_LARGE = "too large for float32"

__all__ = [
    "drop_oversized_strings",
    "get_decoded_column",
    "null_mask",
    "read_floats",
    "read_matrix",
    "read_scalar_column",
    "report_unparsed_rows",
    "to_numeric_array",
    "to_numpy_vector",
]


def get_decoded_column(batch: pa.RecordBatch, name: str) -> pa.Array:
    """Return the named column of a batch, with dictionary and other encodings decoded."""
    return decode_arrow_encodings(batch.column(name))


def report_unparsed_rows(
    name: str, reason: str, original: pa.Array, parsed: pa.Array, problems: InvalidRows
) -> pa.Array:
    """Record the rows whose value could not be parsed (became null) as invalid, and return the parsed column."""
    if parsed.null_count > original.null_count:
        rows = np.flatnonzero(null_mask(parsed) & ~null_mask(original))
        problems.add(name, reason, rows, original[int(rows[0])].as_py())
    return parsed


def read_floats(name: str, texts: pa.Array, problems: InvalidRows, decimal: str = ".") -> pa.Array:
    """Parse trimmed strings as float64, reporting the rows that are not numbers."""
    return report_unparsed_rows(name, "not a number", texts, parse_floats(texts, decimal), problems)


def drop_oversized_strings(name: str, texts: pa.Array, max_bytes: int, problems: InvalidRows) -> pa.Array:
    """Replace strings longer than `max_bytes` with null, reporting their rows."""
    if texts.nbytes <= max_bytes or not (too_long := pc.greater(pc.binary_length(texts), max_bytes)).true_count:
        return texts
    reason = f"longer than the limit of {max_bytes:,} bytes"
    return report_unparsed_rows(name, reason, texts, pc.if_else(too_long, None, texts), problems)


def to_numpy_vector(values: pa.Array, dtype: Any) -> Array:
    """Convert a numeric column to a NumPy array (N,), with 0 for nulls. Avoids a copy where possible.

    Raises:
        DataError: If an integer does not fit in int64.
    """
    whole = np.dtype(dtype).kind == "i"
    if pa.types.is_decimal(values.type) or (whole and pa.types.is_uint64(values.type)):
        try:
            values = values.cast(pa.int64() if whole else pa.float64(), safe=whole)
        except pa.ArrowInvalid as e:
            raise DataError(f"an integer has more than 64 bits ({e}). Cast its column to a string.") from None
    if values.null_count:
        values = values.fill_null(False if pa.types.is_boolean(values.type) else 0)
    with np.errstate(over="ignore"):  # overflow gives infinity, which callers report
        return np.asarray(values.to_numpy(zero_copy_only=False)).astype(dtype, copy=False)


def read_matrix(field: StorageField, batch: pa.RecordBatch, found: InvalidRows) -> tuple[Array, StorageField]:
    """Read the feature or label columns of a batch as a matrix (N, width) in their storage dtype.

    Also return `field`, the description of those columns, with its sample shape filled in.

    Invalid rows are added to `found` and filled with zeros. An undeclared shape is taken from the first valid row.
    """
    if field.kind == "scalars":
        return _read_scalars(field, batch, found), field
    values = get_decoded_column(batch, field.name)
    if field.kind == "image":
        return _read_images(field, values, found)
    read = {"list": _read_lists, "vector": _read_vectors, "binary": _read_binary}[field.kind]
    x = read(field, values, found)
    if field.shape is None and x.shape[1]:
        field = replace(field, shape=(x.shape[1],), learnt=True)
    return x, field


def read_scalar_column(field: StorageField, batch: pa.RecordBatch, found: InvalidRows) -> pa.Array:
    """Read a label or weight column as int64, float64 or string. `found` collects the invalid rows."""
    values = get_decoded_column(batch, field.name)
    null = null_mask(values)
    found.add(field.name, "null", np.flatnonzero(null), "null")
    if is_text(values.type):
        return drop_oversized_strings(field.name, values.cast(pa.string()), MAX_LABEL_BYTES, found).fill_null("")
    y = to_numpy_vector(values, field.dtype)
    _check_finite(field, field.name, y[:, None], values, found)
    return pa.array(y + 0.0 if y.dtype.kind == "f" else y)  # -0.0 equals 0.0


def _read_scalars(field: StorageField, batch: pa.RecordBatch, problems: InvalidRows) -> Array:
    """Stack scalar columns into a matrix. Columns of mixed dtypes are packed as one byte record per row (N, 1)."""
    packed = parse_record_layout(field.dtype)
    if packed is None:
        x = np.empty((batch.num_rows, len(field.columns)), field.dtype)
        targets = list(x.T)
    else:
        rows = np.empty(batch.num_rows, packed.dtype)
        x, targets = rows.view(f"V{rows.itemsize}")[:, None], packed.columns(rows)
    for name, target in zip(field.columns, targets, strict=True):
        parsed = values = get_decoded_column(batch, name)
        if is_text(values.type) or pa.types.is_null(values.type):
            values = trim_and_mask_missing(values, ("",))
            parsed = read_floats(name, values, problems)
        target[:] = y = to_numpy_vector(parsed, target.dtype)
        _check_finite(field, name, y[:, None], values, problems)
        if values.null_count:
            null = np.flatnonzero(null_mask(values))
            problems.add(name, "null", null, "null", field.keep)
            if field.keep:
                target[null] = np.nan
    return x


def to_numeric_array(field: StorageField, x: Array) -> Array:
    """Convert stored rows, which may be byte records of mixed dtypes, to a numeric array (N, width)."""
    packed = parse_record_layout(field.dtype)
    return x if packed is None else packed.unpack_matrix(x[:, 0])


def _read_lists(field: StorageField, values: pa.Array, problems: InvalidRows) -> Array:
    """Read a column of numeric lists, reporting nulls and wrong lengths."""
    arr = _cast_to_plain_lists(values)
    if field.depth > 1:
        return _read_nested_lists(field, values, arr, problems)
    null, length = null_mask(arr), np.diff(arr.offsets.to_numpy())
    problems.add(field.name, "null", np.flatnonzero(null), "null", field.keep and field.has_declared_shape)
    width, wrong = _check_lengths(field, length, null, problems, "elements")
    valid = ~(null | wrong)
    arr = arr if valid.all() else arr.filter(pa.array(valid))
    return _read_elements(field, values, arr.flatten(), np.flatnonzero(valid), width, problems)


def _read_nested_lists(field: StorageField, values: pa.Array, arr: pa.Array, problems: InvalidRows) -> Array:
    """Read nested lists, checking the length at each level."""
    rows, sizes = np.arange(len(values)), field.shape or ()
    for level, size in enumerate(sizes):
        null, length = null_mask(arr), np.diff(arr.offsets.to_numpy())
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
            rows, arr = rows[valid], arr.filter(pa.array(np.repeat(valid, inner)))
        arr = arr.flatten()
    return _read_elements(field, values, arr, rows, math.prod(sizes), problems)


def _read_elements(
    field: StorageField, values: pa.Array, flat: pa.Array, rows: Array, width: int, problems: InvalidRows
) -> Array:
    """Validate the flattened elements of the given `rows` and scatter them into a matrix (N, width)."""
    x = to_numpy_vector(flat, field.dtype).reshape(len(rows), width)
    _check_finite(field, field.name, x, values, problems, rows)
    if flat.null_count:
        null = null_mask(flat).reshape(x.shape)
        bad = _find_rows_with_flagged_elements(null, rows, width)
        problems.add(field.name, "null element", bad, values[int(bad[0])].as_py(), field.keep)
        if field.keep:
            x = np.where(null, np.nan, x).astype(field.dtype)
    return _scatter_rows(field, x, rows, len(values))


def _read_vectors(field: StorageField, values: pa.Array, problems: InvalidRows) -> Array:
    """Densify Spark ML vectors, which are structs of (type, size, indices, values). Type 1 means dense."""
    kind, size, indices, elements = values.flatten()
    null, dense = null_mask(values), to_numpy_vector(kind, np.int8) == 1
    length = np.where(dense, to_numpy_vector(pc.list_value_length(elements), np.int64), to_numpy_vector(size, np.int64))
    problems.add(field.name, "null", np.flatnonzero(null), "null", field.keep and field.has_declared_shape)
    width, wrong = _check_lengths(field, length, null, problems, "elements")
    rows = np.flatnonzero(~null & ~wrong)
    if dense[rows].all():
        dense_values = elements if len(rows) == len(values) else elements.take(pa.array(rows))
        return _read_elements(field, values, dense_values.flatten(), rows, width, problems)
    x = np.zeros((len(values), width), field.dtype)
    dense_rows, sparse_rows = rows[dense[rows]], rows[~dense[rows]]
    x[dense_rows] = to_numpy_vector(elements.take(pa.array(dense_rows)).flatten(), field.dtype).reshape(
        len(dense_rows), width
    )
    sparse_values = elements.take(pa.array(sparse_rows))
    row = np.repeat(sparse_rows, to_numpy_vector(pc.list_value_length(sparse_values), np.int64))
    col = to_numpy_vector(indices.take(pa.array(sparse_rows)).flatten(), np.int64)
    inside = (col >= 0) & (col < width)
    problems.add(field.name, "index outside the vector", np.unique(row[~inside]), f"size {width}")
    x[row[inside], col[inside]] = to_numpy_vector(sparse_values.flatten(), field.dtype)[inside]
    _check_finite(field, field.name, x, values, problems)
    x[null] = np.nan if field.keep else 0
    return x


def _read_binary(field: StorageField, values: pa.Array, problems: InvalidRows) -> Array:
    """Read a binary column as a uint8 matrix with one element per byte."""
    arr, rows = values.cast(pa.large_binary()), np.arange(len(values))
    null, length = null_mask(arr), to_numpy_vector(pc.binary_length(arr), np.int64)
    problems.add(field.name, "null", np.flatnonzero(null), "null")
    width, wrong = _check_lengths(field, length, null, problems, "bytes")
    valid = ~(null | wrong)
    if not valid.all():
        rows, arr = rows[valid], arr.filter(pa.array(valid))
    if len(rows) == 0:
        return np.zeros((len(values), width), np.uint8)
    _, offsets, data = arr.buffers()
    first = int(np.frombuffer(offsets, np.int64)[arr.offset])
    x = np.frombuffer(data, np.uint8, len(rows) * width, first).reshape(len(rows), width)
    return _scatter_rows(field, x, rows, len(values))


def _read_images(field: StorageField, values: pa.Array, problems: InvalidRows) -> tuple[Array, StorageField]:
    problems.add(field.name, "null", np.flatnonzero(null_mask(values)), "null")
    shape, x = field.shape, np.zeros((len(values), math.prod(field.shape or (0,))), np.uint8)
    size = None if shape is None else (shape[0], shape[1])
    read: Any = unpack_image if is_image(values.type) else decode_image
    for row in map(int, np.flatnonzero(~problems.bad)):
        data = values[row].as_py()
        try:
            pixels = read(data, field.channels, size, field.resize)
        except (TypeError, ValueError) as e:
            origin = f"{len(data)} bytes" if isinstance(data, bytes) else data.get("origin", "an image")
            problems.add(field.name, "not an image", np.array([row]), f"{origin}: {e}")
            continue
        if shape is None:
            shape, x = pixels.shape, np.zeros((len(values), pixels.size), np.uint8)
        if not field.has_declared_shape:
            problems.record_sample_shape(field.name, pixels.shape, row)
        if pixels.shape == shape:
            x[row] = pixels.reshape(-1)
        elif not field.has_declared_shape:
            problems.bad[row] = True
        else:
            text = f"height, width, channels {pixels.shape}, expected {shape}"
            problems.add(field.name, "wrong size", np.array([row]), text)
    return x, replace(field, shape=shape, learnt=not field.has_declared_shape)


def _check_lengths(
    field: StorageField, length: Array, null: Array, problems: InvalidRows, unit: str
) -> tuple[int, Array]:
    """Return the expected sample length and a mask (N,) of the rows with another length.

    Without a declared shape, the first row sets the length, and all lengths are counted for the error message.
    """
    if field.has_declared_shape:
        width = math.prod(field.shape or ())
        wrong = ~null & (length != width)
        if wrong.any():
            text = f"{length[np.argmax(wrong)]} {unit}, expected {width}"
            problems.add(field.name, "wrong length", np.flatnonzero(wrong), text)
        return width, wrong
    problems.add(field.name, "empty", np.flatnonzero(~null & (length == 0)), f"no {unit}")
    nonempty = np.flatnonzero(~null & (length > 0))
    problems.count_sample_lengths(field.name, length[nonempty], nonempty)
    width = math.prod(field.shape) if field.shape else int(length[nonempty[0]]) if len(nonempty) else 0
    wrong = ~null & ((length != width) | (length == 0))
    problems.bad |= wrong
    return width, wrong


def _cast_to_plain_lists(values: pa.Array) -> pa.Array:
    """Cast large and fixed-size lists to plain lists at every nesting level."""

    def to_list_type(kind: pa.DataType) -> pa.DataType:
        return pa.list_(to_list_type(kind.value_type)) if is_list(kind) else kind

    target = to_list_type(values.type)
    return values if values.type == target else values.cast(target)


def _scatter_rows(field: StorageField, x: Array, rows: Array, n: int) -> Array:
    """Scatter `x` into the given `rows` of an n-row matrix. Other rows are NaN if `field.keep`, else 0."""
    if len(rows) == n:
        return x
    full = np.full((n, x.shape[1]), np.nan if field.keep else 0, field.dtype)
    full[rows] = x
    return full


def _check_finite(
    field: StorageField, name: str, x: Array, values: pa.Array, problems: InvalidRows, rows: Array | None = None
) -> None:
    if x.dtype.kind != "f" or float(np.abs(x).max(initial=0.0)) <= field.largest:  # false for NaN, too
        return
    infinite = np.isinf(x)
    large = (np.abs(x) > np.float64(field.largest)) & ~infinite
    for reason, hit in (("NaN", np.isnan(x)), ("infinite", infinite), (TOO_LARGE, large)):
        bad = np.flatnonzero(hit.any(axis=1))
        if len(bad):
            bad = bad if rows is None else rows[bad]
            problems.add(name, reason, bad, values[int(bad[0])].as_py(), field.keep)


def _find_rows_with_flagged_elements(mask: Array, rows: Array, inner: int) -> Array:
    """Return the indices of the rows with any element flagged in `mask`. `inner` is the element count per row."""
    if not mask.any():
        return rows[:0]
    hit: Array = rows[mask.reshape(len(rows), inner).any(axis=1)]
    return hit


def null_mask(values: pa.Array) -> Array:
    """Return a boolean mask (N,) of the null values."""
    if values.null_count == 0:
        return np.zeros(len(values), bool)
    return np.asarray(values.is_null().to_numpy(zero_copy_only=False))
