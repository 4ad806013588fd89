"""Recognition of the totals, their footnotes and the subtotals of a spreadsheet or its CSV export."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl.read.io.values import NUMBER_FORMATS, parse_values

NAME = re.compile(
    r"(?i)\W*((grand |overall )?total[es]?( g[eé]n[eé]ral)?|sum(me|a)?|gesamt\w*|totaal|итого|[合总総][計计])\W*"
)
SUBTOTAL = r"(?i)\b(sub-?|sous-)?total\b|summe\b|[小合][計计]"
NAME_COLUMNS = 3  # the first ones, which may name a subtotal
MAX_FOOTNOTES = 20
TOLERANCE = 1e-3  # relative, because the cells of an export are rounded
MIN_TERMS = 5  # of sums without a name. Fewer may add up by chance.


def split_off_totals(batches: Iterable[pa.RecordBatch], totals: list[str], at_start: bool) -> Iterator[pa.RecordBatch]:
    """Yield the batches at the end of a file without their total rows, subtotal rows and footnotes.

    The removed rows are appended to `totals`, in the form that `join_cells` returns. `at_start` says whether the
    batches begin with the file's first row.
    """
    tail: list[pa.RecordBatch] = []
    for batch in filter(len, batches):
        tail.append(batch)
        if len(tail) > 2:
            at_start = False
            yield tail.pop(0)
    if not tail:
        return
    rows = pa.Table.from_batches(tail)
    for position in reversed(range(min(NAME_COLUMNS, rows.num_columns))) if at_start else ():  # inner groups first
        if subtotals := _find_subtotals(rows, rows.column(position)):
            totals += join_cells(rows.take(subtotals)).to_pylist()
            rows = rows.take(np.delete(np.arange(len(rows)), subtotals))
    for end in range(len(rows), max(0, len(rows) - MAX_FOOTNOTES), -1):
        if _ends_with_totals(rows[:end], at_start):
            totals += join_cells(rows[end - 1 :]).to_pylist()
            rows = rows[: end - 1]
            break
        cells = [column[end - 1].as_py() for column in rows.columns if column[end - 1].is_valid]
        if not (len(cells) == 1 < rows.num_columns and re.search(r"[^\W\d]", cells[0])):  # no footnote
            break
    yield from rows.to_batches()


def join_cells(rows: pa.Table) -> pa.ChunkedArray:
    """Join the text cells of each row into one string, which serves as a key for comparing rows."""
    return pc.binary_join_element_wise(*rows.columns, "\x1f", null_handling="replace")


def _find_subtotals(rows: pa.Table, names: pa.ChunkedArray) -> list[int]:
    """Return the indices of subtotal rows, such as "North Total". Each must sum the rows since the last subtotal."""
    distinct = names.unique()
    matches = distinct.filter(pc.match_substring_regex(distinct, SUBTOTAL))
    ends = pc.indices_nonzero(pc.is_in(names, matches)).to_pylist()
    counts = Counter(names[end].as_py() for end in ends)
    found = list[int]()
    for start, end in zip([-1, *ends], ends, strict=False):
        group = rows[start + 1 : end + 1]
        if len(group) == 1 and found:  # the total of the subtotals
            continue
        # Without a gap, a plain "Total" is a category, as in official statistics. So is a recurring "Total protein".
        name = names[end].as_py()
        recurs = counts[name] > 1 and not re.search(r"(?i)sub|sous|zwischen|小", name)
        has_gap = any(not column[-1].is_valid and column.null_count < len(group) for column in group.columns)
        is_category = (recurs or NAME.fullmatch(name)) and not has_gap
        if is_category or not any(c[-1].is_valid and _ends_with_sum(c, True, 1) for c in group.columns):
            return []
        found.append(end)
    return found if len(found) > 1 and found[-1] + 1 > 2 * len(found) else []


def _ends_with_totals(rows: pa.Table, is_whole_file: bool) -> bool:
    """Return whether the last row of a table is a row of totals.

    A row with a name such as "Total" needs a column sum or an empty cell. A row without such a name must consist of
    column sums and empty cells.
    """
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
    """Return whether a column's last number is the sum of the others. Without `is_whole_file`, it may be larger."""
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
