"""Conversion of a text file's bytes to blocks of complete UTF-8 lines."""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.limits import MAX_RECORD_BYTES
from sparkdl.errors import DataError

BLOCK_BYTES = 8 << 20
WINDOW_BYTES = 64 << 10  # of a block, so that temporary arrays stay in the processor's cache
BYTE_ORDER_MARKS = {  # UTF-32 first, because its mark starts with the UTF-16 mark
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
    codecs.BOM_UTF8: "utf-8-sig",
}
ENCODING_HELP = (
    'pass sparkdl.data.DataFiles(path, options={"encoding": "cp1252"}), or write encoding = "cp1252" under '
    "[data.options]."
)
LAKE_ENCODING_HELP = 'write encoding = "cp1252" under [lake.options].'


@dataclass(frozen=True)
class TextFileLayout:
    """The encoding, separator and header of a CSV or JSON file, so that any Spark task can parse a part of the file.

    Attributes:
        encoding: Encoding from the byte-order mark or the options. None means UTF-8.
        fallback_encoding: Encoding of the model's training files, which applies to text that is not valid UTF-8.
        sep: Field separator.
        escape: Character that escapes a quote inside a quoted field. Empty if quotes are doubled.
        names: Column names, in file order.
        skip_lines: Number of lines above the first data row, including the header.
        keep_empty_rows: Whether a row of bare separators is data.
        is_document: Whether the file is a single JSON value instead of JSON Lines.
        splittable: Whether a task may start reading at any line.
        may_be_unquoted: Whether the file may be tab-separated text, in which quotes are ordinary characters.
        is_unquoted: Whether parsing has shown that the file's quotes are ordinary characters.
        word_sep: The field separator of a file with one word per line and blank lines between its sentences.
        sentence_column: The sentence ID column of a table with one word per row.
        header: The fields of the header, if they differ from `names`.
        has_byte_order_mark: Whether the file starts with the UTF-8 byte-order mark.
        has_crlf: Whether the first row ends with CRLF.
        totals: The file's total rows and footnotes, which are skipped. Each is one string from `join_cells`.
    """

    encoding: str | None = None
    fallback_encoding: str | None = None
    sep: str = ","
    escape: str = ""
    names: tuple[str, ...] = ()
    skip_lines: int = 0
    keep_empty_rows: bool = False
    is_document: bool = False
    splittable: bool = True
    may_be_unquoted: bool = False
    is_unquoted: bool = False
    word_sep: str = ""
    sentence_column: str = ""
    header: tuple[str, ...] = ()
    has_byte_order_mark: bool = False
    has_crlf: bool = False
    totals: Sequence[str] = ()


@dataclass
class TextParserState:
    """A CSV or JSON parser's current line number, with the warnings and skipped-row count for the file.

    Attributes:
        path: File name for messages.
        line: Line number at which the current block starts.
        multiline: Whether any record contained a line break.
        dropped: Number of malformed rows that were skipped.
        warnings: Messages for the driver to log.
        uses_fallback_encoding: Whether any text was not valid UTF-8.
        has_quotes: Whether the quote character occurs.
        has_quoted_fields: Whether any field is enclosed in quotes.
        long_numbers: The paths of the JSON fields with integers that a double may round. Only for scoring in place.
        keys: The names of the columns in the rows that were scanned.
    """

    path: str
    line: int = 1
    multiline: bool = False
    dropped: int = 0
    warnings: set[str] = field(default_factory=set)
    uses_fallback_encoding: bool = False
    has_quotes: bool = False
    has_quoted_fields: bool = False
    keys: list[str] = field(default_factory=list)
    long_numbers: set[str] = field(default_factory=set)

    def format_location(self, block: bytes = b"", offset: int = 0) -> str:
        """Return "PATH, line N" for a byte offset in the current block."""
        return f"{self.path}, line {self.line + count_lines(block[:offset])}"


def count_lines(text: bytes) -> int:
    """Count Unix, Windows and classic Mac line endings."""
    codes = np.frombuffer(text, np.uint8)
    has_returns = b"\r" in text
    count = int(text.endswith(b"\r"))
    for start in range(0, len(text), WINDOW_BYTES):
        window = codes[start : start + WINDOW_BYTES + 1]
        count += int(np.count_nonzero(window[:WINDOW_BYTES] == ord("\n")))
        if has_returns:
            count += int(np.count_nonzero((window[:-1] == ord("\r")) & (window[1:] != ord("\n"))))
    return count


def find_offset_after_lines(block: bytes, num_lines: int) -> int:
    """Return the byte offset after the given number of lines."""
    line_ends = (end.end() for _, end in zip(range(num_lines), re.finditer(rb"\r\n?|\n", block), strict=False))
    return max(line_ends, default=0)


def has_match(text: bytes, regex: str) -> bool:
    """Search bytes with RE2, which takes linear time."""
    return bool(pc.match_substring_regex(_view_as_array(text), regex).true_count)


def _view_as_array(text: bytes) -> pa.Array:
    """Return an array of one binary value, without copying it."""
    offsets = pa.py_buffer(np.array([0, len(text)], np.int64))
    return pa.Array.from_buffers(pa.large_binary(), 1, [None, offsets, pa.py_buffer(text)])


def find_encoding(head: bytes, declared: str | None = None) -> str | None:
    """Return the encoding that the byte-order mark of a file names, or else `declared`."""
    return next((name for mark, name in BYTE_ORDER_MARKS.items() if head.startswith(mark)), declared)


def build_encoding_error(where: str, encoding: str | None) -> DataError:
    """Build the error for a text that is not in `encoding`, which defaults to UTF-8."""
    return DataError(
        f"{where}: the text is not valid {encoding or 'UTF-8'}. Save the file as UTF-8, or set the reader option "
        'encoding for all files, such as encoding = "cp1252" (Western European), "cp1250" (Central European), '
        '"cp1251" (Cyrillic), "cp1254" (Turkish), "shift_jis" or "utf-16-le". For Western European text, '
        + ENCODING_HELP
    )


def decode_document(data: bytes, name: str, encoding: str | None, fallback: str | None = None) -> str:
    """Decode a whole file by its byte-order mark, `encoding` or else as UTF-8. Raise DataError if that fails.

    `fallback` is the encoding of a model's training files, which applies to a file that is not UTF-8.
    """
    encoding = find_encoding(data, encoding)
    default = None if b"\0" in data[:2] else "utf-8"  # UTF-16 without a mark may be valid UTF-8
    for each in filter(None, [encoding] if encoding else [default, fallback]):
        with suppress(UnicodeError):
            return data.decode(each)
    raise build_encoding_error(name, encoding)


def check_record_size(size: int, state: TextParserState) -> None:
    """Raise DataError if a CSV row or JSON value, or its part so far, is larger than MAX_RECORD_BYTES."""
    if size > MAX_RECORD_BYTES:
        raise DataError(
            f"{state.format_location()}: a CSV row or JSON value must be at most {MAX_RECORD_BYTES >> 20} MiB. "
            "Check for an unclosed quote, and write large JSON arrays with one object per line."
        )


def decode_to_utf8_blocks(chunks: Iterable[bytes], layout: TextFileLayout, state: TextParserState) -> Iterator[bytes]:
    """Regroup arbitrary chunks of a file into UTF-8 blocks that end with a line break."""
    decoder = None if layout.encoding is None else codecs.getincrementaldecoder(layout.encoding)()
    rest = bytearray()
    try:
        for chunk in chunks:
            text = chunk if decoder is None else decoder.decode(chunk).encode()
            first = text.find(b"\n") + 1 or len(text)
            last = max(first, text.rfind(b"\n") + 1)  # the lines in between are copied only once
            rest += text[:first]
            line_ends = [at for at in (rest.find(b"\n"), rest.find(b"\r")) if at >= 0]
            check_record_size(min(line_ends, default=len(rest)), state)
            if end := (rest.rfind(b"\n") + 1 or rest.rfind(b"\r", 0, -1) + 1):
                block = b"".join([memoryview(rest)[:end], memoryview(text)[first:last]])
                rest = rest[end:] + text[last:]
                yield _to_utf8(block, layout, state)
        if rest:
            yield _to_utf8(bytes(rest + b"\n"), layout, state)
    except UnicodeError as error:
        where = (
            state.format_location(error.object, error.start) if isinstance(error, UnicodeDecodeError) else state.path
        )
        raise build_encoding_error(where, layout.encoding or layout.fallback_encoding) from None


def _to_utf8(block: bytes, layout: TextFileLayout, state: TextParserState) -> bytes:
    try:
        _view_as_array(block).cast(pa.large_string())
    except pa.ArrowInvalid:
        if layout.fallback_encoding is None:
            return block.decode().encode()  # raises an error with the position
        state.uses_fallback_encoding = True
        return block.decode(layout.fallback_encoding).encode()
    return block.removeprefix(codecs.BOM_UTF8)
