"""Column profiles from one sample of the rows. Other modules decide how each column is used."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.typing import Shape
from sparkdl.columns.column_types import infer_column_kind, kind_to_json
from sparkdl.columns.conventions.chats import parse_chat
from sparkdl.columns.events.kind import holds_events
from sparkdl.columns.identifiers import IDENTIFIER_NAME
from sparkdl.columns.kinds.sparse_vectors import unpack_vectors
from sparkdl.columns.kinds.tensors import unnest
from sparkdl.columns.matrices import measure_value
from sparkdl.columns.string_columns import MAX_CODES, MIN_CODE_DIGITS, examine_strings
from sparkdl.columns.text.detection import detect_text_or_sparse_vector
from sparkdl.columns.text.words import count_words
from sparkdl.data import Category, DataSpec
from sparkdl.data.ml_attributes import get_attributes_by_type
from sparkdl.data.stats.input_profile import has_rare_pixels
from sparkdl.errors import DataError
from sparkdl.guesses.allowed import DEFAULT_NETWORK
from sparkdl.guesses.encodings import choose_examined_unit, guess_kind
from sparkdl.guesses.files import find_file_content, holds_audio
from sparkdl.guesses.lists import MAX_VALUES, profile_lists
from sparkdl.guesses.misread import look_like_dates
from sparkdl.guesses.profile import KEY_NAME, ColumnProfile
from sparkdl.guesses.vectors import describe_word_vectors
from sparkdl.read.io.arrow import get_logical_type, is_list, is_ml_vector_type, is_number, is_text
from sparkdl.read.io.normalize import decode_arrow_encodings

MAX_CODE_RATIO = 100  # of the largest code to the smallest, which may have lost a leading zero
LONGEST_TEXTS = 10
MAX_KEY_COLUMNS = 3
MIN_COLLISIONS = 5  # that chance would cause among columns that are no key
FILE_METADATA = ("path", "modificationTime", "length")  # the columns of Spark's binaryFile source beside `content`
# What a row index is called once it has been saved, or read back and saved again.
FIRST_UNNAMED = r"Unnamed(: |\.\.|_+)0(\.\d+)*|row\.?names"
INDEX_NAME = r"index|level_0|Unnamed: \d+|\.\.\.\d+"
UNDECLARED = DataSpec(("",))  # which sets nothing about any column
DEFAULT_NAME = r"X1?(\.\d+)?|V1|Column1|Index"


def profile_columns(
    sample: pa.Table, names: Sequence[str], rows: Any, path: str = "", present: Mapping[str, pa.Array] | None = None
) -> tuple[ColumnProfile, ...]:
    """Profile the named columns of a sample of `rows`. File names are looked up beside the table at `path`.

    `present` holds values of string columns, which decide their kind in place of the sample.
    """
    columns = [profile_column(name, sample[name], rows, path, (present or {}).get(name)) for name in names]
    columns = [replace(c, filled_rows=_count_filled_rows(sample[c.name])) for c in columns]
    if {*FILE_METADATA, "content"} <= {*rows.schema.names}:
        columns = [replace(c, holds="file metadata") if c.name in FILE_METADATA else c for c in columns]
    parts = [column.name for column in columns if column.kind != "text" and _is_discrete(column.type)]
    if _form_key(sample.select(parts)):
        columns = [replace(column, is_key=column.name in parts) for column in columns]
    return tuple(columns)


def profile_column(
    name: str, sample: pa.ChunkedArray, rows: Any, path: str = "", present: pa.Array | None = None
) -> ColumnProfile:
    """Profile one column. `rows` supplies only the ML attributes of vectors."""
    dtype = get_logical_type(sample.type)
    values = decode_arrow_encodings(sample.combine_chunks())
    depth, element = unnest(dtype)
    if is_ml_vector_type(dtype):
        return _profile_vectors(name, values, rows)
    if depth and (is_number(element) or (depth == 1 and is_text(element))):
        holds, lists = profile_lists(name, values)
        pixel_scale = _measure_pixels(values) if holds == "array" and depth == 1 else None
        shape = _measure_first_value(values)
        return ColumnProfile(name, dtype, holds, shape=shape, lists=lists, pixel_scale=pixel_scale)
    kind = _find_kind(name, sample if present is None else pa.chunked_array([present]))
    is_discrete = _is_discrete(dtype) and kind != "text"
    distinct_values = len(values.unique()) if _is_discrete(dtype) else 0
    is_distinct = _is_discrete(dtype) and distinct_values == len(values)
    may_count = pa.types.is_integer(dtype) or (is_text(dtype) and kind == "number")
    content = find_file_content(name, values, path)
    return ColumnProfile(
        name,
        dtype,
        content or ("values" if kind else "other"),
        kind,
        longest_text=_count_most_words(values) if is_text(dtype) else 0,
        distinct_values=distinct_values,
        is_distinct=is_distinct,
        is_audio=holds_audio(values, content, path),
        is_key=is_discrete and (is_distinct or KEY_NAME.fullmatch(name) is not None),
        counts_rows=is_distinct and may_count and _resemble_row_numbers(values),
        is_saved_index=_is_saved_index(name, sample),
        may_hold_codes=may_hold_codes(name, sample),
        spells_chats=is_text(dtype) and any(map(parse_chat, values.drop_null()[:1].to_pylist())),
    )


def _count_filled_rows(values: pa.ChunkedArray) -> int:
    is_filled = pc.greater(pc.list_value_length(values), 0) if is_list(values.type) else values.is_valid()
    return int(pc.sum(is_filled, min_count=0).as_py())


def _count_most_words(texts: pa.Array) -> int:
    """Return the maximum word count among the longest texts, because splitting all texts would be slow."""
    longest = pc.sort_indices(pc.negate(pc.binary_length(texts)))[:LONGEST_TEXTS]
    return int(count_words(texts.take(longest)).max(initial=0))


def _resemble_row_numbers(integers: pa.Array) -> bool:
    if is_text(integers.type) and pc.match_substring_regex(integers, r"^-?[0-9]+$").false_count:
        return False
    x = integers.drop_null().cast(pa.float64(), safe=False).to_numpy()
    if is_text(integers.type):  # such a column is left out under any name, so it must have no gaps
        return bool(np.ptp(x) < len(x))
    return bool((np.diff(x) >= 0).all() or np.ptp(x) < 2 * len(x))


def _is_discrete(dtype: pa.DataType) -> bool:
    return bool(pa.types.is_integer(dtype) or is_text(dtype) or pa.types.is_temporal(dtype))


def _form_key(parts: pa.Table) -> bool:
    """Return whether a few columns form a composite key: no combination repeats, although several would by chance."""
    if not 1 < parts.num_columns <= MAX_KEY_COLUMNS:
        return False
    columns = [decode_arrow_encodings(column.combine_chunks()).dictionary_encode() for column in parts.columns]
    combinations = math.prod(len(column.dictionary) + bool(column.null_count) for column in columns)
    is_unique = len({*zip(*(column.indices.to_pylist() for column in columns), strict=True)}) == parts.num_rows
    return bool(is_unique and parts.num_rows**2 > 2 * MIN_COLLISIONS * combinations)


def _measure_first_value(values: pa.Array) -> Shape:
    """Return the shape of the first value that is not empty."""
    shapes = (measure_value(value.as_py()) for value in values if value.is_valid)
    return next(filter(all, shapes), ())


def _profile_vectors(name: str, vectors: pa.Array, rows: Any) -> ColumnProfile:
    kind = "sparse_vector" if detect_text_or_sparse_vector(pa.chunked_array([vectors])) else None
    column = ColumnProfile(name, vectors.type, "vector", kind, _measure_first_value(vectors))
    vectors = vectors.drop_null()
    if kind:
        return column
    words = describe_word_vectors(vectors, get_attributes_by_type(rows, name))
    return replace(column, words=words, pixel_scale=None if words else _measure_pixels(vectors))


def _measure_pixels(arrays: pa.Array) -> tuple[float, float] | None:
    """Return (median, standard deviation) if the arrays are flattened images with nearly constant pixels, else None."""
    arrays = arrays.drop_null()
    (size,) = _measure_first_value(arrays) or (0,)
    lengths, rows, indices, values = unpack_vectors(arrays[: MAX_VALUES // max(size, 1)])
    if not len(values) or (lengths != size).any() or not 0 <= indices.min() <= indices.max() < size:
        return None
    x = np.zeros((len(lengths), size))
    x[rows, indices] = np.nan_to_num(values, posinf=0)
    return (float(np.median(x)), float(x.std())) if has_rare_pixels(x) else None


def _find_kind(name: str, sample: pa.ChunkedArray) -> str | None:
    """Name the kind, such as "category", that the default model gives a sample. Return None if it is no feature."""
    if holds_events(sample.type, sample):
        return "events"
    field, dtype = pa.field(name, sample.type), get_logical_type(sample.type)
    values = decode_arrow_encodings(sample.combine_chunks())
    unit = choose_examined_unit(field, values, UNDECLARED, DEFAULT_NETWORK)
    findings = None if unit is None else examine_strings(values, UNDECLARED.missing, unit=unit)
    column = ColumnProfile(name, dtype, field=field, values=values, unit=unit, findings=findings)
    try:
        kind = guess_kind(column, UNDECLARED, DEFAULT_NETWORK).kind
    except DataError:  # all rows, or the user's settings, may still decide between the readings
        return "time" if look_like_dates(values) else "number"
    if isinstance(kind, Category) and kind.amounts:
        return "number"
    try:
        return str(kind_to_json(kind or infer_column_kind(name, dtype))["kind"])
    except DataError:
        return None


def may_hold_codes(name: str, values: pa.ChunkedArray) -> bool:
    """Return whether a numeric column looks like codes: many distinct long integers with similar digit counts."""
    if not (pa.types.is_integer(values.type) or pa.types.is_floating(values.type)) or IDENTIFIER_NAME.search(name):
        return False
    x = values.drop_null().unique().cast(pa.float64(), safe=False).to_numpy()
    x = x[~np.isnan(x)]
    if len(x) <= MAX_CODES or (x != np.floor(x)).any():
        return False
    return bool(x.min() >= 10 ** (MIN_CODE_DIGITS - 1) and x.max() < MAX_CODE_RATIO * x.min())


def _is_saved_index(name: str, values: pa.ChunkedArray) -> bool:
    is_scalar = is_number(values.type) or is_text(values.type)
    is_unique = is_scalar and len(values.drop_null().unique()) == len(values) > 1
    if not is_unique or re.fullmatch(FIRST_UNNAMED, name):
        return is_unique
    if not pa.types.is_integer(values.type):
        return False
    if re.fullmatch(INDEX_NAME, name):
        return True
    # A real column may have such a name too, so it must count the rows.
    row_numbers = (list(range(first, first + len(values))) for first in (0, 1))
    return bool(re.fullmatch(DEFAULT_NAME, name)) and values.to_pylist() in row_numbers
