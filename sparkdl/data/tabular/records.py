"""Conversion of tabular feature columns to a NumPy structured array for storage.

Numbers become float64 (NaN if missing), categories 64-bit hashes (0 if missing), and timestamps microseconds in local
time. No fitted vocabulary or scaling is needed, so statistics can be collected in the same pass over the data.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple, TypeVar, cast

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._typing import Array
from sparkdl.data.io.arrow import fits_int64, is_text
from sparkdl.data.io.columns import nullify_oversized_strings, parse_floats_recording_invalid, record_unparsable_rows
from sparkdl.data.io.normalize import (
    NUMBER,
    WITH_COMMA,
    decode_arrow_encodings,
    normalize_string_array,
    parse_integers,
    parse_times,
    trim_and_mask_missing,
)
from sparkdl.data.io.zones import to_naive_local_time
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.data.tabular.column_types import Categories, Category, Number, Time
from sparkdl.data.tabular.column_types import Sequence as Steps
from sparkdl.data.tabular.columns import TableColumn, build_record_dtype
from sparkdl.data.tabular.vocabulary import hash_categories
from sparkdl.limits import MAX_CATEGORY_BYTES

__all__ = ["NO_TIME", "NUMBER", "WITH_COMMA", "EncodedCategories", "columns_to_structured_array"]

NO_TIME = np.iinfo(np.int64).min  # a missing time
MAX_EXACT_INTEGER = 2.0**53  # in float64

T = TypeVar("T")


class EncodedCategories(NamedTuple):
    """A dictionary-encoded categorical column, so that each value is cleaned and hashed only once per batch.

    Attributes:
        values: Dictionary of int64 or string values.
        which: Indices into `values`, shape (N, ...). -1 means missing.
    """

    values: pa.Array
    which: Array

    def select_rows(self, kept: Array) -> EncodedCategories:
        """Select rows by a boolean mask or by indices."""
        return EncodedCategories(self.values, self.which[kept])


def columns_to_structured_array(
    columns: Sequence[TableColumn], batch: pa.RecordBatch, missing: Sequence[str], invalid_rows: InvalidRowCollector
) -> tuple[Array, dict[str, EncodedCategories]]:
    """Convert a batch's tabular features to a NumPy structured array with one record per row.

    Return that array and the dictionary-encoded categorical columns by name. Invalid rows are added to `invalid_rows`.
    """
    x, categories = np.zeros(batch.num_rows, build_record_dtype(columns)), dict[str, EncodedCategories]()
    for i, column in enumerate(columns):
        values, target = decode_arrow_encodings(batch.column(column.name)), x[f"f{i}"]
        if column.source == "nothing":
            values = _record_non_null_values_as_invalid(column, values, invalid_rows)
        if column.is_variable_length:  # filled by `serialize_variable_length_columns`
            continue
        if isinstance(column.kind, Category):
            read = _read_category_lists if isinstance(column.kind, Categories) else _dictionary_encode_column
            categories[column.name] = coded = read(column, values, missing, invalid_rows)
            target[...] = np.append(hash_categories(coded.values), np.uint64(0)).take(coded.which)
        elif isinstance(column.kind, Steps):
            target[...] = _read_padded_sequences(column, values, missing, invalid_rows)
        elif isinstance(column.kind, Time):
            target[...] = _read_timestamp_column(column, values, missing, invalid_rows)
        else:
            target[...] = _read_float_column(column, values, missing, invalid_rows)
    return x, categories


def _record_non_null_values_as_invalid(
    column: TableColumn, values: pa.Array, problems: InvalidRowCollector
) -> pa.Array:
    """Read a column of the wrong type as all nulls, and report each non-missing value as invalid.

    This accepts empty columns, which pandas stores as all-NaN floats.
    """
    nothing = pa.nulls(len(values))
    if pa.types.is_floating(values.type):
        wanted = "list" if isinstance(column.kind, Categories | Steps) else "string"
        reason = f"a number instead of a {'time' if isinstance(column.kind, Time) else wanted}"
        record_unparsable_rows(column.name, reason, pc.if_else(pc.is_nan(values), None, values), nothing, problems)
    return nothing


def _read_float_column(
    column: TableColumn, values: pa.Array, missing_markers: Sequence[str], problems: InvalidRowCollector
) -> Array:
    """Convert a column to float64 (N,), with NaN for missing values."""
    if is_text(values.type):
        decimal = column.kind.decimal if isinstance(column.kind, Number) else "."
        values = parse_floats_recording_invalid(
            column.name, trim_and_mask_missing(values, missing_markers), problems, decimal
        )
    x: Array = values.cast(pa.float64(), safe=False).to_numpy(zero_copy_only=False)
    infinite = np.flatnonzero(np.isinf(x))
    if len(infinite):
        problems.add(column.name, "infinite", infinite, x[infinite[0]])
        x = np.where(np.isinf(x), np.nan, x)
    return x


def _dictionary_encode_column(
    column: TableColumn, values: pa.Array, missing_markers: Sequence[str], problems: InvalidRowCollector
) -> EncodedCategories:
    """Dictionary-encode a categorical column, as normalized strings if it is a text column, otherwise as integers."""
    text = column.source == "text"
    if not text or pa.types.is_floating(values.type):
        values = _read_integer_column(column, values, missing_markers, problems)
    if text:
        values = nullify_oversized_strings(column.name, values.cast(pa.string()), MAX_CATEGORY_BYTES, problems)
    coded = values.dictionary_encode()
    distinct, index = coded.dictionary, coded.indices
    index = (index.fill_null(-1) if index.null_count else index).to_numpy(zero_copy_only=False)
    if text and (distinct := normalize_string_array(trim_and_mask_missing(distinct, missing_markers))).null_count:
        present = distinct.is_valid().to_numpy(zero_copy_only=False)
        index = np.append(np.where(present, np.cumsum(present) - 1, -1), -1)[index]
    return EncodedCategories(distinct.drop_null(), index)


def _read_integer_column(
    column: TableColumn, values: pa.Array, missing_markers: Sequence[str], problems: InvalidRowCollector
) -> pa.Array:
    """Convert a column of any numeric or string type to int64, exactly."""
    if fits_int64(values.type):
        return values.cast(pa.int64())
    if not pa.types.is_floating(values.type):
        texts = trim_and_mask_missing(values, missing_markers)
        return record_unparsable_rows(column.name, "not an integer", texts, parse_integers(texts), problems)
    x = pc.if_else(pc.is_nan(values), None, values).cast(pa.float64())  # pandas stores nullable integers as floats
    integral = pc.if_else(pc.and_(pc.is_finite(x), pc.equal(pc.floor(x), x)), x, None)
    record_unparsable_rows(column.name, "not an integer", x, integral, problems)
    exact = pc.if_else(pc.less_equal(pc.abs(x), MAX_EXACT_INTEGER), integral, None)
    reason = "not exact as a float; name the column in data.text"
    return record_unparsable_rows(column.name, reason, integral, exact, problems).cast(pa.int64())


def _read_timestamp_column(
    column: TableColumn, values: pa.Array, missing_markers: Sequence[str], problems: InvalidRowCollector
) -> Array:
    """Convert a date or timestamp column to int64 microseconds since 1970 in local time. Nulls become NO_TIME."""
    zone = cast(Time, column.kind).zone
    if is_text(values.type):
        texts = trim_and_mask_missing(values, (*missing_markers, "NaT"))
        values = record_unparsable_rows(column.name, "not an ISO 8601 time", texts, parse_times(texts, zone), problems)
    elif pa.types.is_timestamp(values.type) and values.type.tz is not None:
        values = to_naive_local_time(values, zone or values.type.tz)
    values = values.cast(pa.timestamp("us"), safe=False).cast(pa.int64()).fill_null(NO_TIME)
    return np.asarray(values.to_numpy(zero_copy_only=False))


def _read_category_lists(
    column: TableColumn, lists: pa.Array, missing_markers: Sequence[str], problems: InvalidRowCollector
) -> EncodedCategories:
    """Dictionary-encode a column of category lists, giving every list the column's configured length.

    Longer lists keep their first elements. Shorter lists are padded on the right.
    """
    flat, row, position, _ = _flatten_lists(lists)
    coded = _read_list_elements(_dictionary_encode_column, column, flat, row, missing_markers, problems)
    length = cast(Categories, column.kind).length
    index, kept = np.full((len(lists), length), -1), position < length
    index[row[kept], position[kept]] = coded.which[kept]
    return EncodedCategories(coded.values, index)


def _read_padded_sequences(
    column: TableColumn, lists: pa.Array, missing_markers: Sequence[str], problems: InvalidRowCollector
) -> Array:
    """Convert a column of numeric lists to a matrix (N, length), using the column's configured length.

    Longer lists keep their last elements. Shorter lists are padded on the left with NaN.
    """
    flat, row, position, lengths = _flatten_lists(lists)
    numbers = _read_list_elements(_read_float_column, column, flat, row, missing_markers, problems)
    length = cast(Steps, column.kind).length
    x, position = np.full((len(lists), length), np.nan), position + length - lengths[row]
    x[row[position >= 0], position[position >= 0]] = numbers[position >= 0]
    return x


def _flatten_lists(lists: pa.Array) -> tuple[pa.Array, Array, Array, Array]:
    """Return all list elements, the row and position of each element, and the length of each list."""
    element = pa.float64() if pa.types.is_null(lists.type) else lists.type.value_type
    lists = lists.cast(pa.large_list(element))
    lengths = pc.list_value_length(lists).fill_null(0).to_numpy(zero_copy_only=False).astype(np.int64)
    flat, row = lists.flatten(), np.repeat(np.arange(len(lists)), lengths)
    return flat, row, np.arange(len(flat)) - np.repeat(np.cumsum(lengths) - lengths, lengths), lengths


def _read_list_elements(
    convert: Callable[[TableColumn, pa.Array, Sequence[str], InvalidRowCollector], T],
    column: TableColumn,
    flat_elements: pa.Array,
    row_indices: Array,
    missing_markers: Sequence[str],
    problems: InvalidRowCollector,
) -> T:
    """Convert the flattened elements of a list column with the function `convert`, and return its result.

    An invalid element makes its whole row invalid. `row_indices` gives the row index of each element.
    """
    element_problems = InvalidRowCollector(len(flat_elements))
    elements = convert(column, flat_elements, missing_markers, element_problems)
    for (name, reason), problem in element_problems.found.items():
        problems.add(name, reason, np.unique(row_indices[element_problems.bad]), problem.text)
    return elements
