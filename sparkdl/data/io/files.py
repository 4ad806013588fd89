"""Parquet and CSV files read without Spark: one after the other, a few MiB at a time, all with the same columns."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.parquet as pq

from sparkdl.data.io.arrow import plain, wider
from sparkdl.data.io.csv import csv_batches, csv_schema
from sparkdl.data.io.hive_partitions import partition_types, partition_values
from sparkdl.data.schema import check_columns
from sparkdl.errors import DataError

__all__ = ["existing", "parquet_batches", "read_path"]

BATCH_ROWS = 10_000
BATCH_BYTES = 16 << 20  # of a batch of wide rows, such as images
READ_BYTES = 64 << 10  # read at once of each column: without it whole row groups are held
CSV = (".csv", ".csv.gz", ".csv.bz2")


class _File(NamedTuple):
    """A file, the columns that it holds, and the values that its folders give to further ones."""

    path: str
    schema: pa.Schema
    folders: dict[str, str | None]


def read_path(
    path: str | os.PathLike[str], columns: Sequence[str] | None = None, text: Sequence[str] = ()
) -> Iterator[pa.RecordBatch]:
    """Batches of the Parquet or CSV file, or of the folder of such files, at `path`; all columns where None are named.

    Folders named `key=value` become columns, whose types follow from all their values as in Spark: whole numbers,
    numbers, dates, otherwise text. `text` names columns of folders and of CSV files that stay text, such as `04`.
    A column that files hold in different types gets the one that holds the values of all; where a file lacks it, it is
    null. Memory: a batch of at most BATCH_ROWS and about BATCH_BYTES.

    Errors: DataError for a file that is damaged, for a column that is absent or of types that do not go together.
    """
    where = existing(path)
    names = [str(p) for p in _listed(where)]
    is_csv = any(name.endswith(CSV) for name in names)
    files = [_File(name, _schema(name, is_csv, text), partition_values(name, where)) for name in names]
    folders = partition_types([file.folders for file in files], text)
    schema = _merged(files, columns, folders)
    for file in files:
        inside = [field.name for field in file.schema if field.name in schema.names and field.name not in folders]
        try:
            if is_csv:
                batches = csv_batches(file.path, pa.schema([schema.field(name) for name in inside]))
            else:
                batches = parquet_batches(file.path, inside)
            for batch in batches:
                yield _conformed(batch, schema, file, folders)
        except (OSError, pa.ArrowException) as e:
            raise DataError(f"{file.path} cannot be read; is it damaged, or not complete? ({e})") from e


def existing(path: str | os.PathLike[str]) -> Path:
    """The path of a file or folder. Errors: DataError where there is none."""
    where = Path(path)
    if not where.exists():
        raise DataError(f"{path} does not exist. Check data.train, data.valid and data.test.")
    return where


def _listed(where: Path) -> list[Path]:
    """The files below a folder in a fixed order, without those that Spark leaves out, too: `_SUCCESS`, `.part.crc`."""
    if where.is_file():
        return [where]
    found = (p for p in sorted(where.rglob("*")) if p.is_file())
    shown = [p for p in found if not any(map(_hidden, p.relative_to(where).parts))]
    if not shown:
        raise DataError(f"{where} is a folder without files. Check data.train, data.valid and data.test.")
    return shown


def _hidden(name: str) -> bool:
    return name.startswith(".") or (name.startswith("_") and "=" not in name)


def _schema(path: str, is_csv: bool, text: Sequence[str]) -> pa.Schema:
    try:
        return csv_schema(path, text) if is_csv else pq.read_schema(path)
    except (OSError, pa.ArrowException) as e:
        raise DataError(f"{path} cannot be read; is it damaged, or not complete? ({e})") from e


def _merged(files: Sequence[_File], columns: Sequence[str] | None, folders: dict[str, pa.DataType]) -> pa.Schema:
    """The columns that are read, each of a type that holds the values of all files."""
    found: dict[str, tuple[pa.DataType, str]] = {}
    distinct: dict[pa.Schema, str] = {}  # most of thousands of files are alike
    for file in files:
        distinct.setdefault(file.schema.remove_metadata(), file.path)
    names = list(dict.fromkeys([name for schema in distinct for name in schema.names] + list(folders)))
    wanted = set(names if columns is None else columns)
    try:
        check_columns(columns or (), names)
    except DataError as e:
        if not any(file.path.endswith(CSV) for file in files):
            raise
        raise DataError(
            f"{e} The first line of a CSV file holds the names; where it does not, read the file by "
            "pandas.read_csv(path, names=[...]), and give the DataFrame."
        ) from e
    for schema, path in distinct.items():
        check_columns(wanted.intersection(schema.names), schema.names)
        for field in schema:
            if field.name in folders or field.name not in wanted:
                continue
            known, first = found.get(field.name, (plain(field.type), path))
            kind = wider(known, plain(field.type)) or (pa.string() if path.endswith(CSV) else None)
            if kind is None:
                raise DataError(
                    f"column {field.name!r} is {known} in {first}, but {field.type} in {path}, and no type holds "
                    "both. Write one of the files anew."
                )
            found[field.name] = (kind, first)
    types = {name: kind for name, (kind, _) in found.items()} | folders
    return pa.schema([(name, types[name]) for name in names if name in wanted])


def parquet_batches(
    path: str, names: Sequence[str], part: tuple[int, int] | None = None, rows: int = BATCH_ROWS
) -> Iterator[pa.RecordBatch]:
    """The named columns of a file, at most `rows` at a time, in the order of the file.

    part: (first byte, the byte after the last one) of what is read: the row groups whose middle lies there.
    """
    with pq.ParquetFile(path, buffer_size=READ_BYTES, pre_buffer=False, page_checksum_verification=True) as file:
        groups = {i: file.metadata.row_group(i) for i in range(file.metadata.num_row_groups)}
        if part is not None:
            groups = {i: group for i, group in groups.items() if part[0] <= _middle(group) < part[1]}
        row_bytes = max((g.total_byte_size / g.num_rows for g in groups.values() if g.num_rows), default=1)
        most = int(max(1, min(rows, BATCH_BYTES / max(1, row_bytes))))
        yield from file.iter_batches(most, row_groups=list(groups), columns=list(names))


def _middle(group: Any) -> int:
    """Where the middle of a row group lies in its file: in this way Spark says which part of a file has it."""
    columns = [group.column(i) for i in range(group.num_columns)]
    starts = (columns[0].data_page_offset, columns[0].dictionary_page_offset)
    middle: int = min(at for at in starts if at is not None) + sum(c.total_compressed_size for c in columns) // 2
    return middle


def _conformed(
    batch: pa.RecordBatch, schema: pa.Schema, file: _File, folders: dict[str, pa.DataType]
) -> pa.RecordBatch:
    """The batch with all columns of the schema, in their order and types."""
    columns = []
    for field in schema:
        if field.name in folders:
            value = pa.scalar(file.folders.get(field.name), pa.string()).cast(field.type)
            columns.append(pa.repeat(value, batch.num_rows))
        elif field.name not in batch.schema.names:
            columns.append(pa.nulls(batch.num_rows, field.type))
        else:
            columns.append(_cast(batch.column(field.name), field, file.path))
    return pa.RecordBatch.from_arrays(columns, schema=schema)


def _cast(values: pa.Array, field: pa.Field, path: str) -> pa.Array:
    try:
        return values if values.type == field.type else values.cast(field.type)
    except pa.ArrowInvalid as e:
        raise DataError(
            f"column {field.name!r} is {values.type} in {path} and {field.type} in all files together, but not every "
            f"value fits: {e}. Write one of the files anew."
        ) from e
