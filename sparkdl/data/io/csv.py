"""CSV files a few MiB at a time, with column types that suit all of their rows.

They hold UTF-8, or what their byte-order mark says, and commas between columns.
"""

from __future__ import annotations

import codecs
import io
import logging
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager

import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import csv

from sparkdl.data.io.arrow import is_number, is_text, wider
from sparkdl.errors import DataError

__all__ = ["csv_batches", "csv_schema"]

log = logging.getLogger(__name__)

BLOCK = 16 << 20  # bytes of text at once
MARKS = {  # the longer ones first
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
GAPS = [*csv.ConvertOptions().null_values, "?"]  # what stands for a gap among numbers; text keeps it here
SEPARATORS = ";\t|"  # that other programs write


def csv_schema(path: str, text: Sequence[str] = ()) -> pa.Schema:
    """Names and types, found by reading the whole file: whole numbers become float64 where a later row has a fraction,
    and whatever does not go together becomes text. Columns named in `text` are text.

    Errors: DataError for another encoding or separator, and for lines above the names of the columns.
    """
    types: dict[str, pa.DataType] = {}
    names: list[str] = []
    for table in _tables(path, dict.fromkeys(text, pa.string())):
        names = table.column_names
        for field, values in zip(table.schema, table.columns, strict=True):
            if pa.types.is_binary(field.type):
                raise _not_utf8(path)
            known = types.get(field.name, field.type)
            types[field.name] = wider(known, field.type) or pa.string()
            if is_number(known) and is_text(field.type):
                _explain(path, field.name, known, values)
    return pa.schema([(name, types[name]) for name in names])


def csv_batches(path: str, schema: pa.Schema) -> Iterator[pa.RecordBatch]:
    """The columns of the schema, in its types."""
    types = {field.name: field.type for field in schema}
    for table in _tables(path, types, schema.names):
        yield from table.to_batches()


def _tables(path: str, types: Mapping[str, pa.DataType], columns: list[str] | None = None) -> Iterator[pa.Table]:
    convert = csv.ConvertOptions(column_types=types, include_columns=columns, null_values=GAPS)
    names: list[str] | None = None
    with _opened(path) as stream:
        while block := _lines(stream):
            if names is None:
                names = _names(path, block)
                read = csv.ReadOptions()
            else:
                read = csv.ReadOptions(column_names=names)
            try:
                table = csv.read_csv(pa.BufferReader(block), read_options=read, convert_options=convert)
            except pa.ArrowInvalid as e:
                if len(names) > 1 or "Expected 1 columns" not in str(e):
                    raise
                raise DataError(
                    f"{path}: the first line, {names[0]!r}, names one column, but there are more below. Is it a title? "
                    f"Remove what stands above the names of the columns. {_by_pandas('skiprows=1')}"
                ) from e
            yield _with_gaps(table)


@contextmanager
def _opened(path: str) -> Iterator[io.BufferedReader]:
    """The file's text as UTF-8, decompressed by the name's ending."""
    with pa.input_stream(path) as stream:
        start = stream.read(4)
    encoding = next((name for mark, name in MARKS.items() if start.startswith(mark)), None)
    with pa.input_stream(path) as stream:
        plain = stream if encoding is None else pa.transcoding_input_stream(stream, encoding, "utf-8")
        with io.BufferedReader(plain) as text:
            yield text


def _names(path: str, block: bytes) -> list[str]:
    """The columns by the first line. Errors: DataError for another encoding or separator."""
    try:
        names: list[str] = csv.read_csv(pa.BufferReader(block[: block.find(b"\n") + 1] or block)).column_names
    except UnicodeDecodeError as e:
        raise _not_utf8(path) from e
    found = next((mark for mark in SEPARATORS if mark in names[0]), None) if len(names) == 1 else None
    if found is not None:
        raise DataError(
            f"{path} has {found!r} between its columns. Save it with commas. {_by_pandas(f'sep={found!r}')} "
            'If its numbers have decimal commas, add decimal=",". With Spark, set data.options.'
        )
    return names


def _not_utf8(path: str) -> DataError:
    return DataError(
        f"{path} holds text in another encoding than UTF-8, such as windows-1252. Save it as UTF-8. "
        + _by_pandas('encoding="cp1252"')
    )


def _by_pandas(option: str) -> str:
    return f"Or read it in Python: pandas.read_csv(path, {option}) gives a DataFrame to train on."


def _with_gaps(table: pa.Table) -> pa.Table:
    """Empty text as null, as Spark reads it; in columns of numbers Arrow has done so."""
    for i, field in enumerate(table.schema):
        if is_text(field.type):
            values = table.column(i)
            table = table.set_column(i, field, pc.if_else(pc.equal(values, ""), None, values))
    return table


def _lines(stream: io.BufferedReader) -> bytes:
    """About BLOCK bytes that end with a row: after a line, and not within quotes."""
    block = stream.read(BLOCK) + stream.readline()
    quotes, more = block.count(b'"'), b""
    while quotes % 2 and len(more) < BLOCK and (line := stream.readline()):
        more += line
        quotes += line.count(b'"')
    return block + more


def _explain(path: str, name: str, known: pa.DataType, values: pa.ChunkedArray) -> None:
    """Name the value that makes a column text: it is often a mistake."""
    odd = next((v for v in pc.unique(values).to_pylist() if v and not _is_number(v)), "")
    log.warning("column %r of %s is text: it holds %r among values of type %s", name, path, odd, known)


def _is_number(value: str) -> bool:
    try:
        float(value)
    except ValueError:
        return False
    return True
