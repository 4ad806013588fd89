"""Checks that scoring in place keeps the content of a text file outside its rows, such as its title and dialect."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import Any

import numpy as np
import pyarrow as pa

from sparkdl.columns.kinds.base import MAX_EXACT_INTEGER
from sparkdl.read.io.arrow import is_list, is_number
from sparkdl.read.io.copies import build_loss_error
from sparkdl.read.io.decoding import TextFileLayout, TextParserState
from sparkdl.read.io.options import ReaderOptions


def require_complete_text(layout: TextFileLayout, state: TextParserState, options: ReaderOptions) -> None:
    """Raise ConfigError if a file has content that cannot be written again from its rows."""
    losses = {
        f"{state.dropped} malformed line(s)": state.dropped,
        "the sentence layout": layout.word_sep or layout.sentence_column,
        "the lines above the header": layout.skip_lines > options.header,
        "the JSON document around the rows": layout.is_document,
        "the encoding": state.uses_fallback_encoding or layout.encoding not in (None, "utf-8", "utf-8-sig", "ascii"),
        f"the null marker {options.null_value!r}": options.null_value,
        "the whitespace around the values": options.trim_left or options.trim_right,
    }
    for loss, applies in losses.items():
        if applies:
            raise build_loss_error(f"{loss} of {state.path}")


def iter_numbers(values: pa.Array, path: str) -> Iterator[tuple[str, pa.Array]]:
    """Yield the path and the values of each numeric field of a column, which may be nested."""
    if pa.types.is_struct(values.type):
        for field, member in zip(values.type, values.flatten(), strict=True):
            yield from iter_numbers(member, f"{path}.{field.name}")
    elif is_list(values.type):
        yield from iter_numbers(values.flatten(), path)
    elif is_number(values.type):
        yield path, values


def has_long_integers(numbers: pa.Array) -> bool:
    """Return whether any number has a magnitude from 2**53 to 2**64, where a double may round a 64-bit integer."""
    sizes = np.abs(np.asarray(numbers.drop_null(), np.float64))
    return bool(((sizes >= MAX_EXACT_INTEGER) & (sizes <= 2.0**64)).any())


def describe_dialect(
    layouts: Collection[TextFileLayout],
    states: Sequence[TextParserState],
    options: ReaderOptions,
    columns: Collection[str],
) -> dict[str, Any]:
    """Describe the dialect of CSV files, so that their rows can be written back in the same syntax.

    Returns:
        A dict with the "writer" options, the original "header" field of each renamed column, and the flags
        "is_multiline" and "has_unpaired_quotes".

    Raises:
        ConfigError: If several columns have the same name in the header.
    """
    layout = next(layout for layout in layouts if layout.names)
    header = {name: field for name, field in zip(layout.names, layout.header, strict=False) if name in columns}
    fields = [field.lower() for field in header.values()]
    for field in header.values():
        if fields.count(field.lower()) > 1:
            raise build_loss_error(f"the name {field!r}, which several columns have")
    quote = options.quote or '"'
    writer = {"sep": layout.sep, "header": options.header, "quote": quote, "escape": quote}
    has_quotes = any(state.has_quotes for state in states)
    writer["escapeQuotes"] = not has_quotes or any(state.has_quoted_fields for state in states)
    if layout.has_crlf:
        writer["lineSep"] = "\r\n"
    if layout.has_byte_order_mark:
        writer["byteOrderMark"] = True
    return {
        "writer": writer,
        "header": header,
        "is_multiline": any(state.multiline for state in states),
        "has_unpaired_quotes": has_quotes and (not options.quote or any(each.is_unquoted for each in layouts)),
    }
