"""Columns that stand in the names of folders, `day=2026-01-31/shop=04`, as Hive and Spark write them."""

from __future__ import annotations

import re
from collections.abc import Sequence
from datetime import date
from pathlib import Path
from urllib.parse import unquote

import pyarrow as pa

__all__ = ["partition_types", "partition_values"]

NULL = "__HIVE_DEFAULT_PARTITION__"
WHOLE = re.compile(r"-?\d{1,38}")
NUMBER = re.compile(r"-?(\d+\.?\d*|\.\d+)([eE][+-]?\d+)?")
DATE = re.compile(r"\d{4}-\d\d-\d\d")


def partition_values(file: str, base: Path) -> dict[str, str | None]:
    """What the folders between `base` and a file say, as it is written there."""
    if base.is_file():
        return {}
    pairs = (part.split("=", 1) for part in Path(file).relative_to(base).parts[:-1] if "=" in part)
    return {unquote(key): None if value == NULL else unquote(value) for key, value in pairs}


def partition_types(values: Sequence[dict[str, str | None]], text: Sequence[str]) -> dict[str, pa.DataType]:
    """The type of each column: the narrowest of int32, int64, decimal, double, date and text that suits every value.

    That is Spark's rule (spark.sql.sources.partitionColumnTypeInference.enabled), except that times of day are text.
    Columns named in `text` are text.
    """
    names = dict.fromkeys(name for row in values for name in row)
    return {
        name: pa.string() if name in text else _type([v for row in values if (v := row.get(name)) is not None])
        for name in names
    }


def _type(values: list[str]) -> pa.DataType:
    if values and all(map(WHOLE.fullmatch, values)):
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
