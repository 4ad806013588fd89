"""Companion columns: the second reading of a column whose values may be codes or quantities.

A number or time in `DataSpec.ambiguous` is also read as a category, and a category also as a number. The companion
follows its origin in the stored record. It becomes a network input only if the training rows show that the origin's
reading loses information. A category of amounts has two companions: the number, and the text around it. A sparse
vector has one for each entry that is a number.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.typing import Array
from sparkdl.columns.kinds.base import ColumnStats, Feature, Markers, TableColumn, UnusedCompanion, read_floats
from sparkdl.columns.kinds.categories import MANY_VALUES, Category
from sparkdl.columns.kinds.numeric import Number
from sparkdl.columns.kinds.sparse_vectors import SparseVector
from sparkdl.columns.kinds.times import NO_TIME, Time
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.errors import ConfigError
from sparkdl.read.io.arrow import is_text
from sparkdl.read.io.normalize import trim_and_mask_missing
from sparkdl.read.io.quantities import split_affixes
from sparkdl.read.io.values import DECIMAL_POINT

AFFIX = ":affix"
MIN_REPEATS = 5  # rows from which a value's own embedding can be learned
MIN_SHARE = 0.1  # of the rows with a value, which must gain from a companion
MIN_COUNT = 2  # of the categories of an ambiguous column; a quantity that occurs once would be memorized


def add_companions(
    columns: Sequence[TableColumn], ambiguous: Sequence[str], numbers: Number | None
) -> Iterator[TableColumn]:
    """Yield the columns, and after each ambiguous one its companion. `numbers` encodes numeric companions."""
    names = {column.name for column in columns}
    for column in columns:
        yield column
        for index in column.kind.numbers if isinstance(column.kind, SparseVector) else ():
            yield TableColumn(f"{column.name}[{index}]", numbers or Number(), "number", origin=column.name)
        if column.name not in ambiguous:
            if has_amounts(column):
                raise ConfigError(
                    f"`amounts` needs a second reading of column {column.name!r}. Add it to data.ambiguous."
                )
            continue
        companions = [_build_companion(column, numbers)]
        if has_amounts(column):
            companions.append(TableColumn(column.name + AFFIX, Category(), "text", origin=column.name))
        if taken := [companion.name for companion in companions if companion.name in names]:
            raise ConfigError(
                f"The second reading of column {column.name!r} needs the name {taken[0]!r}, which a feature has. "
                "Rename that feature."
            )
        yield from companions


def has_amounts(column: TableColumn) -> bool:
    """Return whether a category column is also read as a number and the text around that number."""
    return isinstance(column.kind, Category) and bool(column.kind.amounts)


def find_origin(columns: Sequence[TableColumn], companion: int) -> int:
    """Return the position of the column that a companion reads."""
    return next(i for i in reversed(range(companion)) if not columns[i].origin)


def _build_companion(origin: TableColumn, numbers: Number | None) -> TableColumn:
    name = origin.name
    if type(origin.kind) is Number:
        return TableColumn(f"{name}:category", Category(), "text", origin=name)
    if type(origin.kind) is Time:
        return TableColumn(f"{name}:category", Category(), "whole", origin=name)
    if type(origin.kind) is Category:
        return TableColumn(f"{name}:number", numbers or Number(), "number", origin=name)
    raise ConfigError(
        f"data.ambiguous takes numbers, times and categories; column {name!r} is {type(origin.kind).__name__}. Remove "
        "it from data.ambiguous."
    )


def read_companion(
    companion: TableColumn, origin: TableColumn, values: pa.Array, stored: Array, missing: Markers
) -> Any:
    """Read a companion from its origin's raw `values` and `stored` values. Only the origin makes a row invalid."""
    ignored = InvalidRowCollector(len(values))
    if isinstance(origin.kind, Category) and origin.kind.amounts:
        coded = trim_and_mask_missing(values, missing).dictionary_encode()
        parts = split_affixes(coded.dictionary, origin.kind.amounts if is_text(values.type) else DECIMAL_POINT)
        return companion.kind.read(companion, parts[companion.name.endswith(AFFIX)].take(coded.indices), (), ignored)
    if isinstance(origin.kind, Category):
        return read_floats(companion, values, missing, ignored, value_format=DECIMAL_POINT)
    if isinstance(origin.kind, Number):
        keys = _spell_numbers(values, stored, origin.kind.markers, missing)
    else:
        keys = pa.array(np.ascontiguousarray(stored), mask=stored == NO_TIME)
    return companion.kind.read(companion, keys, (), ignored)


def _spell_numbers(values: pa.Array, stored: Array, markers: Markers, missing: Markers) -> pa.Array:
    """Return one spelling for each number, whatever its type and format, and each marker as it is."""
    numbers = pa.array(stored + 0.0, from_pandas=True)  # -0.0 equals 0.0
    if pa.types.is_float32(values.type):  # widening would turn 12.34 into 12.34000015258789
        numbers = numbers.cast(pa.float32()).cast(pa.string()).cast(pa.float64())
    spelled = numbers.cast(pa.string())
    if not markers or not is_text(values.type):
        return spelled
    texts = trim_and_mask_missing(values, missing)
    return pc.if_else(pc.is_in(texts, pa.array(markers, pa.string())), texts, spelled)


def fit_companion(
    column: TableColumn, stats: ColumnStats, origin: Feature, origin_stats: ColumnStats, *, keeps_rare: bool = False
) -> Feature:
    """Fit a companion of a new model, or return an `UnusedCompanion` if it would add nothing to its origin.

    With `keeps_rare`, a companion with few values embeds every repeated one, whatever `min_category_count` is.
    """
    if has_amounts(origin.column):
        is_useful = True  # later rows have new amounts, however often the known ones repeat
    elif origin_stats.counts is not None:
        counts = origin_stats.counts
        is_useful = _compute_share(counts, pc.invert(_is_learnable(counts, origin))) >= MIN_SHARE
    elif stats.counts is not None:
        counts = stats.counts
        is_frequent = pc.greater_equal(counts["count"], max(MIN_REPEATS, stats.min_category_count))
        markers = getattr(origin.column.kind, "markers", ())
        has_marker = bool(markers) and not set(markers).isdisjoint(counts["value"].filter(is_frequent).to_pylist())
        is_useful = has_marker or _compute_share(counts, is_frequent) >= MIN_SHARE
        min_count = MIN_COUNT if keeps_rare and len(counts) <= MANY_VALUES else stats.min_category_count
        column = replace(column, kind=Category(min_count=min_count))
    else:
        is_useful = True  # hashed categories and the entries of vectors are not counted
    return column.kind.fit(column, stats) if is_useful else UnusedCompanion(column)


def _is_learnable(counts: pa.Table, feature: Feature) -> pa.ChunkedArray:
    """Return a mask of the categories that have an embedding of their own and enough rows to train it."""
    assert feature.index_vocabulary is not None
    is_known = pc.is_in(counts["value"], feature.index_vocabulary.values.cast(counts["value"].type))
    return pc.and_(is_known, pc.greater_equal(counts["count"], MIN_REPEATS))


def _compute_share(counts: pa.Table, is_chosen: pa.ChunkedArray) -> float:
    chosen = pc.sum(counts["count"].filter(is_chosen)).as_py() or 0
    return chosen / max(pc.sum(counts["count"]).as_py() or 0, 1)


def select_identifying_bytes(columns: Sequence[TableColumn], records: Array, ids: Sequence[str] = ()) -> Array:
    """Return the bytes (N, B) of structured records (N,) from which row hashes are computed, without the `ids`.

    Companion columns, which hold a second encoding of another column, are left out, so that they do not move rows
    between training and validation. A missing number is replaced by its companion's code, so that different
    missing-value markers hash differently.
    """
    parts = list[Array]()
    for i, column in enumerate(columns):
        stored = np.ascontiguousarray(records[f"f{i}"])
        if (column.origin or column.name) in ids:
            continue
        if not column.origin:
            parts.append(stored)
        elif isinstance(columns[find_origin(columns, i)].kind, Number):
            parts[-1] = np.where(np.isnan(parts[-1]) & (stored != 0), stored, parts[-1].view(np.uint64))
    return np.hstack([part.view(np.uint8).reshape(len(records), -1) for part in parts])
