"""Arrow columns as matrices: one row of equal length for each row of the table, checked on the way."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._typing import Array
from sparkdl.data.io.arrow import is_image, is_list, is_text
from sparkdl.data.io.normalize import normalize_layout, parse_floats, trim_and_mask
from sparkdl.data.schema import Field
from sparkdl.data.shards.records import record
from sparkdl.data.stats.invalid_rows import Findings
from sparkdl.data.vision.decode import decode, unpack_image
from sparkdl.errors import DataError
from sparkdl.limits import MAX_LABEL_BYTES

TOO_LARGE = "too large for float32"

__all__ = [
    "column",
    "drop_oversized",
    "matrix",
    "nulls",
    "numbers",
    "numeric",
    "read_floats",
    "report_unparsed",
    "scalar",
]


def column(batch: pa.RecordBatch, name: str) -> pa.Array:
    """A column of a batch, its dictionary resolved."""
    return normalize_layout(batch.column(name))


def report_unparsed(name: str, reason: str, original: pa.Array, parsed: pa.Array, problems: Findings) -> pa.Array:
    """Report the rows that became null when `original` was converted to `parsed`, and return `parsed`."""
    if parsed.null_count > original.null_count:
        rows = np.flatnonzero(nulls(parsed) & ~nulls(original))
        problems.add(name, reason, rows, original[int(rows[0])].as_py())
    return parsed


def read_floats(name: str, texts: pa.Array, problems: Findings, decimal: str = ".") -> pa.Array:
    """Parse trimmed strings as float64, reporting the rows that are not numbers."""
    return report_unparsed(name, "not a number", texts, parse_floats(texts, decimal), problems)


def drop_oversized(name: str, texts: pa.Array, max_bytes: int, problems: Findings) -> pa.Array:
    """Replace strings longer than `max_bytes` with null, reporting their rows."""
    if texts.nbytes <= max_bytes or not (too_long := pc.greater(pc.binary_length(texts), max_bytes)).true_count:
        return texts
    reason = f"longer than the limit of {max_bytes:,} bytes"
    return report_unparsed(name, reason, texts, pc.if_else(too_long, None, texts), problems)


def numbers(values: pa.Array, dtype: Any) -> Array:
    """A column of numbers as (N,) of dtype; nulls become 0. No copy where types agree and there are no nulls.

    Errors: DataError for whole numbers that int64 does not hold where it is asked for.
    """
    whole = np.dtype(dtype).kind == "i"
    if pa.types.is_decimal(values.type) or (whole and pa.types.is_uint64(values.type)):
        try:
            values = values.cast(pa.int64() if whole else pa.float64(), safe=whole)
        except pa.ArrowInvalid as e:
            raise DataError(f"a whole number has more than 64 bits ({e}). Cast its column to a string.") from None
    if values.null_count:
        values = values.fill_null(False if pa.types.is_boolean(values.type) else 0)
    with np.errstate(over="ignore"):  # a float64 beyond float32 becomes infinite, which is then found
        return np.asarray(values.to_numpy(zero_copy_only=False)).astype(dtype, copy=False)


def matrix(field: Field, batch: pa.RecordBatch, found: Findings) -> tuple[Array, Field]:
    """The field of every row: x (N, width) as stored, and the field with its shape known.

    Faults go to `found`; rows that it marks as bad hold zeros. Without a declared shape, that of the first usable row
    counts.
    """
    if field.kind == "scalars":
        return _scalars(field, batch, found), field
    values = column(batch, field.name)
    if field.kind == "image":
        return _images(field, values, found)
    read = {"list": _lists, "vector": _vectors, "binary": _binary}[field.kind]
    x = read(field, values, found)
    if field.shape is None and x.shape[1]:
        field = replace(field, shape=(x.shape[1],), learnt=True)
    return x, field


def scalar(field: Field, batch: pa.RecordBatch, found: Findings) -> pa.Array:
    """A column of one value a row, as int64, float64 or string without nulls; for labels and weights."""
    values = column(batch, field.name)
    null = nulls(values)
    found.add(field.name, "null", np.flatnonzero(null), "null")
    if is_text(values.type):
        return drop_oversized(field.name, values.cast(pa.string()), MAX_LABEL_BYTES, found).fill_null("")
    y = numbers(values, field.dtype)
    _check_finite(field, field.name, y[:, None], values, found)
    return pa.array(y + 0.0 if y.dtype.kind == "f" else y)  # -0.0 equals 0.0


def _scalars(field: Field, batch: pa.RecordBatch, found: Findings) -> Array:
    """Columns side by side; of several types, as raw bytes (N, 1) that `numeric` reads."""
    packed = record(field.dtype)
    if packed is None:
        x = np.empty((batch.num_rows, len(field.columns)), field.dtype)
        targets = list(x.T)
    else:
        rows = np.empty(batch.num_rows, packed.dtype)
        x, targets = rows.view(f"V{rows.itemsize}")[:, None], packed.columns(rows)
    for name, target in zip(field.columns, targets, strict=True):
        parsed = values = column(batch, name)
        if is_text(values.type) or pa.types.is_null(values.type):
            values = trim_and_mask(values, ("",))
            parsed = read_floats(name, values, found)
        target[:] = y = numbers(parsed, target.dtype)
        _check_finite(field, name, y[:, None], values, found)
        if values.null_count:
            null = np.flatnonzero(nulls(values))
            found.add(name, "null", null, "null", field.keep)
            if field.keep:
                target[null] = np.nan
    return x


def numeric(field: Field, x: Array) -> Array:
    """What `matrix` has made of the field, as numbers of one type (N, width)."""
    packed = record(field.dtype)
    return x if packed is None else packed.matrix(x[:, 0])


def _lists(field: Field, values: pa.Array, found: Findings) -> Array:
    """Lists of numbers; rows with a null or a wrong length drop out, the rest is flattened."""
    arr = _as_lists(values)
    if field.depth > 1:
        return _nested(field, values, arr, found)
    null, length = nulls(arr), np.diff(arr.offsets.to_numpy())
    found.add(field.name, "null", np.flatnonzero(null), "null", field.keep and field.declared)
    width, wrong = _width(field, length, null, found, "elements")
    fine = ~(null | wrong)
    arr = arr if fine.all() else arr.filter(pa.array(fine))
    return _elements(field, values, arr.flatten(), np.flatnonzero(fine), width, found)


def _nested(field: Field, values: pa.Array, arr: pa.Array, found: Findings) -> Array:
    """Lists of lists, level by level."""
    rows, sizes = np.arange(len(values)), field.shape or ()
    for level, size in enumerate(sizes):
        null, length = nulls(arr), np.diff(arr.offsets.to_numpy())
        wrong = ~null & (length != size)
        inner = math.prod(sizes[:level])
        bad = _rows_of(null, rows, inner)
        found.add(field.name, "null" if level == 0 else "null element", bad, "null", field.keep and level == 0)
        bad = _rows_of(wrong, rows, inner)
        if len(bad):
            text = f"{length[np.argmax(wrong)]} elements along axis {level}, expected {size}"
            found.add(field.name, "wrong length", bad, text)
        fine = ~(null | wrong).reshape(len(rows), inner).any(axis=1)
        if not fine.all():
            rows, arr = rows[fine], arr.filter(pa.array(np.repeat(fine, inner)))
        arr = arr.flatten()
    return _elements(field, values, arr, rows, math.prod(sizes), found)


def _elements(field: Field, values: pa.Array, flat: pa.Array, rows: Array, width: int, found: Findings) -> Array:
    """Flattened elements of the rows `rows` -> x (N, width)."""
    x = numbers(flat, field.dtype).reshape(len(rows), width)
    _check_finite(field, field.name, x, values, found, rows)
    if flat.null_count:
        null = nulls(flat).reshape(x.shape)
        bad = _rows_of(null, rows, width)
        found.add(field.name, "null element", bad, values[int(bad[0])].as_py(), field.keep)
        if field.keep:
            x = np.where(null, np.nan, x).astype(field.dtype)
    return _spread(field, x, rows, len(values))


def _vectors(field: Field, values: pa.Array, found: Findings) -> Array:
    """Spark ML's vectors: struct (type 1 dense or 0 sparse, size, indices, values)."""
    kind, size, indices, elements = values.flatten()
    null, dense = nulls(values), numbers(kind, np.int8) == 1
    length = np.where(dense, numbers(pc.list_value_length(elements), np.int64), numbers(size, np.int64))
    found.add(field.name, "null", np.flatnonzero(null), "null", field.keep and field.declared)
    width, wrong = _width(field, length, null, found, "elements")
    rows = np.flatnonzero(~null & ~wrong)
    if dense[rows].all():
        fine = elements if len(rows) == len(values) else elements.take(pa.array(rows))
        return _elements(field, values, fine.flatten(), rows, width, found)
    x = np.zeros((len(values), width), field.dtype)
    full, thin = rows[dense[rows]], rows[~dense[rows]]
    x[full] = numbers(elements.take(pa.array(full)).flatten(), field.dtype).reshape(len(full), width)
    given = elements.take(pa.array(thin))
    row = np.repeat(thin, numbers(pc.list_value_length(given), np.int64))
    col = numbers(indices.take(pa.array(thin)).flatten(), np.int64)
    inside = (col >= 0) & (col < width)
    found.add(field.name, "index outside the vector", np.unique(row[~inside]), f"size {width}")
    x[row[inside], col[inside]] = numbers(given.flatten(), field.dtype)[inside]
    _check_finite(field, field.name, x, values, found)
    x[null] = np.nan if field.keep else 0
    return x


def _binary(field: Field, values: pa.Array, found: Findings) -> Array:
    """Raw bytes, one element each."""
    arr, rows = values.cast(pa.large_binary()), np.arange(len(values))
    null, length = nulls(arr), numbers(pc.binary_length(arr), np.int64)
    found.add(field.name, "null", np.flatnonzero(null), "null")
    width, wrong = _width(field, length, null, found, "bytes")
    fine = ~(null | wrong)
    if not fine.all():
        rows, arr = rows[fine], arr.filter(pa.array(fine))
    if len(rows) == 0:
        return np.zeros((len(values), width), np.uint8)
    _, offsets, data = arr.buffers()
    first = int(np.frombuffer(offsets, np.int64)[arr.offset])
    x = np.frombuffer(data, np.uint8, len(rows) * width, first).reshape(len(rows), width)
    return _spread(field, x, rows, len(values))


def _images(field: Field, values: pa.Array, found: Findings) -> tuple[Array, Field]:
    found.add(field.name, "null", np.flatnonzero(nulls(values)), "null")
    shape, x = field.shape, np.zeros((len(values), math.prod(field.shape or (0,))), np.uint8)
    size = None if shape is None else (shape[0], shape[1])
    read: Any = unpack_image if is_image(values.type) else decode
    for row in map(int, np.flatnonzero(~found.bad)):
        data = values[row].as_py()
        try:
            pixels = read(data, field.channels, size, field.resize)
        except (TypeError, ValueError) as e:
            origin = f"{len(data)} bytes" if isinstance(data, bytes) else data.get("origin", "an image")
            found.add(field.name, "not an image", np.array([row]), f"{origin}: {e}")
            continue
        if shape is None:
            shape, x = pixels.shape, np.zeros((len(values), pixels.size), np.uint8)
        if not field.declared:
            found.add_size(field.name, pixels.shape, row)
        if pixels.shape == shape:
            x[row] = pixels.reshape(-1)
        elif not field.declared:
            found.bad[row] = True
        else:
            text = f"height, width, channels {pixels.shape}, expected {shape}"
            found.add(field.name, "wrong size", np.array([row]), text)
    return x, replace(field, shape=shape, learnt=not field.declared)


def _width(field: Field, length: Array, null: Array, found: Findings, unit: str) -> tuple[int, Array]:
    """(Elements of a sample, rows (N,) bool that have another number), given the length of each sample.

    Without a declared shape the first row's counts, and the rows of each length are counted for the verdict.
    """
    if field.declared:
        width = math.prod(field.shape or ())
        wrong = ~null & (length != width)
        if wrong.any():
            text = f"{length[np.argmax(wrong)]} {unit}, expected {width}"
            found.add(field.name, "wrong length", np.flatnonzero(wrong), text)
        return width, wrong
    found.add(field.name, "empty", np.flatnonzero(~null & (length == 0)), f"no {unit}")
    given = np.flatnonzero(~null & (length > 0))
    found.measure(field.name, length[given], given)
    width = math.prod(field.shape) if field.shape else int(length[given[0]]) if len(given) else 0
    wrong = ~null & ((length != width) | (length == 0))
    found.bad |= wrong
    return width, wrong


def _as_lists(values: pa.Array) -> pa.Array:
    """Any of Arrow's list layouts as plain lists, at all levels."""

    def listed(kind: pa.DataType) -> pa.DataType:
        return pa.list_(listed(kind.value_type)) if is_list(kind) else kind

    target = listed(values.type)
    return values if values.type == target else values.cast(target)


def _spread(field: Field, x: Array, rows: Array, n: int) -> Array:
    """x of some rows -> x of all n: the others hold NaN where nulls are kept, otherwise 0."""
    if len(rows) == n:
        return x
    full = np.full((n, x.shape[1]), np.nan if field.keep else 0, field.dtype)
    full[rows] = x
    return full


def _check_finite(
    field: Field, name: str, x: Array, values: pa.Array, found: Findings, rows: Array | None = None
) -> None:
    if x.dtype.kind != "f" or float(np.abs(x).max(initial=0.0)) <= field.largest:  # false for NaN, too
        return
    infinite = np.isinf(x)
    large = (np.abs(x) > np.float64(field.largest)) & ~infinite
    for reason, hit in (("NaN", np.isnan(x)), ("infinite", infinite), (TOO_LARGE, large)):
        bad = np.flatnonzero(hit.any(axis=1))
        if len(bad):
            bad = bad if rows is None else rows[bad]
            found.add(name, reason, bad, values[int(bad[0])].as_py(), field.keep)


def _rows_of(mask: Array, rows: Array, inner: int) -> Array:
    """The rows that have a marked element, `inner` elements for each row."""
    if not mask.any():
        return rows[:0]
    hit: Array = rows[mask.reshape(len(rows), inner).any(axis=1)]
    return hit


def nulls(values: pa.Array) -> Array:
    """Which values are null, (N,) bool."""
    if values.null_count == 0:
        return np.zeros(len(values), bool)
    return np.asarray(values.is_null().to_numpy(zero_copy_only=False))
