"""The schema metadata of Parquet files, such as the index of pandas, which scoring in place must keep."""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Sequence
from typing import Any

import pyarrow as pa

from sparkdl.read.io.copies import build_loss_error

# These describe a file's writer or its columns, and would hide the predictions from that writer's library.
WRITER_KEYS = (b"pandas", b"ARROW:", b"org.apache.", b"com.databricks.", b"parquet.", b"avro.", b"writer.", b"iceberg.")
UNNAMED_INDEX = "__index_level_0__"


def select_own_metadata(schema: pa.Schema) -> dict[bytes, bytes]:
    """Return the metadata that describes the data, such as the coordinate system of GeoParquet."""
    return {key: value for key, value in (schema.metadata or {}).items() if not key.startswith(WRITER_KEYS)}


def list_index_levels(schema: pa.Schema, count_rows: Callable[[], int]) -> dict[str, dict[str, Any] | None]:
    """Map the column name of each pandas index level to its RangeIndex metadata, or to None if the file stores it."""
    levels = (schema.pandas_metadata or {}).get("index_columns", [])
    if not levels or not isinstance(levels[0], dict):
        return dict.fromkeys(levels)
    level = levels[0]
    if not is_row_number(level) and len(range(level["start"], level["stop"], level["step"])) != count_rows():
        level = {"name": None, "start": 0, "step": 1}  # as in pandas, when another program has dropped rows
    name = level["name"]
    return {UNNAMED_INDEX if name is None or name in schema.names else str(name): level}


def is_row_number(level: dict[str, Any] | None) -> bool:
    """Return whether a pandas index level is the default, unnamed RangeIndex."""
    return level is not None and (level["name"], level["start"], level["step"]) == (None, 0, 1)


def merge_metadata(schemas: Sequence[pa.Schema], index: Sequence[str], retyped: Collection[str]) -> dict[bytes, bytes]:
    """Merge the schema metadata of several files, for one output file that holds all their rows.

    `index` names the columns of the pandas index, and `retyped` the columns whose type has changed.

    Raises:
        ConfigError: If the files have different values under one key.
    """
    merged: dict[bytes, bytes] = {}
    for schema in schemas:
        for key, value in select_own_metadata(schema).items():
            if merged.setdefault(key, value) != value:
                raise build_loss_error(f"the metadata {key.decode(errors='replace')!r}, in which its files differ")
    if described := [schema.pandas_metadata for schema in schemas if schema.pandas_metadata]:
        columns = {name: {"name": name} for name in index}
        columns |= {c.get("field_name", c["name"]): c for each in reversed(described) for c in each["columns"]}
        untyped = {"pandas_type": "object", "numpy_type": "object", "metadata": None}
        entries = [
            {**untyped, "field_name": n, **({"name": c["name"]} if n in retyped else c)} for n, c in columns.items()
        ]
        merged[b"pandas"] = json.dumps(described[0] | {"columns": entries, "index_columns": index}).encode()
    return merged
