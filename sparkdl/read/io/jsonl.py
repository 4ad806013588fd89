"""Strict parsing of JSON Lines files, and of files that hold one JSON array of objects, possibly under a key."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from typing import Any

import pyarrow as pa
from pyarrow import json as arrow_json

from sparkdl.columns.conventions.chats import is_message
from sparkdl.errors import DataError
from sparkdl.read.io.arrow import map_leaf_types
from sparkdl.read.io.decoding import TextFileLayout, TextParserState, check_record_size, count_lines, has_match
from sparkdl.read.io.options import OPTION_HELP, ReaderOptions
from sparkdl.read.names import select_sources

MIXED = {b"mixed": b"true"}  # field metadata of a string column in which some values were numbers or booleans
# PyArrow rounds integers beyond 64 bits, and crashes on very deep nesting or on a line that is not an object.
NEEDS_PYTHON = r":\s*-?\d{19,}\s*[,}]|(?:[\[{][^\]}\n]*){32}|(?m:^[ \t]*[^{\s])"
MAX_DEPTH = 32
PROBE_BYTES = 16 << 10  # the start of a block, which shows the columns that look like times
ROWS_KEYS = ("data", "rows", "records", "examples", "instances")
ARRAY = re.compile(rb"\s*\[(?![^\r\n]*\][ \t]*[\r\n]+\[)")  # unless each line holds one
INDENTED_OBJECT = re.compile(rb'\s*\{(?:[ \t]*[\r\n]\s*"|[^\r\n]*\[[ \t]*[\r\n]\s+\{)')
OBJECT_OF_ROWS = re.compile(rb'\s*\{[^\r\n]*?":\s*\[\s*\{')


def is_document(head: bytes, is_whole_file: bool) -> bool:
    """Return whether a file that starts with `head` is a single JSON document instead of JSON Lines."""
    is_one_line = is_whole_file and count_lines(head.strip()) == 0
    return bool(ARRAY.match(head) or INDENTED_OBJECT.match(head) or (is_one_line and OBJECT_OF_ROWS.match(head)))


class JsonParser:
    """Parses blocks of JSON lines into batches. Values keep their JSON types; scalars of mixed types become strings."""

    def __init__(
        self, layout: TextFileLayout, options: ReaderOptions, state: TextParserState, expected: Collection[str] = ()
    ) -> None:
        self._layout, self._options, self._state = layout, options, state
        self._expected = expected

    def parse(self, blocks: Iterable[bytes], at_start: bool) -> Iterator[pa.RecordBatch]:
        """Parse blocks of JSON text into Arrow batches. `at_start` only matters to the CSV parser and is ignored."""
        if self._layout.is_document:
            document = b""
            for block in blocks:
                document += block
                check_record_size(len(document), self._state)
            rows = self._parse_json_rows(document, 0)
            if rows and not ARRAY.match(document):
                is_one_row = self._options.multiline or not count_lines(document.strip())
                rows = self._unwrap_rows(rows[0], is_one_row)
            for batch in self._rows_to_arrow_batches(rows):
                self._reject_column_oriented_json(batch)
                yield batch
            return
        for block in blocks:
            if (table := _try_parse_with_pyarrow(block)) is not None:
                self._reject_column_oriented_json(table)
                yield from table.to_batches()
            else:
                lines = enumerate(block.splitlines())
                parsed = [row for i, line in lines for row in self._parse_json_rows(line, i)]
                yield from self._rows_to_arrow_batches(parsed)
            self._state.line += count_lines(block)

    def _unwrap_rows(self, document: dict[str, Any], is_one_row: bool) -> list[dict[str, Any]]:
        """Return the list of rows under one key of a file's top-level object, or else the object itself as one row.

        The key is the one that the reader options name, or the one whose rows have more expected columns than the
        object itself. If no expected column occurs and `is_one_row` is set, the key must be among `ROWS_KEYS`.
        """
        lists = {key: rows for key, rows in document.items() if isinstance(rows, list) and rows}
        lists = {key: rows for key, rows in lists.items() if all(isinstance(row, dict) for row in rows)}
        if self._options.rows_key in lists:
            return lists[self._options.rows_key]
        known = {key: len(select_sources(rows[0], self._expected)) for key, rows in lists.items()}
        own = len(select_sources(document, self._expected))
        keys = [key for key in lists if known[key] > own]
        if not (keys or own):
            keys = [key for key in lists if not is_message(lists[key][0]) and (key in ROWS_KEYS or not is_one_row)]
        if len(keys) > 1:
            raise DataError(
                f"{self._state.path} must have its rows under one key; got {', '.join(map(repr, keys))}. Name the key "
                f"in the option field. {OPTION_HELP}"
            )
        if keys and "paragraphs" in lists[keys[0]][0] and "answer_start" in str(lists[keys[0]][0]):
            raise DataError(
                f"Extractive question answering is not supported; got SQuAD's format in {self._state.path}. For a "
                "language model, write one row per question with its context and its answer."
            )
        return lists[keys[0]] if keys else [document]

    def _reject_column_oriented_json(self, table: pa.Table | pa.RecordBatch) -> None:
        """Raise DataError for the default output of pandas' `to_json`, which would be one row of huge structs."""
        if table.num_rows == 1 and table.num_columns > 1 and all(map(_is_struct_with_numeric_keys, table.schema.types)):
            raise DataError(
                f"{self._state.path} must have one JSON object per row, but has one per column. With pandas, write it "
                'with to_json(orient="records", lines=True, date_format="iso").'
            )

    def _parse_json_rows(self, text: bytes, line_offset: int) -> list[dict[str, Any]]:
        """Parse a JSON object, or an array of objects, into a list with one dict per data row."""
        try:
            value = json.loads(text) if text.strip() else []
            rows = list(map(_name_annotated_text, value)) if isinstance(value, list) else [value]
            if all(isinstance(row, dict) and _is_within_depth_limit(row, MAX_DEPTH) for row in rows):
                return rows
            problem = f"a row must be an object with at most {MAX_DEPTH} levels of nesting"
        except json.JSONDecodeError as error:
            problem, line_offset = f"{error.msg}, at character {error.colno}", line_offset + error.lineno - 1
        except RecursionError, ValueError:
            problem = "a value is too long or too deeply nested"
        if self._options.mode == "DROPMALFORMED":
            self._state.dropped += 1
            return []
        raise DataError(
            f"{self._state.path}, line {self._state.line + line_offset}: invalid JSON ({problem}). Fix the line, or "
            f'set the option mode to "DROPMALFORMED" to skip such lines. {OPTION_HELP}'
        )

    def _rows_to_arrow_batches(self, rows: list[dict[str, Any]]) -> Iterator[pa.RecordBatch]:
        fields, columns = [], []
        for name in dict.fromkeys(name for row in rows for name in row):
            values, metadata = [row.get(name) for row in rows], None
            try:
                column = pa.array(values)
            except pa.ArrowException, OverflowError:
                column = pa.array([v if v is None or isinstance(v, str) else json.dumps(v) for v in values])
                metadata = MIXED
            fields.append(pa.field(name, column.type, metadata=metadata))
            columns.append(column)
        if columns:
            yield pa.RecordBatch.from_arrays(columns, schema=pa.schema(fields))
        elif rows:
            yield pa.RecordBatch.from_struct_array(pa.array(rows, pa.struct([])))


def _name_annotated_text(row: Any) -> Any:
    """Convert a row in spaCy's format, [text, {"entities": ...}], to a dict. Return any other row unchanged."""
    is_pair = isinstance(row, list) and list(map(type, row)) == [str, dict] and "entities" in row[1]
    return {"text": row[0], **row[1]} if is_pair else row


def _is_struct_with_numeric_keys(arrow_type: pa.DataType) -> bool:
    return pa.types.is_struct(arrow_type) and len(arrow_type) > 0 and all(f.name.isdecimal() for f in arrow_type)


def _is_within_depth_limit(value: object, depth: int) -> bool:
    if not isinstance(value, dict | list):
        return True
    return depth > 0 and all(
        _is_within_depth_limit(v, depth - 1) for v in (value.values() if isinstance(value, dict) else value)
    )


def _try_parse_with_pyarrow(block: bytes) -> pa.Table | None:
    """Parse a block with PyArrow's fast reader, or return None if it needs Python's parser."""
    if has_match(block, NEEDS_PYTHON):
        return None
    read = arrow_json.ReadOptions(use_threads=False, block_size=len(block) + 1)
    with suppress(pa.ArrowException):
        # PyArrow turns some strings into timestamps and discards their UTC offsets. Keep the original text.
        head = block[: block.find(b"\n", PROBE_BYTES) + 1]
        probe = arrow_json.read_json(pa.BufferReader(head), read).schema if head else pa.schema([])
        texts = pa.schema([(field.name, pa.string()) for field in probe if pa.types.is_timestamp(field.type)])
        table = arrow_json.read_json(pa.BufferReader(block), read, arrow_json.ParseOptions(texts))
        table = table.select(list(dict.fromkeys([*probe.names, *table.column_names])))
        row_type = map_leaf_types(pa.struct(table.schema), lambda t: pa.string() if pa.types.is_timestamp(t) else t)
        if (schema := pa.schema(list(row_type))) != table.schema:
            table = arrow_json.read_json(pa.BufferReader(block), read, arrow_json.ParseOptions(schema))
        table.validate(full=True)  # lists that start with null can come out corrupt
        return table if table.num_columns else None
    return None
