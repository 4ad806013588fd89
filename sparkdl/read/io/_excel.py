"""Conversion of a spreadsheet to CSV, so that its header and column types are detected like those of a text file."""

from __future__ import annotations

import csv
import io
import re
import string
from collections import Counter
from collections.abc import Mapping, Sequence
from datetime import date, datetime, time
from functools import lru_cache, partial
from typing import Any, NamedTuple
from xml.etree.ElementTree import ParseError

import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.logs import inform
from sparkdl.errors import ConfigError, DataError, require_package
from sparkdl.read.io._workbook_xml import (
    CellRange,
    find_opendocument_merges,
    find_uncalculated_formulas,
    is_opendocument,
)
from sparkdl.read.io.csv import HEAD_ROWS
from sparkdl.read.io.options import OPTION_HELP
from sparkdl.read.io.warnings import get_reader_logger

log = get_reader_logger(__name__)

MAX_EXACT_INTEGER = 2**53
# The point in 1.234 could be taken for a thousands separator, unlike that in 1.2340.
THREE_DECIMALS = r"-?[1-9]\d{0,2}\.\d{3}"
MIN_SHARED_NAMES = 0.6  # share of a sheet's header from which another sheet may continue it
MAX_COVER_ROWS, MIN_HEIGHT_RATIO = 30, 10  # of a first sheet that may only introduce or summarize another
MAX_REMEMBERED_CELLS = 4096  # the texts of a column's recent values, which often recur
MAX_UNCALCULATED = 0.2  # share of a column's cells that may count as missing


class CellTypes(NamedTuple):
    """Facts about a spreadsheet's columns that its conversion to CSV would lose.

    Attributes:
        text: Positions of the columns that have only text cells.
        padded: Positions of the columns in which the conversion appends a zero to numbers with three decimals, as in
            1.2340, so that the dot is not read as a thousands separator.
        uncalculated: Positions of the columns in which many formulas have no result.
    """

    text: frozenset[int] = frozenset()
    padded: frozenset[int] = frozenset()
    uncalculated: frozenset[int] = frozenset()

    def remove_padding(self, position: int, values: pa.Array) -> pa.Array:
        """Return the values of a column as the sheet has them."""
        if position not in self.padded:
            return values
        return pc.replace_substring_regex(values, f"^({THREE_DECIMALS})0$", r"\1")


def convert_workbook_to_csv(content: bytes, name: str, sheet: str | None) -> tuple[bytes, CellTypes]:
    """Convert a sheet of an Excel or OpenDocument workbook. The default is the first visible sheet with data."""
    with require_package("python-calamine", f"Reading the Excel workbook {name}"):
        import python_calamine as calamine

    try:
        workbook = calamine.CalamineWorkbook.from_filelike(io.BytesIO(content))
        is_ods = is_opendocument(content)  # calamine does not read its merged cells
        load_sheet = lru_cache(1)(partial(workbook.get_sheet_by_name, load_merged_cells=not is_ods))
        if sheet is None:
            sheets = workbook.sheets_metadata
            visible = [each.name for each in sheets if each.visible == calamine.SheetVisibleEnum.Visible]
            filled = [title for title in visible if load_sheet(title).end is not None]
            if not filled:
                return b"", CellTypes()
            sheet = filled[0]
            if len(filled) > 1:
                heads = {title: load_sheet(title).to_python(nrows=HEAD_ROWS) for title in filled}
                _require_distinct_sheets(heads, name)
                sheet = _choose_sheet(heads[sheet], {title: load_sheet(title).height for title in filled}, name)
                inform(log, "%s has the sheets %s, with different columns. Only %r is read", name, filled, sheet)
        elif sheet not in workbook.sheet_names:
            raise ConfigError(f"The option sheet must be one of {workbook.sheet_names} for {name}; got {sheet!r}.")
        cells = load_sheet(sheet)
        rows = cells.to_python(skip_empty_area=False)
        formulas = find_uncalculated_formulas(content, sheet)
        merges = list(find_opendocument_merges(content, sheet)) if is_ods else cells.merged_cell_ranges
    except (calamine.CalamineError, ParseError) as error:
        raise DataError(
            f"{name} cannot be read as an Excel workbook ({error}). Remove any password, or export the sheet as CSV."
        ) from error
    uncalculated = _clear_formulas(rows, formulas, name)
    _fill_merged_cells(rows, merges)
    text = io.StringIO()
    columns = list(zip(*rows, strict=True))
    csv.writer(text, quoting=csv.QUOTE_ALL).writerows(zip(*map(_format_column, columns), strict=True))
    return text.getvalue().encode(), _find_cell_types(columns)._replace(uncalculated=uncalculated)


def _choose_sheet(first_rows: list[list[Any]], heights: Mapping[str, int], name: str) -> str:
    """Choose the first sheet, or a far longer one if the first has only notes. Raise DataError if ambiguous."""
    first, longest = next(iter(heights)), max(heights, key=heights.__getitem__)
    if heights[first] > MAX_COVER_ROWS or heights[longest] < MIN_HEIGHT_RATIO * heights[first]:
        return first
    if all(len(row) - row.count("") < 2 and all(isinstance(cell, str) for cell in row) for row in first_rows):
        return longest
    raise DataError(
        f"The first sheet {first!r} of {name} has {heights[first]} rows, and {longest!r} has {heights[longest]:,}. "
        f'Set the option sheet to one of them, as in DataFiles(path, options={{"sheet": "{longest}"}}). {OPTION_HELP}'
    )


def _require_distinct_sheets(heads: Mapping[str, list[list[Any]]], name: str) -> None:
    """Raise DataError if the first sheet's header also occurs in the first rows of another sheet."""
    first, *others = heads
    filled = {title: [{str(c).strip().lower() for c in row} - {""} for row in rows] for title, rows in heads.items()}
    fullest = max(map(len, filled[first]))
    header = next((row for row in filled[first] if 2 * len(row) > fullest), set())
    for title in others:
        if any(len(header & row) > MIN_SHARED_NAMES * len(header) for row in filled[title]):
            raise DataError(
                f"The sheets {first!r} and {title!r} of {name} have the same columns. Set the option sheet to one of "
                f'them, as in DataFiles(path, options={{"sheet": "{first}"}}), or combine them. {OPTION_HELP}'
            )


def _clear_formulas(rows: list[list[Any]], references: Sequence[str], name: str) -> frozenset[int]:
    """Empty the cells of uncalculated formulas, in place. Return the positions of the columns with many such cells."""
    if not references:
        return frozenset()
    counts = Counter[int]()
    inform(
        log,
        "%s has %d formula(s) that were never calculated, the first in %s. They are read as missing values. "
        "Recalculate and save the workbook in a spreadsheet program",
        name,
        len(references),
        references[0],
    )
    for reference in references:
        if corners := re.findall(r"([A-Z]+)(\d+)", reference):
            (left, top), (right, bottom) = corners[0], corners[-1]
            columns = slice(_locate_column(left), _locate_column(right) + 1)
            for row in rows[int(top) - 1 : int(bottom)]:
                row[columns] = [""] * len(row[columns])
                counts.update(range(columns.start, columns.stop))
    return frozenset(position for position, count in counts.items() if count > max(1, MAX_UNCALCULATED * len(rows)))


def _fill_merged_cells(rows: list[list[Any]], ranges: Sequence[CellRange]) -> None:
    """Copy the value of each merged cell range to its other rows, and to its other columns that have a name, in place.

    A column name that spans several header rows is not copied, because it would be read as a value of its column.
    """
    if not ranges:
        return
    counts = [len(row) - row.count("") for row in rows]
    ranges = [((r, c), end) for (r, c), end in ranges if r < len(rows) and c < len(rows[r]) and rows[r][c] != ""]
    # A title or a note is alone in its row.
    widths = counts.copy()
    for (top, left), (_, right) in ranges:
        widths[top] += right - left if counts[top] > 1 else 0
    fullest = max(counts, default=0)
    header = next((i for i, width in enumerate(widths) if 2 * width > fullest and width > 1), None)
    groups = [slice(left, right + 1) for (top, left), (_, right) in ranges if top == header and right > left]
    for (top, left), (bottom, _) in ranges:
        # An empty row only makes the row above it taller.
        below = [row for i, row in enumerate(rows[top + 1 : bottom + 1], top + 1) if counts[i]]
        if top != header or not all(isinstance(cell, str) for row in (rows[top], *below) for cell in row):
            for row in below:
                row[left] = rows[top][left]
        elif below and groups:  # the last row of the header names the columns
            below[-1][left] = rows[top][left]
            rows[top][left] = ""
    if header is None:
        return
    if groups and header + 2 < len(rows):
        header += _join_header_rows(rows[header], rows[header + 1], rows[header + 2 :], groups)
    for (top, left), (bottom, right) in ranges:
        for row in rows[top : bottom + 1] if top > header and counts[top] > 1 else ():
            for column in range(left + 1, min(right + 1, len(row))):
                row[column] = row[left] if rows[header][column] != "" else ""


def _join_header_rows(upper: list[Any], lower: list[Any], body: list[list[Any]], groups: Sequence[slice]) -> bool:
    """Merge a two-row header into the `lower` row, in place, and return whether the rows were merged.

    They are merged only if `lower` names every column of `groups`, which are the merged ranges of the `upper` row.
    """
    has_names = all(isinstance(cell, str) for cell in lower) and all("" not in lower[group] for group in groups)
    has_numbers = any(not isinstance(cell, str) for row in body[:HEAD_ROWS] for cell in row)
    if not (has_names and (has_numbers or "" in lower)):
        return False
    repeats = Counter(lower)
    for group in groups:
        lower[group] = [f"{upper[group.start]} {cell}" if repeats[cell] > 1 else cell for cell in lower[group]]
    lower[:] = [cell or above for above, cell in zip(upper, lower, strict=True)]
    upper[:] = [""] * len(upper)
    return True


def _locate_column(letters: str) -> int:
    """Return the position of a column, such as 0 for "A" and 26 for "AA"."""
    return string.ascii_uppercase.index(letters[-1]) + (26 * (_locate_column(letters[:-1]) + 1) if letters[:-1] else 0)


def _find_cell_types(columns: Sequence[Sequence[Any]]) -> CellTypes:
    looks_padded = re.compile(f"{THREE_DECIMALS}0").fullmatch
    text = set()
    padded = set()
    for position, cells in enumerate(columns):
        distinct = set(cells)
        strings = [cell for cell in distinct if isinstance(cell, str)]
        if len(strings) == len(distinct):
            text.add(position)
        elif not any(map(looks_padded, strings)):
            padded.add(position)
    return CellTypes(frozenset(text), frozenset(padded))


def _format_column(cells: Sequence[Any]) -> list[str]:
    format_cell = lru_cache(MAX_REMEMBERED_CELLS, typed=True)(partial(_format_cell, datetime in set(map(type, cells))))
    return list(map(format_cell, cells))


def _format_cell(has_times: bool, cell: Any) -> str:
    if isinstance(cell, bool):
        return str(cell).lower()
    if isinstance(cell, float):
        if cell.is_integer() and abs(cell) <= MAX_EXACT_INTEGER:
            return str(int(cell))
        text = repr(cell)
        return f"{text}0" if text[-4:-3] == "." and re.fullmatch(THREE_DECIMALS, text) else text
    if has_times and type(cell) is date:  # calamine returns midnight as a date
        return str(datetime.combine(cell, time()))
    return str(cell)
