"""Trained models in onnxruntime: raw features in, the same predictions out."""

from __future__ import annotations

import datetime as dt
import json
from pathlib import Path
from typing import Any

import numpy as np
import onnxruntime
import pyarrow as pa
import pytest

import sparkdl
from sparkdl.api.training.presets import TabularRecipe
from sparkdl.data import Categories, Category, DataSpec, Number, Sequence
from sparkdl.nn import MSE, BinaryCrossEntropy, Dense
from sparkdl.train import Training

ROWS = 40


def run(path: Path, inputs: dict[str, Any]) -> np.ndarray:
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads, options.log_severity_level = 1, 3
    session = onnxruntime.InferenceSession(str(path), options, providers=["CPUExecutionProvider"])
    assert {x.name for x in session.get_inputs()} == inputs.keys()
    return np.asarray(session.run(None, inputs)[0])


def indices(column: pa.ChunkedArray, meaning: dict[str, Any], length: int = 1) -> np.ndarray:
    """Values as the file beside the model says."""
    known = {value: meaning["first"] + i for i, value in enumerate(meaning["values"])}
    rows = [value if isinstance(value, list) else [value] for value in column.to_pylist()]
    found = [[meaning["missing"] if v is None else known.get(v, meaning["unseen"]) for v in row] for row in rows]
    return np.array([[*row[:length], *[0] * (length - len(row))] for row in found], np.int64)


def test_a_table_as_it_is(tmp_path: Path) -> None:
    """Numbers in each way of scaling, with gaps and values beyond the training rows'; values of other categories."""
    rng = np.random.default_rng(0)

    def table(scale: float) -> pa.Table:
        gaps = rng.random((4, ROWS)) < 0.2
        numbers = {n: pa.array(scale * rng.normal(size=ROWS).round(1), mask=gaps[i]) for i, n in enumerate("abcd")}
        job = [["smith", "baker", None, "clerk" if scale > 1 else "smith"][i % 4] for i in range(ROWS)]
        basket = [["tea", "milk", "rum"][: i % 4] for i in range(ROWS)]
        past = [[1.0, None, 2.5][: i % 4] for i in range(ROWS)]
        day = [dt.date(2024, 1 + i % 12, 1 + i % 28) for i in range(ROWS)]
        lists = {"basket": pa.array(basket, pa.list_(pa.string())), "past": pa.array(past, pa.list_(pa.float64()))}
        return pa.table({**numbers, "job": job, **lists, "day": day, "y": [f"{i % 3}" for i in range(ROWS)]})

    train, test = table(1.0), table(3.0)
    kinds = {"a": Number(), "b": Number(scale="quantile", bins=8), "c": Number(scale="none", missing="zero")}
    more = {"d": Number(scale="bins", bins=8), "basket": Categories(length=2), "past": Sequence(length=3)}
    spec = DataSpec(("a", "job", "b", "c", "d", "basket", "past", "day"), "y", columns=kinds | more)
    recipe = TabularRecipe({"hidden": 8, "members": 2, "dim": 4})
    model = sparkdl.fit(train, recipe, spec, training=Training(epochs=2), workers=1)
    model.save_onnx(str(tmp_path / "model.onnx"))
    described = json.loads((tmp_path / "model.onnx.json").read_text())
    assert described["classes"] == ["0", "1", "2"]
    inputs: dict[str, Any] = {n: test[n].to_numpy().astype(np.float32)[:, None] for n in "abcd"}
    inputs["job"] = indices(test["job"], described["inputs"]["job"])
    inputs["basket"] = indices(test["basket"], described["inputs"]["basket"], 2)
    past = [[np.nan] * (3 - len(row)) + [np.nan if v is None else v for v in row] for row in test["past"].to_pylist()]
    inputs["past"] = np.array(past, np.float32)[:, :, None]
    assert described["inputs"]["day"] == {"kind": "time", "parts": ["weekday", "yearday"]}
    days = [v.timetuple() for v in test["day"].to_pylist()]
    turns = np.array([[v.tm_wday / 7, (v.tm_yday - 1) / 365.25] for v in days]) * 2 * np.pi
    inputs["day"] = np.stack([np.sin(turns), np.cos(turns)], axis=2).reshape(ROWS, 4).astype(np.float32)
    np.testing.assert_allclose(run(tmp_path / "model.onnx", inputs), model.predict(test), rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("loss", [MSE(), BinaryCrossEntropy()], ids=["values", "yes or no"])
def test_plain_numbers(loss: Any, tmp_path: Path) -> None:
    rng = np.random.default_rng(0)
    table = pa.table({"a": rng.normal(100, 5, ROWS), "b": rng.normal(size=ROWS), "y": [0.0, 1.0] * (ROWS // 2)})
    spec = DataSpec(("a", "b"), "y", standardize=True)
    model = sparkdl.fit(table, Dense(1), spec, loss=loss, training=Training(epochs=1), workers=1)
    model.save_onnx(str(tmp_path / "model.onnx"))
    inputs = {name: table[name].to_numpy().astype(np.float32)[:, None] for name in "ab"}
    np.testing.assert_allclose(run(tmp_path / "model.onnx", inputs), model.predict(table), rtol=1e-4, atol=1e-5)


def test_hashed_categories_are_refused(tmp_path: Path) -> None:
    table = pa.table({"a": ["x", "y"] * 10, "y": [0, 1] * 10})
    recipe = TabularRecipe({"hidden": 4, "members": 2, "dim": 2})
    spec = DataSpec(("a",), "y", columns={"a": Category(hash=5)})
    model = sparkdl.fit(table, recipe, spec, training=Training(epochs=1), workers=1)
    with pytest.raises(ValueError, match="a cannot be written: its categories are hashed"):
        model.save_onnx(str(tmp_path / "model.onnx"))
    assert not [*tmp_path.iterdir()]
