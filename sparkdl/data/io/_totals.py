"""Recognition of the totals row that ends a spreadsheet or its CSV export."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

import pyarrow as pa
import pyarrow.compute as pc

from sparkdl.data.io.values import NUMBER_FORMATS, parse_values

NAME = re.compile(
    r"(?i)\W*((grand |overall )?total[es]?( g[eé]n[eé]ral)?|sum(me|a)?|gesamt\w*|totaal|итого|[合总総][計计])\W*"
)
TOLERANCE = 1e-3  # relative, because the cells of an export are rounded
MIN_TERMS = 5  # of sums without a name. Fewer may add up by chance.


def split_off_totals(
    batches: Iterable[pa.RecordBatch], totals: list[str | None], at_start: bool
) -> Iterator[pa.RecordBatch]:
    """Yield the batches that end a file, except for a last row of totals, whose cells are appended to `totals`."""
    tail: list[pa.RecordBatch] = []
    for batch in filter(len, batches):
        tail.append(batch)
        if len(tail) > 2:
            at_start = False
            yield tail.pop(0)
    if tail and _ends_with_totals(pa.Table.from_batches(tail), at_start):
        totals += [column[-1].as_py() for column in tail[-1].columns]
        tail[-1] = tail[-1][:-1]
    yield from tail


def _ends_with_totals(rows: pa.Table, is_whole_file: bool) -> bool:
    """Return whether the last row has a name such as "Total" and a sum or a gap, or else nothing but sums and gaps."""
    filled = [column for column in rows.columns if column[-1].is_valid]
    has_gap = len(rows) > 2 and any(c.null_count == 1 and not c[-1].is_valid for c in rows.columns)
    names = [column for column in filled if NAME.fullmatch(column[-1].as_py())]
    if names:  # a name that recurs is a category
        is_unique = pc.equal(names[0], names[0][-1]).combine_chunks().true_count == 1
        has_only_numbers = all(re.search(r"\d", c[-1].as_py()) for c in filled if c is not names[0])
        return is_unique and (
            (has_gap and has_only_numbers) or any(_ends_with_sum(c, is_whole_file, 2) for c in filled)
        )
    return has_gap and bool(filled) and all(_ends_with_sum(column, is_whole_file, MIN_TERMS) for column in filled)


def _ends_with_sum(column: pa.ChunkedArray, is_whole_file: bool, min_terms: int) -> bool:
    """Return whether the last number is the sum of the others, or exceeds it if earlier rows are unknown."""
    if not re.search(r"\d", column[-1].as_py()):
        return False
    texts = pc.utf8_trim(column.combine_chunks(), " $€£¥\xa0")
    texts = texts.filter(pc.match_substring_regex(texts, r"\d"))
    for value_format in NUMBER_FORMATS:
        if (parsed := parse_values(texts, value_format)) is not None:
            numbers = parsed.to_numpy(zero_copy_only=False).astype(float)
            terms, last = numbers[:-1], numbers[-1]
            fits = abs(terms.sum() - last) <= TOLERANCE * abs(last) if is_whole_file else abs(terms).sum() <= abs(last)
            if fits and (terms != 0).sum() >= min_terms:
                return True
    return False
