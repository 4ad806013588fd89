"""Hive-style partition columns, which are stored in folder names such as `day=2026-01-31/shop=04`."""

from __future__ import annotations

import re
from collections.abc import Sequence
from datetime import date
from pathlib import Path
from urllib.parse import unquote

import pyarrow as pa

NULL = "__HIVE_DEFAULT_PARTITION__"
INTEGER = re.compile(r"-?\d{1,38}")
NUMBER = re.compile(r"-?(\d+\.?\d*|\.\d+)([eE][+-]?\d+)?")
DATE = re.compile(r"\d{4}-\d\d-\d\d")


def parse_partition_values(file: str, base: Path) -> dict[str, str | None]:
    """Return the partition values, as strings, of the folders between `base` and `file`."""
    return {} if base.is_file() else parse_partitions(Path(file).relative_to(base).parts[:-1])


def parse_partitions(folders: Sequence[str]) -> dict[str, str | None]:
    """Parse folder names of the form `key=value`, ignoring all others."""
    pairs = (folder.split("=", 1) for folder in folders if "=" in folder)
    return {unquote(key): None if value == NULL else unquote(value) for key, value in pairs}


def infer_partition_types(
    values: Sequence[dict[str, str | None]], text_columns: Sequence[str]
) -> dict[str, pa.DataType]:
    """Infer the type of each partition column: the first of int32, int64, decimal, double, date and string that fits.

    This follows Spark, except that timestamps stay strings. Columns named in `text_columns` are always strings.
    """
    names = dict.fromkeys(name for row in values for name in row)
    return {
        name: pa.string()
        if name in text_columns
        else _infer_partition_column_type([v for row in values if (v := row.get(name)) is not None])
        for name in names
    }


def _infer_partition_column_type(values: list[str]) -> pa.DataType:
    if values and all(map(INTEGER.fullmatch, values)):
        bits = max(int(v).bit_length() for v in values)
        return pa.int32() if bits < 32 else pa.int64() if bits < 64 else pa.decimal128(38, 0)
    if values and all(map(NUMBER.fullmatch, values)):
        return pa.float64()
    return pa.date32() if values and all(map(_is_date, values)) else pa.string()


def _is_date(value: str) -> bool:
    try:
        return bool(DATE.fullmatch(value) and date.fromisoformat(value))
    except ValueError:
        return False
