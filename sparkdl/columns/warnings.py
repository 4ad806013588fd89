"""Warnings about feature columns that probably have the wrong type or carry no information."""

from __future__ import annotations

import logging
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import cast

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.logs import inform
from sparkdl._base.typing import Array
from sparkdl.columns.kinds.base import TableColumn
from sparkdl.columns.kinds.categories import Category
from sparkdl.columns.stats import TableStats
from sparkdl.columns.value_types import build_record_dtype
from sparkdl.columns.vocabulary import ValueCounts

log = logging.getLogger(__name__)

DATE_NAME = re.compile(r"(?i)(?<!up)(?<!candi)(?<!vali)(?<!man)(?<!soli)(?<!commo)date(?!(?-i:d))")
MIN_SHARE = 0.9  # of the rows that must match for a warning
MIN_ID_ROWS = 100  # in fewer rows, all values may differ by chance
MIN_EMPTY_ROWS = 20  # in fewer rows, a feature may be missing by chance


def find_suspicious_columns(
    columns: Sequence[TableColumn], stats: TableStats, declared: Collection[str]
) -> Iterator[str]:
    """Yield a warning for each feature column that seems to have the wrong type or no information.

    Columns whose type the user set explicitly (`declared`) get no warning about their type.
    """
    for column in columns:
        if column.origin:
            continue
        name, present = column.name, stats.rows - stats.missing.get(column.name, 0)
        counts = stats.get_value_counts(name) if name in stats.counts else None
        if counts is not None and (warning := _build_pruning_warning(column, stats.counts[name], counts)):
            yield warning
        if not present:
            yield f"column {name!r} has no value in any training row. Remove it from data.features."
        elif name in declared:
            continue
        elif counts is not None and (warning := _build_identifier_warning(column, counts, present)):
            yield warning


def count_missing_values(columns: Sequence[TableColumn], records: Array) -> dict[str, int]:
    """Count the stored rows (N,) in which each column has no value."""
    if records.dtype.names == ("record", "payload"):  # with texts or images
        records = np.ascontiguousarray(records["record"]).view(build_record_dtype(columns))
    masks = {column.name: column.kind.find_missing(records[f"f{i}"]) for i, column in enumerate(columns)}
    return {name: int(mask.all(axis=tuple(range(1, mask.ndim))).sum()) for name, mask in masks.items()}


def warn_of_empty_features(columns: Sequence[TableColumn], missing: Mapping[str, int], rows: int) -> None:
    """Warn of the columns that have no value in any scored row, given the number of missing values in each."""
    empty = [column.name for column in columns if not column.origin and missing.get(column.name) == rows]
    if empty and rows >= MIN_EMPTY_ROWS:
        inform(
            log,
            "The feature(s) %s have no value in any of %s scored rows. Check the source of these columns.",
            ", ".join(map(repr, empty)),
            f"{rows:,}",
        )


def _build_pruning_warning(column: TableColumn, counter: ValueCounts, kept: pa.Table) -> str | None:
    """Describe a vocabulary that lost values, unless the column's `size` would have dropped them anyway."""
    if not counter.forgotten or 0 < cast(Category, column.kind).size <= len(kept):
        return None
    share = counter.forgotten / (counter.forgotten + (pc.sum(kept["count"]).as_py() or 0))
    unit = "list elements" if column.kind.list_length else "training rows"
    return (
        f"column {column.name!r} has too many different values to count, so its vocabulary was pruned to the "
        f"{len(kept):,} most frequent. Up to {100 * share:.3g}% of the {unit} with a value are treated as unseen. "
        "To keep all values, set hash to a number of buckets in data.columns, as in hash=1000000. To keep only "
        "frequent values, set size."
    )


def _build_identifier_warning(column: TableColumn, counts: pa.Table, non_null_rows: int) -> str | None:
    name = column.name
    values = counts["value"]
    if not column.kind.list_length and len(values) >= MIN_SHARE * non_null_rows >= MIN_SHARE * MIN_ID_ROWS:
        return (
            f"column {name!r} has {len(values):,} different values in {non_null_rows:,} rows. If it is an identifier, "
            "exclude it or remove it from data.features: a model cannot learn from values that occur once. If it is "
            'free text, set its kind to "text" in data.columns.'
        )
    return None
