"""What the XML of a workbook says about its cells, and calamine does not report."""

from __future__ import annotations

import io
import posixpath
import re
import zipfile
from collections.abc import Iterator
from xml.etree import ElementTree

# A regular expression, because an XML parser would take longer than reading the sheet.
FORMULA_CELL = re.compile(
    rb"<(?:\w+:)?c\b(?P<attributes>[^<>]*)>\s*<(?:\w+:)?f\b[^<>]*(?:/>|>[^<]*</(?:\w+:)?f>)"
    rb"\s*(?:<(?:\w+:)?v\b[^<>/]*>(?P<value>[^<]*))?"
)
CELL_NAME = re.compile(rb'\br="([A-Z]+\d+)"')
ARRAY_RANGE = re.compile(rb'<(?=[^<>]*\bt="array")[^<>]*\bref="([A-Z]+\d+:[A-Z]+\d+)"')
ODS_MERGE = re.compile(rb'number-(rows|columns)-spanned="(?![01]")')
ODS_TABLE = "{urn:oasis:names:tc:opendocument:xmlns:table:1.0}"

CellRange = tuple[tuple[int, int], tuple[int, int]]  # the row and column of its first and last cell


def find_uncalculated_formulas(content: bytes, sheet: str) -> list[str]:
    """Return the cells whose formulas have no result, such as "B2", or "B2:B9" for an array formula.

    Only .xlsx and .xlsm files are examined.
    """
    if (workbook := _read_member(content, "xl/workbook.xml")) is None:
        return []
    root = ElementTree.fromstring(workbook)
    cells = _read_member(content, _locate_sheet(content, root, sheet)) or b""
    formulas = list(FORMULA_CELL.finditer(cells)) if re.search(rb"f(?<=[<:]f)\b", cells) else []
    # XlsxWriter stores 0 for every result, and asks the spreadsheet program to calculate them. Its caller may
    # have given some results, so zeros count as results only in a column that also has others.
    is_stale = any(each.get("fullCalcOnLoad") in ("1", "true") for each in root.iterfind("{*}calcPr"))
    results = {_name_column(cell) for cell in formulas if cell["value"] not in (None, b"", b"0")}
    formulas = [cell for cell in formulas if _lacks_result(cell) or (is_stale and _name_column(cell) not in results)]
    references = (ARRAY_RANGE.search(cell[0]) or CELL_NAME.search(cell["attributes"]) for cell in formulas)
    return [reference[1].decode() if reference else "?" for reference in references]


def _name_column(cell: re.Match[bytes]) -> bytes:
    name = CELL_NAME.search(cell["attributes"])
    return name[1].rstrip(b"0123456789") if name else b""


def _lacks_result(cell: re.Match[bytes]) -> bool:
    return not cell["value"] and not re.search(rb'\bt="\w*[sS]tr', cell[0])  # a string result may be empty


def is_opendocument(content: bytes) -> bool:
    """Return whether a workbook is an .ods file."""
    return _read_member(content, "META-INF/manifest.xml") is not None


def find_opendocument_merges(content: bytes, sheet: str) -> Iterator[CellRange]:
    """Yield the merged ranges of a sheet of an .ods file."""

    def count(element: ElementTree.Element, name: str) -> int:
        return max(1, int(element.get(f"{ODS_TABLE}number-{name}", 1)))

    document = _read_member(content, "content.xml") or b""
    tables = ElementTree.fromstring(document).iter(f"{ODS_TABLE}table") if ODS_MERGE.search(document) else ()
    top = 0
    for row in (r for t in tables if t.get(f"{ODS_TABLE}name") == sheet for r in t.iter(f"{ODS_TABLE}table-row")):
        left = 0
        for cell in row:
            height, width = count(cell, "rows-spanned"), count(cell, "columns-spanned")
            if height * width > 1:
                yield (top, left), (top + height - 1, left + width - 1)
            left += count(cell, "columns-repeated")
        top += count(row, "rows-repeated")


def _locate_sheet(content: bytes, workbook: ElementTree.Element, sheet: str) -> str:
    """Return the archive member that holds a sheet."""
    entries = (each.attrib for each in workbook.iterfind("{*}sheets/{*}sheet") if each.get("name") == sheet)
    ids = [value for entry in entries for key, value in entry.items() if key.endswith("}id")]
    relations = ElementTree.fromstring(_read_member(content, "xl/_rels/workbook.xml.rels") or b"")
    target = next((each.get("Target", "") for each in relations if each.get("Id") in ids), "")
    return posixpath.normpath(posixpath.join("/xl", target)).lstrip("/")


def _read_member(content: bytes, name: str) -> bytes | None:
    if content[:2] != b"PK":  # the binary format of .xls files
        return None
    with zipfile.ZipFile(io.BytesIO(content)) as archive:
        return archive.read(name) if name in archive.namelist() else None
