"""Normalization of Arrow columns, so that equal values encode equally whatever their physical type.

Training and every scoring path read their columns through these functions. A value that cannot be converted becomes
null, and `record_unparsable_rows` reports its row.
"""

from __future__ import annotations

import unicodedata
from collections.abc import Sequence
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.typing import Array
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.errors import DataError
from sparkdl.read.io.arrow import get_logical_type, is_list, is_list_view
from sparkdl.read.io.periods import convert_periods
from sparkdl.read.io.values import DECIMAL_COMMA, ISO, MISSING_MARKERS, PLACEHOLDERS, normalize_number_or_date_strings
from sparkdl.read.io.zones import to_naive_local_time

NUMBER = r"^[+-]?(\d+\.?\d*|\.\d+)([eE][+-]?\d+)?$"
WITH_COMMA = r"^[+-]?((\d+|\d{1,3}(\.\d{3})+)(,\d*)?|,\d+)([eE][+-]?\d+)?$"  # dots separate thousands
ISO_LENGTH = len("2024-01-31T12:00:00.000000")  # of a rewritten timestamp without its UTC offset


def decode_arrow_encodings(values: pa.Array) -> pa.Array:
    """Convert dictionary, run-end, view and extension arrays to plain Arrow arrays, also inside lists."""
    target = get_logical_type(values.type)
    if target == values.type:
        return values
    if isinstance(values, pa.ExtensionArray):
        return decode_arrow_encodings(values.storage)
    if pa.types.is_dictionary(values.type):
        return decode_arrow_encodings(values.dictionary).take(values.indices)
    if pa.types.is_run_end_encoded(values.type):
        return decode_arrow_encodings(pc.run_end_decode(values))
    if is_list(values.type) or is_list_view(values.type):
        lengths = pc.list_value_length(values).fill_null(0).cast(pa.int64())
        offsets = pa.concat_arrays([pa.array([0]), pc.cumulative_sum(lengths)])
        return pa.LargeListArray.from_arrays(offsets, decode_arrow_encodings(values.flatten()), mask=values.is_null())
    return values.cast(target)


def normalize_string(text: str) -> str:
    """Trim a string, compose its accents (Unicode NFC) and replace no-break spaces with spaces."""
    return unicodedata.normalize("NFC", text).replace("\u00a0", " ").strip()


def normalize_string_array(texts: pa.Array) -> pa.Array:
    """Trim each string of an Arrow array, apply Unicode NFC normalization and replace no-break spaces."""
    texts = pc.utf8_trim_whitespace(texts)
    special = pc.invert(pc.string_is_ascii(texts))
    if not special.true_count:
        return texts
    encoded = texts.filter(special).dictionary_encode()  # in Python, because older PyArrow does not compose accents
    distinct = pa.array(map(normalize_string, encoded.dictionary.to_pylist()), texts.type)
    return pc.replace_with_mask(texts, special, distinct.take(encoded.indices))


def trim_and_mask_missing(values: pa.Array, missing: Sequence[str]) -> pa.Array:
    """Convert values to trimmed strings, with null for the `missing` markers."""
    texts = pc.utf8_trim_whitespace(values.cast(pa.string()))
    is_missing = pc.is_in(texts, pa.array(missing, pa.string()))
    return pc.if_else(is_missing, None, texts) if is_missing.true_count else texts


def find_present_values(values: pa.Array | pa.ChunkedArray, skip_blank: bool) -> Array:
    """Return a mask (N,) of the values that are neither null nor, with `skip_blank`, strings of only whitespace."""
    if skip_blank:
        return np.asarray(pc.not_equal(pc.utf8_trim_whitespace(values.cast(pa.large_string())), "").fill_null(False))
    return np.asarray(values.is_valid())


def standardize_strings(name: str, texts: pa.Array, value_format: str, problems: InvalidRowCollector) -> pa.Array:
    """Rewrite trimmed strings in `value_format` as plain numbers or ISO 8601 times, and leave the others as they are.

    The missing markers of text files become null. An empty `value_format` changes nothing.
    """
    if not value_format:
        return texts
    texts = trim_and_mask_missing(texts, (*MISSING_MARKERS, *PLACEHOLDERS))
    standard = normalize_number_or_date_strings(texts, value_format)
    if value_format == DECIMAL_COMMA:
        is_plain = pc.match_substring_regex(texts, NUMBER)
        others = texts.filter(pc.and_(is_plain, standard.is_null()))
        ambiguous = texts.filter(pc.and_(is_plain, pc.not_equal(standard, texts))) if len(others) else others
        if len(ambiguous := ambiguous.filter(pc.match_substring(ambiguous, "."))):
            rows = np.flatnonzero(pc.is_in(texts, ambiguous).to_numpy(zero_copy_only=False))
            reason = "ambiguous, because dots separate thousands in the training data but not in all of these strings,"
            problems.add(name, reason, rows, ambiguous[0].as_py())
    return pc.coalesce(standard, texts)


def parse_floats(texts: pa.Array, decimal: str = ".") -> pa.Array:
    """Parse trimmed strings as float64. "true" and "false" are 1 and 0."""
    numbers = pc.if_else(pc.match_substring_regex(texts, WITH_COMMA if decimal == "," else NUMBER), texts, None)
    if decimal == ",":
        numbers = pc.replace_substring(pc.replace_substring(numbers, ".", ""), ",", ".")
    return _parse_true_false_as_one_zero(numbers.cast(pa.float64()), texts)


def parse_integers(texts: pa.Array) -> pa.Array:
    """Parse trimmed strings such as "3", "3.0" and "true" as int64, exactly."""
    (digits,) = pc.extract_regex(texts, r"^\+?(?P<digits>-?\d{1,19})(?:\.0*)?$").flatten()
    digits = pc.if_else(pc.match_substring_regex(texts, r"^0E-\d+$"), "0", digits)  # how Arrow prints a decimal zero
    return _parse_true_false_as_one_zero(_cast_or_null(digits, pa.int64()), texts)


def parse_times(texts: pa.Array, zone: str) -> pa.Array:
    """Parse ISO 8601 strings, and periods such as "2020Q1", as naive local timestamps.

    A time with a UTC offset is converted to `zone`. If there is no offset or no zone, the time is taken as written.
    """
    standard = normalize_number_or_date_strings(texts, ISO)
    if standard.null_count > texts.null_count:
        hours = pc.replace_substring_regex(texts, r"^(\d{4}-\d\d-\d\d[T ]\d\d)$", r"\1:00")
        standard = pc.coalesce(normalize_number_or_date_strings(hours, ISO), convert_periods(texts))
    as_written = _cast_or_null(pc.utf8_slice_codeunits(standard, 0, ISO_LENGTH), pa.timestamp("us"))
    if not zone:
        return as_written
    has_offset = pc.greater(pc.binary_length(standard), ISO_LENGTH)
    instants = _cast_or_null(pc.if_else(has_offset, standard, None), pa.timestamp("us", "UTC"))
    return pc.if_else(has_offset, to_naive_local_time(instants, zone), as_written)


def _parse_true_false_as_one_zero(numbers: pa.Array, texts: pa.Array) -> pa.Array:
    """Fill nulls in the parsed numbers with 1 where the original text is "true", and with 0 where it is "false"."""
    if numbers.null_count == texts.null_count:
        return numbers
    return pc.coalesce(numbers, pc.index_in(pc.ascii_lower(texts), pa.array(["false", "true"])).cast(numbers.type))


def _cast_or_null(texts: pa.Array, target: pa.DataType) -> pa.Array:
    """Cast strings to an Arrow type, with null for invalid values such as 30 February, which bisection locates."""
    try:
        return texts.cast(target)
    except pa.ArrowInvalid:
        if (half := len(texts) // 2) == 0:
            return pa.nulls(1, target)
        return pa.concat_arrays([_cast_or_null(texts[:half], target), _cast_or_null(texts[half:], target)])


def measure_lists(lists: pa.Array) -> Array:
    """Return the length (N,) of each list, and 0 for null."""
    return to_numpy_vector(pc.list_value_length(lists).fill_null(0), np.int64)


def null_mask(values: pa.Array) -> Array:
    """Return a boolean mask (N,) of the null values."""
    if values.null_count == 0:
        return np.zeros(len(values), bool)
    return np.asarray(values.is_null().to_numpy(zero_copy_only=False))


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
            raise DataError(
                f"Integer columns must fit in int64, but a value has more than 64 bits ({e}). Cast that column to "
                "strings."
            ) from None
    if values.null_count:
        values = values.fill_null(False if pa.types.is_boolean(values.type) else 0)
    with np.errstate(over="ignore"):  # overflow gives infinity, which callers report
        return np.asarray(values.to_numpy(zero_copy_only=False)).astype(dtype, copy=False)


def record_unparsable_rows(
    name: str, reason: str, original: pa.Array, parsed: pa.Array, problems: InvalidRowCollector
) -> pa.Array:
    """Record the rows whose value could not be parsed (became null) as invalid, and return the parsed column."""
    if parsed.null_count > original.null_count:
        rows = np.flatnonzero(null_mask(parsed) & ~null_mask(original))
        problems.add(name, reason, rows, original[int(rows[0])].as_py())
    return parsed


def parse_floats_recording_invalid(
    column_name: str, texts: pa.Array, problems: InvalidRowCollector, decimal_mark: str = "."
) -> pa.Array:
    """Parse a column of trimmed strings as float64, and record the rows that are not numbers in `problems`."""
    return record_unparsable_rows(column_name, "not a number", texts, parse_floats(texts, decimal_mark), problems)


def nullify_oversized_strings(name: str, texts: pa.Array, max_bytes: int, problems: InvalidRowCollector) -> pa.Array:
    """Replace strings longer than `max_bytes` with null, and record their rows as invalid in `problems`."""
    if texts.nbytes <= max_bytes or not (too_long := pc.greater(pc.binary_length(texts), max_bytes)).true_count:
        return texts
    reason = f"longer than the limit of {max_bytes:,} bytes"
    return record_unparsable_rows(name, reason, texts, pc.if_else(too_long, None, texts), problems)
