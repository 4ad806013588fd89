"""CSV and JSON Lines text, formatted as Spark's writers format it."""

from __future__ import annotations

import base64
import json
import math
import re
from collections.abc import Callable, Collection, Iterable, Iterator
from decimal import Decimal
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

# Text that a spreadsheet would evaluate. Signed numbers, in any notation, and lone signs are harmless.
FORMULA = r"^(?!\s*(?:[+-][\d., ]*(?:[eE][+-]?\d+)?|-(?i:inf|infinity|nan|-))\s*$)(?=\s*[=+@-])"

Formatter = Callable[[Any], str]
_quote_json: Formatter = json.JSONEncoder(ensure_ascii=False).encode


def format_csv(
    schema: pa.Schema, batches: Iterable[pa.RecordBatch], disabled: Collection[str], sep: str, mark: str, end: str
) -> Iterator[str]:
    """Yield the header and then the lines of each batch. Nested values are written as JSON.

    `disabled` has the lowercase names of the writer options that are false. `mark` is the quote character, and `end`
    the line terminator.
    """
    formula = re.compile(FORMULA, re.ASCII)
    special = (sep if "escapequotes" in disabled else sep + mark) + "\r\n"
    needs_quotes = "|".join(["^$", *(rf"\x{{{ord(char):x}}}" for char in special)])

    def format_cells(values: pa.Array) -> pa.Array:
        if pa.types.is_nested(values.type):
            texts = _format_json(values, omit_nulls=True)
        elif pa.types.is_binary(values.type):
            texts = _map_values(values, lambda value: f"[{value.hex(' ').upper()}]")
        else:
            texts = _format_scalars(values)
        if pa.types.is_string(values.type) and "escapeformulas" not in disabled and _may_contain(texts, "=+@-"):
            is_suspect = pc.match_substring_regex(texts, r"^[\s\v]*[=+@-]")
            texts = _rewrite(texts, is_suspect, lambda text: f"'{text}" if formula.match(text) else text)
        if mark and (_may_contain(texts, special) or pc.equal(texts, "").true_count):
            quoted = _concatenate(mark, pc.replace_substring(texts, mark, 2 * mark), mark)
            texts = pc.if_else(pc.match_substring_regex(texts, needs_quotes), quoted, texts)
        return texts.fill_null("")

    if "header" not in disabled:
        yield sep.join(format_cells(pa.array(schema.names, pa.string())).to_pylist()) + end
    for batch in batches:
        yield _join_lines(pc.binary_join_element_wise(*map(format_cells, batch.columns), sep), end)


def format_json_lines(batches: Iterable[pa.RecordBatch], omit_nulls: bool = True) -> Iterator[str]:
    """Yield the lines of each batch."""
    for batch in batches:
        yield _join_lines(_format_json(batch.to_struct_array(), omit_nulls), "\n")


def _may_contain(texts: pa.Array, characters: str) -> bool:
    """Search the bytes of all texts at once, which is much faster than a regular expression for each."""
    content = bytes(texts.buffers()[2] or b"")
    return any(character.encode() in content for character in characters)


def _join_lines(lines: pa.Array, end: str) -> str:
    return str(pc.binary_join(pa.ListArray.from_arrays([0, len(lines)], _concatenate(lines, end)), "")[0].as_py())


def _format_json(values: pa.Array, omit_nulls: bool) -> pa.Array:
    """Return the JSON text of each value, or null for a missing value."""
    kind = values.type
    if pa.types.is_struct(kind):
        members = [pa.repeat("", len(values))]
        for field, column in zip(kind, values.flatten(), strict=True):
            texts = _format_json(column, omit_nulls)
            member = _concatenate(f",{_quote_json(field.name)}:", texts if omit_nulls else texts.fill_null("null"))
            members.append(member.fill_null(""))
        return pc.if_else(values.is_valid(), _concatenate("{", pc.ascii_ltrim(_concatenate(*members), ","), "}"), None)
    if pa.types.is_map(kind) or pa.types.is_list(kind):
        values = pa.concat_arrays([values])  # a slice still has the elements of the other rows
        is_map = pa.types.is_map(kind)
        items = _format_json(values.items if is_map else values.values, omit_nulls).fill_null("null")
        if is_map:
            items = _concatenate(_map_values(values.keys, lambda key: _quote_json(str(key))), ":", items)
        joined = pc.binary_join(pa.ListArray.from_arrays(values.offsets, items, mask=values.is_null()), ",")
        return _concatenate("{", joined, "}") if is_map else _concatenate("[", joined, "]")
    if pa.types.is_binary(kind):
        return _map_values(values, lambda value: f'"{base64.b64encode(value).decode()}"')
    texts = _format_scalars(values)
    if pa.types.is_floating(kind):
        return _rewrite(texts, pc.invert(pc.is_finite(values.cast(pa.float64()))), _quote_json)
    if pa.types.is_integer(kind) or pa.types.is_boolean(kind) or pa.types.is_decimal(kind):
        return texts
    needs_escapes = pc.match_substring_regex(texts, r'["\\\x00-\x1f]')
    return _concatenate('"', _rewrite(texts, needs_escapes, lambda text: _quote_json(text)[1:-1]), '"')


def _format_scalars(values: pa.Array) -> pa.Array:
    kind = values.type
    if pa.types.is_floating(kind):
        numbers = values.cast(pa.float64())
        texts = (values if pa.types.is_float32(kind) else numbers).cast(pa.string())
        texts = pc.if_else(pc.match_substring(texts, "."), texts, _concatenate(texts, ".0"))
        size = pc.abs(numbers)
        is_plain = pc.or_(pc.and_(pc.greater_equal(size, 1e-3), pc.less(size, 1e7)), pc.equal(size, 0))
        return _rewrite(texts, pc.invert(is_plain), lambda text: _format_scientific(text.removesuffix(".0")))
    if pa.types.is_timestamp(kind) and kind.tz:
        return _map_values(values, lambda t: t.astimezone().isoformat(timespec="microseconds").replace("+00:00", "Z"))
    if pa.types.is_timestamp(kind):
        return pc.replace_substring(values.cast(pa.timestamp("us"), safe=False).cast(pa.string()), " ", "T")
    if pa.types.is_integer(kind) or kind in (pa.string(), pa.bool_(), pa.date32()):
        return values.cast(pa.string())
    return _map_values(values, str)


def _format_scientific(number: str) -> str:
    """Format a very small, very large or non-finite number like Java's Double.toString."""
    if not math.isfinite(float(number)):
        return json.dumps(float(number))
    digits, _, exponent = f"{Decimal(number).normalize():E}".partition("E")
    return f"{digits}{'' if '.' in digits else '.0'}E{int(exponent)}"


def _concatenate(*parts: pa.Array | str) -> pa.Array:
    return pc.binary_join_element_wise(*parts, "")


def _map_values(values: pa.Array, formatter: Formatter) -> pa.Array:
    return pa.array([None if value is None else formatter(value) for value in values.to_pylist()], pa.string())


def _rewrite(texts: pa.Array, mask: pa.Array, formatter: Formatter) -> pa.Array:
    """Pass the few texts that `mask` selects through a Python function."""
    if not mask.true_count:
        return texts
    return pc.replace_with_mask(texts, mask, _map_values(texts.filter(mask), formatter))
