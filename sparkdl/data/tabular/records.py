"""Columns of different kinds as one record a row: what is stored of a table whose features are not all alike.

A record has a field for each column: numbers as floats with NaN for a null, categories as codes with 0 for a null,
times as microseconds. What it takes to make features of them is learnt in the same pass (`data.learning`).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple, cast

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._typing import Array
from sparkdl.data.stats.invalid_rows import Findings
from sparkdl.data.tabular.column_types import Categories, Category, Number, Time
from sparkdl.data.tabular.column_types import Sequence as Steps
from sparkdl.data.tabular.columns import TableColumn, record_type
from sparkdl.data.tabular.vocabulary import codes_of

__all__ = ["NO_TIME", "NUMBER", "WITH_COMMA", "Coded", "records"]

NO_TIME = np.iinfo(np.int64).min  # a missing time
EXACT = 2.0**53  # the largest whole number up to which floats hold all
NUMBER = r"^[+-]?(\d+\.?\d*|\.\d+)([eE][+-]?\d+)?$"
WITH_COMMA = r"^[+-]?((\d+|\d{1,3}(\.\d{3})+)(,\d*)?|,\d+)([eE][+-]?\d+)?$"  # dots, if any, part thousands


class Coded(NamedTuple):
    """Categories as their distinct values, int64 or string, and which of them stands where: (N, ...), -1 for none.

    So a value is cleaned, hashed and counted once a batch, however often it occurs.
    """

    values: pa.Array
    which: Array

    def rows(self, kept: Array) -> Coded:
        """Some of the rows."""
        return Coded(self.values, self.which[kept])


def records(
    columns: Sequence[TableColumn], batch: pa.RecordBatch, missing: Sequence[str], found: Findings
) -> tuple[Array, dict[str, Coded]]:
    """The rows as records (N,), and their categories by column. Faults go to `found`."""
    x, categories = np.zeros(batch.num_rows, record_type(columns)), dict[str, Coded]()
    for i, column in enumerate(columns):
        given = batch.column(column.name)
        given = given.dictionary_decode() if pa.types.is_dictionary(given.type) else given
        target = x[f"f{i}"]
        if isinstance(column.kind, Category):
            listed = isinstance(column.kind, Categories)
            coded = (_listed_categories if listed else _categories)(column, given, missing, found)
            target[...] = np.append(codes_of(coded.values), np.uint64(0)).take(coded.which)
            categories[column.name] = coded
        elif isinstance(column.kind, Steps):
            target[...] = _steps(column, given, missing, found)
        elif isinstance(column.kind, Time):
            target[...] = _times(column.kind, given)
        else:
            target[...] = _numbers(column, given, missing, found)
    return x, categories


def _numbers(column: TableColumn, values: pa.Array, missing: Sequence[str], found: Findings) -> Array:
    """Values (N,) float64, NaN where there is none."""
    if column.source == "text":
        values = _parsed(column, _trimmed(values, missing), found)
    elif pa.types.is_boolean(values.type):
        values = values.cast(pa.uint8())
    x: Array = values.cast(pa.float64(), safe=False).to_numpy(zero_copy_only=False)  # nulls become NaN
    infinite = np.flatnonzero(np.isinf(x))
    if len(infinite):
        found.add(column.name, "infinite", infinite, x[infinite[0]])
        x = np.where(np.isinf(x), np.nan, x)
    return x


def _parsed(column: TableColumn, values: pa.Array, found: Findings) -> pa.Array:
    """Text as numbers."""
    comma = isinstance(column.kind, Number) and column.kind.decimal == ","
    wrong = pc.invert(pc.match_substring_regex(values, WITH_COMMA if comma else NUMBER)).fill_null(False)
    bad = np.flatnonzero(wrong.to_numpy(zero_copy_only=False))
    if len(bad):
        found.add(column.name, "no number", bad, values[int(bad[0])].as_py())
        values = pc.if_else(wrong, None, values)
    if comma:
        values = pc.replace_substring(pc.replace_substring(values, ".", ""), ",", ".")
    return values.cast(pa.float64())


def _categories(column: TableColumn, values: pa.Array, missing: Sequence[str], found: Findings) -> Coded:
    text = column.source == "text"
    coded = (values.cast(pa.string()) if text else _whole(column, values, found)).dictionary_encode()
    distinct, index = coded.dictionary, coded.indices
    index = (index.fill_null(-1) if index.null_count else index).to_numpy(zero_copy_only=False)
    if text and (distinct := _trimmed(distinct, missing)).null_count:
        there = distinct.is_valid().to_numpy(zero_copy_only=False)
        index = np.append(np.where(there, np.cumsum(there) - 1, -1), -1)[index]
    return Coded(distinct.drop_null(), index)


def _whole(column: TableColumn, values: pa.Array, found: Findings) -> pa.Array:
    """Numbers as int64."""
    if pa.types.is_floating(values.type):  # whole numbers with gaps come so
        x = values.cast(pa.float64())
        whole = pc.and_(pc.is_finite(x), pc.equal(pc.floor(x), x)).fill_null(True)
        bad = np.flatnonzero(~whole.to_numpy(zero_copy_only=False))
        nan = pc.is_nan(x).fill_null(False).to_numpy(zero_copy_only=False)
        bad = bad[~nan[bad]]
        if len(bad):
            found.add(column.name, "no whole number", bad, x[int(bad[0])].as_py())
        large = np.flatnonzero(pc.greater(pc.abs(x), EXACT).fill_null(False).to_numpy(zero_copy_only=False))
        if len(large):
            reason = "not exact as a float; name the column in data.text"
            found.add(column.name, reason, large, x[int(large[0])].as_py())
        values = pc.if_else(pc.and_(whole, pc.less_equal(pc.abs(x), EXACT)), x, None)
    return values.cast(pa.int64())


def _trimmed(values: pa.Array, missing: Sequence[str]) -> pa.Array:
    """Text without blanks around it, null where it says that there is none."""
    values = pc.utf8_trim_whitespace(values.cast(pa.string()))
    return pc.if_else(pc.is_in(values, pa.array(missing, pa.string())), None, values)


def _times(kind: Time, values: pa.Array) -> Array:
    """Microseconds since 1970 by the clock on the wall, NO_TIME where there is none."""
    if pa.types.is_timestamp(values.type) and values.type.tz is not None:
        zone = kind.zone or values.type.tz
        values = pc.local_timestamp(values.cast(pa.timestamp(values.type.unit, zone)))
    values = values.cast(pa.timestamp("us"), safe=False).cast(pa.int64()).fill_null(NO_TIME)
    return np.asarray(values.to_numpy(zero_copy_only=False))


def _listed_categories(column: TableColumn, given: pa.Array, missing: Sequence[str], found: Findings) -> Coded:
    """Lists of uneven length: the first `length` entries of each, then none."""
    flat, row, place, _ = _flattened(given)
    coded = _inner(_categories, column, flat, row, missing, found)
    length = cast(Categories, column.kind).length
    index, fine = np.full((len(given), length), -1), place < length
    index[row[fine], place[fine]] = coded.which[fine]
    return Coded(coded.values, index)


def _steps(column: TableColumn, given: pa.Array, missing: Sequence[str], found: Findings) -> Array:
    """Lists of uneven length: the last `length` numbers of each, after NaN."""
    flat, row, place, lengths = _flattened(given)
    numbers = _inner(_numbers, column, flat, row, missing, found)
    length = cast(Steps, column.kind).length
    x, place = np.full((len(given), length), np.nan), place + length - lengths[row]
    x[row[place >= 0], place[place >= 0]] = numbers[place >= 0]
    return x


def _flattened(lists: pa.Array) -> tuple[pa.Array, Array, Array, Array]:
    """All entries, the row and the place within its list of each, and the length of each list."""
    element = pa.float64() if pa.types.is_null(lists.type) else lists.type.value_type
    lists = lists.cast(pa.large_list(element))
    lengths = pc.list_value_length(lists).fill_null(0).to_numpy(zero_copy_only=False).astype(np.int64)
    flat, row = lists.flatten(), np.repeat(np.arange(len(lists)), lengths)
    return flat, row, np.arange(len(flat)) - np.repeat(np.cumsum(lengths) - lengths, lengths), lengths


def _inner(read: Any, column: TableColumn, flat: pa.Array, row: Array, missing: Sequence[str], found: Findings) -> Any:
    """The entries of lists as `read` takes them; a fault is one of the row that holds it."""
    faults = Findings(len(flat))
    entries = read(column, flat, missing, faults)
    for (name, reason), fault in faults.found.items():
        found.add(name, reason, np.unique(row[faults.bad]), fault.text)
    return entries
