"""CSV and JSON Lines text, formatted as Spark's writers format it."""

from __future__ import annotations

import base64
import json
import math
import re
from collections.abc import Callable, Collection, Iterable, Iterator
from decimal import Decimal
from typing import Any

import numpy as np
import pyarrow as pa

# Text that a spreadsheet would evaluate. Signed numbers, in any notation, and lone signs are harmless.
FORMULA = r"^(?!\s*(?:[+-][\d., ]*(?:[eE][+-]?\d+)?|-(?i:inf|infinity|nan|-))\s*$)(?=\s*[=+@-])"

Formatter = Callable[[Any], str]
_quote_json: Formatter = json.JSONEncoder(ensure_ascii=False).encode


def format_csv(
    schema: pa.Schema, batches: Iterable[pa.RecordBatch], disabled: Collection[str], sep: str, mark: str, end: str
) -> Iterator[str]:
    """Yield the header and then one line per row. Nested values are written as JSON.

    `disabled` has the writer options that are false, in lower case. `mark` is the quote, and `end` the line end.
    """
    formula = re.compile(FORMULA, re.ASCII)
    needs_quotes = re.compile(rf"[{re.escape(sep if 'escapequotes' in disabled else sep + mark)}\r\n]|\A\Z")

    def quote(text: str) -> str:
        return mark + text.replace(mark, 2 * mark) + mark if needs_quotes.search(text) else text

    def format_text(text: str) -> str:
        return quote(f"'{text}" if "escapeformulas" not in disabled and formula.match(text) else text)

    def choose_formatter(kind: pa.DataType) -> Formatter:
        if pa.types.is_nested(kind):
            to_json = _create_json_formatter(kind)
            return lambda value: quote(to_json(value))
        if pa.types.is_binary(kind):
            return lambda value: f"[{value.hex(' ').upper()}]"
        scalar = _create_scalar_formatter(kind)
        return format_text if pa.types.is_string(kind) else lambda value: quote(scalar(value))

    formatters = [choose_formatter(kind) for kind in schema.types]
    if "header" not in disabled:
        yield sep.join(map(format_text, schema.names)) + end
    for batch in batches:
        columns = [
            ["" if value is None else formatter(value) for value in column.to_pylist()]
            for formatter, column in zip(formatters, batch.columns, strict=True)
        ]
        yield from (sep.join(row) + end for row in zip(*columns, strict=True))


def format_json_lines(schema: pa.Schema, batches: Iterable[pa.RecordBatch], omit_nulls: bool = True) -> Iterator[str]:
    """Yield one line per row."""
    format_row = _create_json_formatter(pa.struct(list(schema)), omit_nulls)
    for batch in batches:
        yield from (format_row(row) + "\n" for row in batch.to_pylist())


def _create_json_formatter(kind: pa.DataType, omit_nulls: bool = True) -> Formatter:
    if pa.types.is_struct(kind):
        fields = [(f.name, _quote_json(f.name), _create_nullable_formatter(f.type, omit_nulls)) for f in kind]
        return lambda row: _join(
            "{}", (f"{key}:{f(row[name])}" for name, key, f in fields if row[name] is not None or not omit_nulls)
        )
    if pa.types.is_map(kind):
        item = _create_nullable_formatter(kind.item_type, omit_nulls)
        return lambda pairs: _join("{}", (f"{_quote_json(str(key))}:{item(value)}" for key, value in pairs))
    if pa.types.is_list(kind):
        element = _create_nullable_formatter(kind.value_type, omit_nulls)
        return lambda values: _join("[]", map(element, values))
    if pa.types.is_binary(kind):
        return lambda value: f'"{base64.b64encode(value).decode()}"'
    scalar = _create_scalar_formatter(kind)
    if pa.types.is_floating(kind):
        return lambda value: scalar(value) if math.isfinite(value) else f'"{scalar(value)}"'
    if pa.types.is_integer(kind) or pa.types.is_boolean(kind) or pa.types.is_decimal(kind):
        return scalar
    return lambda value: _quote_json(scalar(value))


def _create_nullable_formatter(kind: pa.DataType, omit_nulls: bool) -> Formatter:
    formatter = _create_json_formatter(kind, omit_nulls)
    return lambda value: "null" if value is None else formatter(value)


def _join(brackets: str, items: Iterable[str]) -> str:
    return brackets[0] + ",".join(items) + brackets[1]


def _create_scalar_formatter(kind: pa.DataType) -> Formatter:
    if pa.types.is_float32(kind):
        return lambda value: _format_float(float(str(np.float32(value))))
    if pa.types.is_floating(kind):
        return _format_float
    if pa.types.is_boolean(kind):
        return lambda value: "true" if value else "false"
    if pa.types.is_timestamp(kind) and kind.tz:
        return lambda value: value.astimezone().isoformat(timespec="microseconds").replace("+00:00", "Z")
    if pa.types.is_timestamp(kind):
        return lambda value: value.isoformat(timespec="microseconds")
    return str


def _format_float(value: float) -> str:
    """Format a number like Java's Double.toString."""
    if 1e-3 <= abs(value) < 1e7 or value == 0:
        return repr(value)
    if not math.isfinite(value):
        return json.dumps(value)
    digits, _, exponent = f"{Decimal(repr(value)).normalize():E}".partition("E")
    return f"{digits}{'' if '.' in digits else '.0'}E{int(exponent)}"
