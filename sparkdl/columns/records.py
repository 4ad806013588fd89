"""Conversion of tabular feature columns to a NumPy structured array for storage.

Numbers become float64 (NaN if missing), categories 64-bit hashes (0 if missing), and timestamps microseconds in local
time. No fitted vocabulary or scaling is needed, so statistics can be collected in the same pass over the data.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.logs import inform
from sparkdl._base.typing import Array
from sparkdl.columns.companions import find_origin, read_companion
from sparkdl.columns.kinds.base import EncodedCategories, TableColumn
from sparkdl.columns.kinds.numeric import ANY_WORD
from sparkdl.columns.kinds.sparse_vectors import SparseVector
from sparkdl.columns.value_types import build_record_dtype
from sparkdl.columns.vocabulary import Vocabulary, hash_categories
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.read.io.arrow import is_text
from sparkdl.read.io.normalize import decode_arrow_encodings, record_unparsable_rows
from sparkdl.read.io.warnings import get_reader_logger

log = get_reader_logger(__name__)

MAX_ODD_VALUES = 100  # that are read as missing even if they fill a batch, as in a small file of a large job


def columns_to_structured_array(
    columns: Sequence[TableColumn],
    batch: pa.RecordBatch,
    missing: Sequence[str],
    invalid_rows: InvalidRowCollector,
    *,
    is_scored: bool = False,
    spellings: Mapping[str, Vocabulary] | None = None,
) -> tuple[Array, dict[str, EncodedCategories]]:
    """Convert a batch's tabular features to a NumPy structured array with one record per row.

    Return that array and the dictionary-encoded categorical columns by name. Invalid rows are added to `invalid_rows`.
    With `is_scored`, no record depends on the other rows, and `LenientColumns` must check the input as a whole.
    In a column with `spellings`, a category in another letter case gets the hash of the known one.
    """
    x = np.zeros(batch.num_rows, build_record_dtype(columns))
    categories: dict[str, EncodedCategories] = {}
    entries: dict[int, Array] = {}  # the companions of a vector by position, which are read together
    for i, column in enumerate(columns):
        values = decode_arrow_encodings(batch.column(column.origin or column.name))
        if column.source == "nothing":
            values = _record_non_null_values_as_invalid(column, values, invalid_rows)
        if isinstance(column.kind, SparseVector) and column.kind.numbers:
            entries |= enumerate(column.kind._read_numbers(values).T, i + 1)
        if column.is_variable_length:  # filled by `serialize_variable_length_columns`
            continue
        if i in entries:
            x[f"f{i}"] = entries[i]
            continue
        if column.origin:
            at = find_origin(columns, i)
            origin = columns[at]
            values = pa.nulls(len(values)) if origin.source == "nothing" else values
            stored = read_companion(column, origin, values, x[f"f{at}"], missing)
        elif is_lenient(column, values.type):
            stored = read_leniently(column, values, missing, None if is_scored else invalid_rows)
        else:
            stored = column.kind.read(column, values, missing, invalid_rows)
        if isinstance(stored, EncodedCategories):
            categories[column.name] = stored
            known = (spellings or {}).get(column.name) if column.source == "text" else None
            codes = hash_categories(stored.values) if known is None else known.hash_known_spellings(stored.values)
            stored = np.append(codes, np.uint64(0)).take(stored.which)
        x[f"f{i}"] = stored
    return x, categories


def is_lenient(column: TableColumn, dtype: pa.DataType) -> bool:
    """Return whether a column's unparsable values are read as missing, instead of making their rows invalid."""
    if is_text(dtype):
        return column.is_lenient or ANY_WORD in getattr(column.kind, "markers", ())
    return column.is_lenient and not getattr(column.kind, "needs_unit", False)


def read_leniently(
    column: TableColumn, values: pa.Array, missing: Sequence[str], invalid_rows: InvalidRowCollector | None
) -> Any:
    """Parse a column, and read unparsable values as missing with a warning.

    If most values are unparsable, their rows are added to `invalid_rows` instead, unless that is None.
    """
    problems = InvalidRowCollector(len(values))
    stored = column.kind.read(column, values, missing, problems)
    if invalid_rows is not None and problems.bad.sum() > max(MAX_ODD_VALUES, len(values) / 2):
        return column.kind.read(column, values, missing, invalid_rows)
    if problems.bad.any():
        example = str(values[int(problems.bad.argmax())])[:40]
        _, reason = next(iter(problems.found))
        inform(log, "column %r: unreadable values, such as %r, are read as missing (%s)", column.name, example, reason)
        return column.kind.read(column, pc.if_else(problems.bad, None, values), missing, problems)
    return stored


def _record_non_null_values_as_invalid(
    column: TableColumn, values: pa.Array, problems: InvalidRowCollector
) -> pa.Array:
    """Read a column of the wrong type as all nulls, and report each non-missing value as invalid.

    This accepts empty columns, which pandas stores as all-NaN floats.
    """
    nothing = pa.nulls(len(values))
    if pa.types.is_floating(values.type):
        reason = f"a number instead of a {column.kind.noun}"
        record_unparsable_rows(column.name, reason, pc.if_else(pc.is_nan(values), None, values), nothing, problems)
    return nothing
