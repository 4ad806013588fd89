"""What in a table's columns looks like a mistake: a sentence for each, with what to do."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

import pyarrow as pa
import pyarrow.compute as pc

from sparkdl.data.tabular.column_types import Categories
from sparkdl.data.tabular.columns import TableColumn
from sparkdl.data.tabular.records import NUMBER, WITH_COMMA
from sparkdl.data.tabular.stats import TableStats

__all__ = ["doubts"]

DATE = r"^\d{4}-\d{2}-\d{2}([T ]|$)"
MOST = 0.9  # share of the rows from which on a column passes for something else
MARKS = 3  # values at most that stand for a gap among numbers
FEW = 100  # rows in which all values may differ by chance


def doubts(columns: Sequence[TableColumn], stats: TableStats, declared: Collection[str]) -> Iterator[str]:
    """Sentences about columns that were learnt from; what the user has declared is meant so, unless it is empty."""
    for column in columns:
        there = stats.rows - stats.missing.get(column.name, 0)
        if not there:
            yield f"column {column.name!r} has no value in any training row. Leave it out of data.features."
        elif column.name not in declared and column.name in stats.counts:
            yield from _of_category(column, stats.values(column.name), there)


def _of_category(column: TableColumn, counts: pa.Table, there: int) -> Iterator[str]:
    name, values = column.name, counts["value"]
    if column.source == "text" and (share := _share(counts, NUMBER)) >= MOST:
        odd = values.filter(pc.invert(pc.match_substring_regex(values, NUMBER))).to_pylist()
        if len(odd) > MARKS:  # codes, of which most have no letter
            return
        gap = f", and add {', '.join(map(repr, odd))} to data.missing" if odd else ""
        yield (
            f"column {name!r} is text and was taken as a category, but {share:.0%} of its values are numbers. If it is "
            f'one, say so: [data.columns] {name} = {{ kind = "number" }}{gap}.'
        )
    elif column.source == "text" and _share(counts, WITH_COMMA) >= MOST:
        yield (
            f"column {name!r} is text and was taken as a category, but holds numbers with a decimal comma. Say so: "
            f'[data.columns] {name} = {{ kind = "number", decimal = "," }}.'
        )
    elif column.source == "text" and _share(counts, DATE) >= MOST:
        yield (
            f"column {name!r} is text and was taken as a category, but holds dates. Convert it, as with to_timestamp, "
            "and it is taken as a time."
        )
    elif not isinstance(column.kind, Categories) and len(values) >= MOST * there >= MOST * FEW:
        yield (
            f"column {name!r} has {len(values):,} different values in {there:,} rows. Is it an identifier? Of a value "
            "that occurs once nothing can be learnt: leave the column out of data.features."
        )


def _share(counts: pa.Table, pattern: str) -> float:
    """Of the rows whose value matches."""
    matched = counts.filter(pc.match_substring_regex(counts["value"], pattern))
    return (pc.sum(matched["count"]).as_py() or 0) / max(pc.sum(counts["count"]).as_py() or 0, 1)
