"""The parts of a text file that its rows do not hold, which scoring in place must keep or refuse to lose."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Any

from sparkdl.data.io.copies import build_loss_error
from sparkdl.data.io.decoding import TextFileLayout, TextParserState
from sparkdl.data.io.options import ReaderOptions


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


def describe_dialect(
    layouts: Iterable[TextFileLayout], options: ReaderOptions, columns: Collection[str]
) -> dict[str, dict[str, Any]]:
    """Return the "writer" options that give the syntax of CSV files, and the "header" field of each renamed column.

    Raises:
        ConfigError: If several columns have the same name in the header.
    """
    layout = next(layout for layout in layouts if layout.names)
    header = {name: field for name, field in zip(layout.names, layout.header, strict=False) if name in columns}
    fields = [field.lower() for field in header.values()]
    for field in header.values():
        if fields.count(field.lower()) > 1:
            raise build_loss_error(f"the name {field!r}, which several columns have")
    return {"writer": {"sep": layout.sep, "header": options.header}, "header": header}
