"""Serialization of the fitted encoders of single tabular columns."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, get_args

from sparkdl.columns.column_types import kind_from_json, kind_to_json
from sparkdl.columns.kinds.base import ColumnSource, Feature, TableColumn, UnusedCompanion
from sparkdl.errors import InvalidValueError


def feature_to_json(feature: Feature) -> dict[str, Any]:
    """Return a column's fitted encoder as a JSON-serializable dict."""
    column = feature.column
    identity: dict[str, Any] = {"name": column.name, "source": column.source}
    if column.scale is not None:
        identity["scale"] = column.scale
    if column.origin:
        identity |= {"origin": column.origin, "used": not isinstance(feature, UnusedCompanion)}
    return identity | {"kind": kind_to_json(column.kind), "learnt": feature.export_fitted_state()}


def feature_from_json(data: Mapping[str, Any]) -> Feature:
    """Rebuild the fitted encoder of a column from `feature_to_json`'s output."""
    kind = kind_from_json(data["kind"])
    if not isinstance(data["name"], str) or data["source"] not in get_args(ColumnSource):
        raise InvalidValueError(
            f"the saved preprocessing is corrupt: a column has an invalid name or type (name {data['name']!r}, type "
            f"{data['source']!r})"
        )
    column = TableColumn(data["name"], kind, data["source"], origin=data.get("origin", ""), scale=data.get("scale"))
    return kind.restore(column, data["learnt"]) if data.get("used", True) else UnusedCompanion(column)
