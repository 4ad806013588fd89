"""CSV syntax: detection of the separator and header, and strict parsing into string columns.

PyArrow splits the fields. It accepts stray and unclosed quotes silently, so each block is validated first.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import reduce
from typing import cast

import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import csv

from sparkdl.errors import DataError
from sparkdl.read.io._totals import join_cells
from sparkdl.read.io.decoding import (
    TextFileLayout,
    TextParserState,
    check_record_size,
    count_lines,
    find_offset_after_lines,
    has_match,
)
from sparkdl.read.io.normalize import NUMBER, normalize_string
from sparkdl.read.io.options import OPTION_HELP, ReaderOptions
from sparkdl.read.io.values import MISSING_MARKERS, PLACEHOLDERS

SEPARATORS = (",", ";", "\t", "|")
HEAD_ROWS = 50  # examined to find the separator and the header
MIN_ROWS_BELOW_UNITS = 2  # fewer do not show that a column is numeric
MIN_COMPLETE_LINES = 0.8  # share of the lines in quoted fields above which they count as rows
HEAD_FIELDS = 5000  # format detection reads fewer rows of wide files
MIN_SECOND_HEADER_NAMES = 3  # fewer words among numbers may be invalid values
MIN_QUOTE_DISTANCE = 500  # bytes between lines with quotes, below which validating all lines is faster
UNIT = re.compile(
    r"(?i)[(\[].+[)\]]|[%°$€£].?|[^\W\d]{1,4}/\w{1,4}\S{0,3}|[kcmµnd]?(g|m|l|s|wh?|v|pa|hz|j|b)[23²³]?|h|min|deg\w*|"
    r"years?|months?|days?|hours?|minutes|seconds|lbs?|ft|mph|rpm|ppm|psi|m?bar|kcal|pcs|percent|eur|usd|gbp|chf"
)

Row = tuple[list[str], int]  # the fields, and the byte offset of the row's end


class BackslashQuoteError(DataError):
    """CSV parsing failed, possibly because quotes are escaped with backslashes, as in files that Spark writes."""


class _LiteralQuoteError(DataError):
    """The lines of a tab-separated file are complete rows only if quotes are ordinary characters."""


def detect_separator_and_header(
    head: bytes,
    layout: TextFileLayout,
    options: ReaderOptions,
    expected_names: Collection[str],
    state: TextParserState,
    skips_units: bool,
) -> TextFileLayout:
    """Detect the separator, header row and column names from the first bytes of a CSV file.

    Each candidate separator is tried. The one whose header contains the most `expected_names` is chosen, then
    the one with the most consistent number of fields per row, and finally the default, `layout.sep`.
    """
    start = find_offset_after_lines(head, options.skip_rows or 0)
    separators = [options.sep] if options.sep else list(dict.fromkeys((layout.sep, *SEPARATORS)))
    if hint := re.match(rb'"?sep=([\t -~])"?(?:\r\n?|\n)', head):  # written for Excel
        start, separators = max(start, hint.end()), [options.sep or hint[1].decode()]
    wanted = set(map(_normalize_column_name, expected_names))
    candidates = []
    for sep in separators:
        if rows := _parse_first_rows(head, start, sep, options.quote):
            index = _find_header(rows, wanted) if options.header and options.skip_rows is None else 0
            fields = rows[index][0]
            uniform = sum(len(row) == len(fields) for row, _ in rows[index:]) / len(rows)
            matches = len(wanted.intersection(map(_normalize_column_name, fields)))
            score = (matches, (len(fields) > 1) * uniform, uniform)
            candidates.append((score, sep, rows, index))
    if not candidates:
        return layout
    _, sep, rows, index = max(candidates, key=lambda candidate: candidate[0])
    fields, end = rows[index]
    if index:
        state.warnings.add(f"has {index} row(s) above the header, which were skipped. The option skipRows sets this.")
    body = [row for row, _ in rows[index + 1 :]]
    if body and all(len(row) == len(fields) + 1 and not row[-1] for row in body):  # only data rows end in a separator
        fields = [*fields, ""]
    if options.header and skips_units and _starts_with_units(body):
        state.warnings.add("has a row of units or a second header under its header, which was skipped.")
        end = rows[index + 1][1]
    names = _make_unique_column_names(fields if options.header else [""] * len(fields), expected_names, state.path)
    has_quoted_header = options.header and options.quote.encode() in head[:end]
    layout = replace(layout, may_be_unquoted=sep == "\t" and not has_quoted_header and not options.multiline)
    if options.header and tuple(fields) != names:
        layout = replace(layout, header=tuple(fields))
    layout = replace(layout, has_crlf=head.endswith(b"\r\n", 0, end))
    return replace(layout, sep=sep, names=names, skip_lines=count_lines(head[: end if options.header else start]))


def _normalize_column_name(name: str) -> str:
    return normalize_string(name).casefold()


def _parse_first_rows(head: bytes, start: int, sep: str, quote: str) -> list[Row]:
    """Split the first non-empty rows of a CSV file into fields, tolerating misplaced quotes."""
    s, q = re.escape(sep), re.escape(quote or "\0")
    field = re.compile(rf"(?: *{q}([^{q}]*(?:{q}{q}[^{q}]*)*){q} *?|([^{s}\r\n]*))(?:({s})|\r\n?|\n)".encode())
    rows, fields, total = list[Row](), list[str](), 0
    for match in field.finditer(head, start):
        fields.append(match[2].decode() if match[1] is None else match[1].decode().replace(2 * quote, quote))
        if match[3] is None:
            if any(map(str.strip, fields)):
                rows.append((fields, match.end()))
            total, fields = total + len(fields), []
            if len(rows) >= HEAD_ROWS or (total > HEAD_FIELDS and len(rows) > 5):
                break
    return rows


def _find_header(rows: Sequence[Row], expected_names: set[str]) -> int:
    """Return the index of the header row: the first row with the most expected column names.

    If no row has an expected name, choose the first row in which most fields are non-empty.
    """
    matches = [len(expected_names.intersection(map(_normalize_column_name, row))) for row, _ in rows]
    widths = Counter(len(row) for row, _ in rows)
    width = max(widths, key=lambda size: (widths[size], size))
    if max(matches):  # a title may equal a column name
        return max(range(len(rows)), key=lambda i: (matches[i], sum(map(bool, rows[i][0])) > 1))
    filled = [sum(bool(cell.strip()) for cell in row) for row, _ in rows]
    fullest = max(count for count, (row, _) in zip(filled, rows, strict=True) if len(row) == width)
    # pandas leaves the name of its index column empty. Unlike a title, its header reaches the last well-filled column.
    usage = Counter(i for row, _ in rows for i, cell in enumerate(row) if cell)
    first, most = min(usage), max(usage.values())
    last = max(i for i, count in usage.items() if 2 * count > most)
    has_index = [not row[first] and any(row[last:]) for row, _ in rows]
    index = next(i for i in range(len(rows)) if 2 * (filled[i] + has_index[i]) > fullest)
    is_data = any(re.match(NUMBER, cell) for cell in rows[index][0])  # then a sparse row above it is the header
    return index - 1 if index and is_data and len(rows[index - 1][0]) == width else index


def _starts_with_units(data_rows: Sequence[list[str]]) -> bool:
    """Return whether the first data row holds units, such as "kg", or a second header above the numeric columns."""

    def is_number(cell: str) -> bool:
        return re.match(NUMBER, cell.strip().replace(",", "")) is not None

    columns = zip(*data_rows, strict=False) if len(data_rows) > MIN_ROWS_BELOW_UNITS else ()
    words = set()
    for first, *rest in columns:
        if first.strip() in ("", *MISSING_MARKERS, *PLACEHOLDERS):
            continue
        if first in rest or re.match(r"\W*\d(?!/[a-z])", first):
            return False
        values = [cell for cell in rest if cell.strip() not in ("", *MISSING_MARKERS, *PLACEHOLDERS)]
        if values and all(map(is_number, values)):
            words.add(first.strip())
    units = [word for word in words if UNIT.fullmatch(word)]
    # A single letter may also be a size or a grade.
    return len("".join(units)) > 1 or any(not unit.isalpha() for unit in units) or len(words) >= MIN_SECOND_HEADER_NAMES


def _make_unique_column_names(
    header_fields: Sequence[str], expected_names: Collection[str], path: str
) -> tuple[str, ...]:
    """Return unique column names, spelled as in `expected_names` where only letter case or whitespace differs."""
    exact = set(expected_names)
    names = [name if name in exact else name.strip() or f"_c{i}" for i, name in enumerate(header_fields)]
    spellings = {_normalize_column_name(name): name for name in sorted(exact.difference(names))}
    names = [name if name in exact else spellings.get(_normalize_column_name(name), name) for name in names]
    counts = Counter(names)
    for name in expected_names:
        if counts[name] > 1:
            raise DataError(f"{path}: {counts[name]} columns are called {name!r}. Rename or drop all but one.")
    for i, name in enumerate(names):
        if counts[name] > 1:
            while name in names or name in counts:
                name += str(i)
            names[i] = name
    return tuple(names)


def _skip_unquoted_lines(block: bytes, quote: bytes) -> bytes:
    """Drop a CSV block's lines without a quote, which need no validation. If quotes are frequent, keep all lines."""
    lines, end = list[bytes](), 0
    while (at := block.find(quote, end)) >= 0:
        if len(lines) > (end + len(block) // 10) // MIN_QUOTE_DISTANCE:
            return block
        end = block.find(b"\n", at) + 1 or len(block)
        lines.append(block[block.rfind(b"\n", 0, at) + 1 : end])
    return b"".join(lines)


class CsvParser:
    """Parses blocks of CSV lines into batches of string columns, with null for empty fields."""

    def __init__(self, layout: TextFileLayout, options: ReaderOptions, state: TextParserState) -> None:
        if layout.is_unquoted:
            options = replace(options, quote="")
            state.warnings.add(
                "has unpaired quotes, so all its quotes were read as ordinary characters. If they enclose fields, set "
                "the option multiLine to true."
            )
        self._layout, self._options, self._state = layout, options, state
        self._quote = options.quote.encode()
        s, q, e = (rf"\x{ord(char or chr(0)):02x}" for char in (layout.sep, options.quote, layout.escape))
        pad = "" if layout.sep == " " else " *"
        plain, escaped = (f"[^{q}{e}]", f"{q}{q}|{e}.") if layout.escape else (f"[^{q}]", f"{q}{q}")
        content = f"{plain}*(?:(?:{escaped}){plain}*)*"
        one_line = content.replace("[^", r"[^\r\n")
        unquoted = rf"[^{q}{s}\r\n ][^{s}\r\n]*"
        field = f"{pad}(?:{q}{content}{q}{pad}|{unquoted})?"
        self._simple_block = rf"^(?:(?:{q}{one_line}{q}|{pad}(?:{unquoted})?)[{s}\r\n])*$"
        self._record = re.compile(rf"{field}(?:{s}{field})*(?:\r\n?|\n)".encode(), re.S)
        self._open_record = re.compile(rf"(?:{field}{s})*{pad}{q}{content}\Z".encode(), re.S)
        self._quoted_field = re.compile(rf"(?<![^{s}\r\n]){pad}{q}({content}){q}{pad}".encode(), re.S)
        self._field_content = re.compile(content.encode(), re.S)
        self._escaped = re.compile(f"{e}([{q}{e}])".encode())

    def parse(self, blocks: Iterable[bytes], at_start: bool) -> Iterator[pa.RecordBatch]:
        """Parse blocks of CSV text into Arrow batches. If `at_start` (of the file) is true, skip the header lines."""
        state = self._state
        pending: list[bytes] = []  # a row whose last quoted field is still open
        for lines in blocks:
            if pending:
                # Only the new lines are scanned while the field is open, or a long field would take quadratic time.
                inside = len(cast(re.Match[bytes], self._field_content.match(lines))[0])
                check_record_size(sum(map(len, pending)) + inside, state)
                if inside == len(lines):
                    pending.append(lines)
                    continue
            block = b"".join([*pending, lines])
            if at_start and state.line <= self._layout.skip_lines:
                start = find_offset_after_lines(block, self._layout.skip_lines + 1 - state.line)
                state.line += count_lines(block[:start])
                block = block[start:]
            block, rest = self._split_off_incomplete_row(block)
            if block and self._layout.names:
                yield from self._drop_repeated_header_rows(self._parse_to_string_table(block)).to_batches()
            state.line += count_lines(block)
            check_record_size(len(rest), state)
            pending = [rest] if rest else []
        if pending:
            problem = "a quoted field is never closed, so the file may be truncated"
            raise self._build_quote_error(b"".join(pending), 0, problem)

    def _split_off_incomplete_row(self, block: bytes) -> tuple[bytes, bytes]:
        """Split CSV text into complete rows, with standardized quoting, and a last row whose quote is still open."""
        self._state.has_quotes |= (self._quote or b'"') in block
        if not self._quote or self._quote not in block:
            return block, b""
        start = block.rfind(b"\n", 0, block.find(self._quote)) + 1
        self._state.has_quoted_fields = self._state.has_quoted_fields or bool(self._quoted_field.search(block, start))
        if has_match(_skip_unquoted_lines(block, self._quote), self._simple_block):
            return self._quoted_field.sub(self._normalize_quoted_field, block) if self._layout.escape else block, b""
        end = records = 0
        joined: list[re.Match[bytes]] = []  # the rows of several lines
        while match := self._record.match(block, end):
            if not records:  # the only row that can span several blocks
                check_record_size(match.end(), self._state)
            if len(match[0].splitlines()) > 1:
                joined.append(match)
            end, records = match.end(), records + 1
        if end < len(block) and not self._open_record.match(block, end):
            raise self._build_quote_error(block, end, "a quoted field has text after its closing quote")
        self._check_for_swallowed_rows(joined)
        self._state.multiline |= records != count_lines(block)
        return self._quoted_field.sub(self._normalize_quoted_field, block[:end]), block[end:]

    def _check_for_swallowed_rows(self, records: Sequence[re.Match[bytes]]) -> None:
        """Detect pairs of stray quotes, which are valid CSV but turn all rows between them into one field."""
        text = b"".join(record[0] for record in records)
        if self._options.multiline or not self._has_complete_lines(text):
            return
        if self._layout.may_be_unquoted:
            raise _LiteralQuoteError(f"{self._state.path} has stray quotes.")
        sep, quote = self._layout.sep.encode(), self._quote
        # A writer that quotes neighboring fields does so on purpose, and only prose puts spaces after its commas.
        is_prose = sep + b" " in text and sep + b" " + quote not in text and quote + sep + b" " not in text
        if quote + sep + quote in text or is_prose:
            return
        # Among two columns, two lines of ordinary text with a comma often look like rows.
        if len(self._layout.names) > 2 or count_lines(text) > 2 * len(records):
            raise DataError(
                f"{self._state.format_location(records[0].string, records[0].start())}: the lines of a quoted field "
                'look like rows. If they are rows, set the option quote to "". If they are one value, set the option '
                f"multiLine to true. {OPTION_HELP}"
            )

    def _has_complete_lines(self, text: bytes) -> bool:
        """Return whether nearly every line has one field per column when quotes are ignored."""
        separators = len(self._layout.names) - 1
        complete = [line.count(self._layout.sep.encode()) == separators for line in text.splitlines() if line]
        return separators > 0 and sum(complete) > MIN_COMPLETE_LINES * len(complete)

    def _normalize_quoted_field(self, field: re.Match[bytes]) -> bytes:
        """Rewrite a quoted field without padding and with doubled instead of escaped quotes."""
        content, quote = field[1], self._quote
        if self._layout.escape:
            content = self._escaped.sub(lambda match: match[1].replace(quote, 2 * quote), content)
        return quote + content + quote

    def _build_quote_error(self, block: bytes, offset: int, problem: str) -> DataError:
        advice = 'Fix the line, or set the option quote to "" if quotes are ordinary characters in this file.'
        error = self._build_parse_error(block, offset, f"{problem}. {advice}")
        may_be_escaped = isinstance(error, BackslashQuoteError) and not self._layout.escape
        if self._layout.may_be_unquoted and not may_be_escaped and self._has_complete_lines(block):
            return _LiteralQuoteError(str(error))
        return error

    def _build_parse_error(self, block: bytes, offset: int, message: str) -> DataError:
        error = BackslashQuoteError if self._quote and b"\\" + self._quote in block else DataError
        return error(f"{self._state.format_location(block, offset)}: {message} {OPTION_HELP}")

    def _parse_to_string_table(self, block: bytes) -> pa.Table:
        layout, options, malformed = self._layout, self._options, []

        def handle_malformed_row(row: csv.InvalidRow) -> str:
            if not row.text.strip(f" \t\x1a{layout.sep}") or row.text == "```":
                return "skip"
            malformed.append(row)
            return "skip" if options.mode == "DROPMALFORMED" else "error"

        read = csv.ReadOptions(column_names=layout.names, use_threads=False, block_size=len(block) + 1)
        parse = csv.ParseOptions(
            delimiter=layout.sep,
            quote_char=options.quote or False,
            newlines_in_values=True,
            invalid_row_handler=handle_malformed_row,
        )
        types = dict.fromkeys(layout.names, pa.string())
        convert = csv.ConvertOptions(check_utf8=False, column_types=types, null_values=[""], strings_can_be_null=True)
        try:
            table = csv.read_csv(pa.BufferReader(block), read, parse, convert)
        except pa.ArrowInvalid:
            if not malformed:
                raise
            row = malformed[0]
            match = re.search(rb"(?<![^\r\n])" + re.escape(row.text.encode()) + rb"[\r\n]", block)
            message = (
                f"expected {row.expected_columns} fields separated by {layout.sep!r}, but found {row.actual_columns}: "
                f'{row.text[:80]!r}. Fix the line, or set the option mode to "DROPMALFORMED" to skip such lines.'
            )
            raise self._build_parse_error(block, match.start() if match else 0, message) from None
        self._state.dropped += len(malformed)
        if not layout.keep_empty_rows and all(column.null_count for column in table.columns):
            table = table.filter(reduce(pc.or_, (column.is_valid() for column in table.columns)))
        if marker := options.null_value:
            table = pa.table([pc.if_else(pc.equal(c, marker), None, c) for c in table.columns], schema=table.schema)
        if layout.totals:
            table = table.filter(pc.invert(pc.is_in(join_cells(table), pa.array(layout.totals))))
        return table

    def _drop_repeated_header_rows(self, table: pa.Table) -> pa.Table:
        """Remove rows that repeat the header, as left by concatenating files or appending to one."""
        names = [name for name in self._layout.names if not re.fullmatch(r"_c\d+", name)]
        if len(names) < 2:
            return table
        is_header = pa.scalar(True)
        for name in names:
            is_header = pc.and_(is_header, pc.is_in(table[name], pa.array([name, f"\ufeff{name}"])))
            if not pc.any(is_header).as_py():
                return table
        self._state.warnings.add("repeats its header among the data. Those rows were skipped.")
        return table.filter(pc.invert(is_header))
