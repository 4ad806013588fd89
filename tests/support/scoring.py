"""Random tables, and clients that score them through ONNX Runtime and MLflow's server."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import numpy as np
import pyarrow as pa
from pyspark.sql import SparkSession

import sparkdl
from sparkdl.data import Categories, Category, Number, Sequence
from sparkdl.nn import Dense

TEXTS = ['15" disk', "a,b;c", "two\nlines", "Zürich", "東京", "=1+1", "$$", "None", "back\\slash", "plain"]


def draw_table(rng: np.random.Generator, rows: int, zone: str, with_lists: bool) -> pa.Table:
    """Draw a table with every tabular column type, in random order and with 10 % missing values."""

    def pick(choices: list[Any], count: int = rows) -> list[Any]:
        return [choices[i] for i in rng.integers(len(choices), size=count)]

    start = datetime(2024, 1, 1, tzinfo=UTC)
    instants = [start + timedelta(seconds=int(s)) for s in rng.integers(366 * 86400, size=rows)]
    values = {
        "double": (rng.normal(size=rows).round(6).tolist(), pa.float64()),
        "float": ((rng.integers(-99, 99, rows) / 8).tolist(), pa.float32()),
        "small int": (rng.integers(-5, 99, rows).tolist(), pa.int16()),
        "yyyymmdd": ([int(f"{t:%Y%m%d}") for t in pick(instants)], pa.int64()),
        "decimal": ([Decimal(int(cents)) / 100 for cents in rng.integers(10**5, size=rows)], pa.decimal128(9, 2)),
        "flag": (pick([True, False]), pa.bool_()),
        "text": (pick(TEXTS), pa.string()),
        "zip": (pick(["04109", "4109", "00501", "10115"]), pa.string()),
        "shop": (pick([7, 10**12, -3, 0]), pa.int64()),
        "day": ([t.date() for t in pick(instants)], pa.date32()),
        "instant": (instants, pa.timestamp("us", zone)),
        "local": ([t.replace(tzinfo=None) for t in pick(instants)], pa.timestamp("us")),
    }
    if with_lists:
        values["basket"] = [pick(TEXTS, n) for n in rng.integers(5, size=rows)], pa.list_(pa.string())
        values["history"] = [pick([0.5, -2.0, 7.25], n) for n in rng.integers(5, size=rows)], pa.list_(pa.float64())
    columns = {
        name: pa.array(*values[name], mask=rng.random(rows) < 0.1) for name in rng.permutation([*values]).tolist()
    }
    return pa.table({"row": np.arange(rows), **columns, "label": pick(["low", "mid", "high"])})


def fit_linear_model(table: pa.Table, scale: Any = "standard") -> sparkdl.TrainedModel:
    """Fit a model on a table from `draw_table`. It stays near its random initialization, so every feature matters."""
    features = tuple(table.column_names[1:-1])
    kinds = {"shop": Category(), "basket": Categories(length=3), "history": Sequence(length=3)}
    columns = {name: kind for name, kind in kinds.items() if name in features}
    spec = sparkdl.DataSpec(features, "label", columns=columns, numbers=Number(scale=scale, bins=16))
    return sparkdl.fit(table, Dense(3), spec, training=sparkdl.Training(epochs=1), workers=1)


@contextmanager
def set_spark_conf(spark: SparkSession, key: str, value: str) -> Iterator[None]:
    """Change a session setting temporarily."""
    previous: Any = spark.conf.get(key)
    spark.conf.set(key, value)
    try:
        yield
    finally:
        spark.conf.set(key, previous)


def post_to_mlflow(model: Any, body: str, content_type: str) -> list[Any]:
    """Pass a request to the handler of MLflow's /invocations endpoint and return the predictions."""
    from mlflow.pyfunc.scoring_server import invocations

    reply = invocations(body, content_type, model, model.metadata.get_input_schema())
    return list(json.loads(reply.response)["predictions"])


def predict_with_onnx(path: Path, table: pa.Table) -> np.ndarray:
    """Return the first output of `run_onnx`."""
    return run_onnx(path, table)[0]


def run_onnx(path: Path, table: pa.Table) -> list[np.ndarray]:
    """Score a table with ONNX Runtime, encoding the inputs from the sidecar alone."""
    import onnxruntime

    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads, options.log_severity_level = 1, 3
    session = onnxruntime.InferenceSession(str(path), options, providers=["CPUExecutionProvider"])
    sidecar, inputs = json.loads(Path(f"{path}.json").read_text())["inputs"], {}
    for graph_input in session.get_inputs():
        entry, shape = sidecar[graph_input.name], graph_input.shape[1:]
        rows = [
            _encode_value(value, entry, shape[0]) for value in table[entry.get("column", graph_input.name)].to_pylist()
        ]
        inputs[graph_input.name] = np.array(rows, entry["dtype"]).reshape(-1, *shape)
    return list(session.run(None, inputs))


def _encode_value(value: Any, entry: dict[str, Any], width: int) -> Any:
    if entry["kind"] == "number":
        return np.nan if value is None else value
    if entry["kind"] == "sequence":
        return ([None] * width + (value or []))[-width:]
    if entry["kind"] == "microseconds":
        return entry["missing"] if value is None else _count_microseconds(_localize(value, entry))
    if entry["kind"] == "time":
        return [0] * width if value is None else _encode_time(value, entry)
    indices = {None: entry["missing"]} | {v: entry["first"] + i for i, v in enumerate(entry["values"])}
    items = ((value if isinstance(value, list) else [value]) + [None] * width)[:width]
    return [indices.get(item, entry["unseen"]) for item in items]


def _localize(value: date, entry: dict[str, Any]) -> datetime:
    t = value if isinstance(value, datetime) else datetime.combine(value, time())
    return t.astimezone(ZoneInfo(entry["zone"])) if t.tzinfo else t


def _count_microseconds(t: datetime) -> np.int64:
    return np.datetime64(t.replace(tzinfo=None), "us").astype(np.int64)


def _encode_time(value: date, entry: dict[str, Any]) -> Any:
    t = _localize(value, entry)
    hour = t.hour + t.minute / 60 + t.second / 3600
    elapsed = {"hour": hour, "weekday": t.weekday() + hour / 24, "yearday": t.timetuple().tm_yday - 1 + hour / 24}
    angles = 2 * np.pi * np.array([elapsed[part] for part in entry["parts"]]) / entry["periods"]
    cycles = np.stack([np.sin(angles), np.cos(angles)], axis=1).ravel()
    if "trend" not in entry:
        return cycles
    return [*cycles, np.interp(_count_microseconds(t), entry["trend"]["microseconds"], entry["trend"]["values"])]
