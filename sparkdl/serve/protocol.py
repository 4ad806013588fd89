"""The bodies of requests and replies in MLflow's scoring protocol."""

from __future__ import annotations

import csv
import datetime as dt
import io
import json
import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import pandas as pd

from sparkdl.errors import DataError
from sparkdl.tracking.mlflow_pyfunc import read_csv_as_text

JSON = "application/json"
CSV = "text/csv"
LAYOUTS = ("dataframe_split", "dataframe_records", "instances", "inputs")

Row = dict[str, Any]


class Query(NamedTuple):
    """The rows of a request, its inference parameters, and whether its values came without names.

    `explain` is the param that asks for explanations: true, or the target to explain.
    """

    rows: list[Row]
    params: Mapping[str, Any]
    is_positional: bool = False
    explain: bool | str = False


def parse_query(body: bytes, media_type: str, columns: Sequence[str]) -> Query:
    """Parse a JSON or CSV body. Values without names are taken in the order of `columns`.

    Raises:
        DataError: If the body is malformed.
    """
    try:
        text = body.decode("utf-8-sig")
        if media_type == CSV:
            frame = read_csv_as_text(io.StringIO(text, newline=""))
            return Query(_name_values(frame.to_numpy().tolist(), list(frame.columns)), {})
        content = json.loads(text)
    except (ValueError, csv.Error, RecursionError) as e:
        raise DataError(f"The request body must be valid {media_type} in UTF-8: {e}") from None
    layouts = [name for name in LAYOUTS if isinstance(content, dict) and name in content]
    if len(layouts) != 1:
        raise DataError(f"A JSON request must be an object with exactly one of the keys {', '.join(LAYOUTS)}.")
    params = content.get("params") or {}
    if not isinstance(params, dict):
        raise DataError('params must be an object, such as {"probability": true}.')
    rows, is_positional = _list_rows(layouts[0], content[layouts[0]], columns)
    if not isinstance(explain := params.pop("explain", False), bool | str):
        raise DataError(f"params.explain must be true, or the class or label to explain as a string; got {explain!r}.")
    return Query(rows, params, is_positional, explain)


def _list_rows(layout: str, content: Any, columns: Sequence[str]) -> tuple[list[Row], bool]:
    """Return the rows, and whether their names come from `columns`."""
    if layout == "dataframe_split":
        if not isinstance(content, dict) or not isinstance(content.get("data"), list):
            raise DataError('dataframe_split must be an object with the lists "columns" and "data".')
        return _name_values(content["data"], content.get("columns", list(columns))), "columns" not in content
    if isinstance(content, dict):
        if not all(isinstance(values, list) for values in content.values()):
            return [content], False
        if len({len(values) for values in content.values()}) > 1:
            raise DataError(f"The columns in {layout} must have the same length. Send a single row inside a list.")
        return [dict(zip(content, values, strict=True)) for values in zip(*content.values(), strict=True)], False
    if not isinstance(content, list):
        raise DataError(f"{layout} must be a list of rows or an object of columns.")
    if all(isinstance(row, dict) for row in content):
        return content, False
    return _name_values([[value] for value in content] if len(columns) == 1 else content, list(columns)), True


def _name_values(rows: list[Any], names: Any) -> list[Row]:
    if not isinstance(names, list) or not all(isinstance(name, str) for name in names) or len({*names}) < len(names):
        raise DataError(f"The column names must be a list of distinct strings; got {names!r}.")
    for number, row in enumerate(rows):
        if not isinstance(row, list) or len(row) != len(names):
            raise DataError(f"Each row must be a list with the values of {', '.join(names)}; row {number} is not.")
    return [dict(zip(names, row, strict=True)) for row in rows]


def encode_reply(predictions: Any, version: str, explanations: Sequence[Any] | None = None) -> bytes:
    """Encode predictions as standard JSON, in which a missing number is null."""
    if isinstance(predictions, pd.DataFrame):
        predictions = predictions.to_dict("records")
    reply = {"predictions": _to_json(predictions), "model_version": version}
    if explanations is not None:
        reply["explanations"] = _to_json(explanations)
    return json.dumps(reply, allow_nan=False).encode()


def _to_json(value: Any) -> Any:
    if isinstance(value, np.ndarray) and value.dtype.kind in "biuf" and np.isfinite(value).all():
        return value.tolist()
    if isinstance(value, np.ndarray | np.generic):
        value = value.tolist()
    if isinstance(value, list | tuple):
        return [_to_json(item) for item in value]
    if isinstance(value, dict):
        return {name: _to_json(item) for name, item in value.items()}
    if value is pd.NaT or (isinstance(value, float) and not math.isfinite(value)):
        return None
    if isinstance(value, dt.date | dt.time):
        return value.isoformat()
    return value if value is None or isinstance(value, str | int | float) else str(value)
