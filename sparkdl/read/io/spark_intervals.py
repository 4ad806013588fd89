"""Day-time intervals in Spark's Parquet files, which are integers whose type only the footer names."""

from __future__ import annotations

import json
from collections.abc import Collection
from typing import Any

import pyarrow as pa

from sparkdl.data.info import DataInfo
from sparkdl.data.ml_attributes import FOOTER_KEY
from sparkdl.data.spec import DataSpec
from sparkdl.read.io.quantities import SECONDS

DAY_TIME = ("interval day", "interval hour", "interval minute", "interval second")


def list_duration_features(spec: DataSpec | None, info: DataInfo | None) -> list[str]:
    """Return the features that may be read as durations. Arrays, and models without a unit, take the integers."""
    kinds = info.scoring_spec.columns if info else spec.columns if spec else {}
    names = [name for name, kind in kinds.items() if getattr(kind, "unit", "") in SECONDS]
    if info is None and spec is not None and spec.numbers is not None:
        names += [name for name in spec.features if name not in kinds]
    return names


def restore_intervals(rows: Any, names: Collection[str]) -> Any:
    """Convert the named columns of a table or a batch to durations, if its metadata says that they are intervals."""
    schema = rows.schema
    footer = (schema.metadata or {}).get(FOOTER_KEY, b"")
    fields = json.loads(footer)["fields"] if names and b'"interval ' in footer else ()
    wanted = {name.lower() for name in names}
    intervals = {field["name"] for field in fields if str(field["type"]).startswith(DAY_TIME)}
    for i, field in enumerate(schema):
        if field.name in intervals and field.name.lower() in wanted and field.type == pa.int64():
            rows = rows.set_column(i, field.name, rows[i].cast(pa.duration("us")))
    return rows
