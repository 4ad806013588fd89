"""Exported models give the same predictions in ONNX Runtime."""

from __future__ import annotations

import datetime as dt
import json
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import DataSpec, Training
from sparkdl.apps.tabular.preset import TabularModelPreset
from sparkdl.data import Categories, Category, Number, Sequence
from sparkdl.nn import MSE, BinaryCrossEntropy, Dense
from tests.support.scoring import predict_with_onnx

ROWS = 40


def test_tabular_model_matches_predict(tmp_path: Path) -> None:
    """Covers every numeric scaling, missing and out-of-range values, and unseen categories."""
    rng = np.random.default_rng(0)

    def table(scale: float) -> pa.Table:
        missing = rng.random((4, ROWS)) < 0.2
        numbers = {n: pa.array(scale * rng.normal(size=ROWS).round(1), mask=missing[i]) for i, n in enumerate("abcd")}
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
    recipe = TabularModelPreset({"hidden": 8, "members": 2, "dim": 4})
    model = sparkdl.fit(train, recipe, spec, training=Training(epochs=2), workers=1)
    model.save_onnx(str(tmp_path / "model.onnx"))
    sidecar = json.loads((tmp_path / "model.onnx.json").read_text())
    assert sidecar["classes"] == ["0", "1", "2"]
    assert {sidecar["inputs"][name]["dtype"] for name in "abcd"} == {"float32"}
    np.testing.assert_allclose(
        predict_with_onnx(tmp_path / "model.onnx", test), model.predict(test), rtol=1e-4, atol=1e-5
    )


@pytest.mark.parametrize("loss", [MSE(), BinaryCrossEntropy()], ids=["regression", "binary"])
def test_numeric_model_matches_predict(loss: Any, tmp_path: Path) -> None:
    rng = np.random.default_rng(0)
    table = pa.table({"a": rng.normal(100, 5, ROWS), "b": rng.normal(size=ROWS), "y": [0.0, 1.0] * (ROWS // 2)})
    spec = DataSpec(("a", "b"), "y", standardize=True)
    model = sparkdl.fit(table, Dense(1), spec, loss=loss, training=Training(epochs=1), workers=1)
    model.save_onnx(str(tmp_path / "model.onnx"))
    np.testing.assert_allclose(
        predict_with_onnx(tmp_path / "model.onnx", table), model.predict(table), rtol=1e-4, atol=1e-5
    )


def test_hashed_categories_are_rejected(tmp_path: Path) -> None:
    table = pa.table({"a": ["x", "y"] * 10, "y": [0, 1] * 10})
    recipe = TabularModelPreset({"hidden": 4, "members": 2, "dim": 2})
    spec = DataSpec(("a",), "y", columns={"a": Category(hash=5)})
    model = sparkdl.fit(table, recipe, spec, training=Training(epochs=1), workers=1)
    with pytest.raises(ValueError, match="its categories are hashed"):
        model.save_onnx(str(tmp_path / "model.onnx"))
    assert not [*tmp_path.iterdir()]


@pytest.mark.parametrize("scale", [None, "standard", "quantile", "bins"])
@pytest.mark.quick_sample
def test_large_integers_keep_their_precision(scale: Any, tmp_path: Path) -> None:
    days, path = np.arange(ROWS) % 28, tmp_path / "model.onnx"
    table = pa.table({"day": 20240301 + days, "x": days / 7, "y": days % 2})
    spec = DataSpec(("day", "x"), "y", standardize=scale is None, numbers=scale and Number(scale=scale))
    model = sparkdl.fit(table, Dense(2), spec, training=Training(epochs=1), workers=1)
    cases: Any = {"float32": ["float32"] * 2, "float64": ["float64"] * 2, "auto": ["float64", "float32"]}
    for option, dtypes in cases.items():
        model.save_onnx(path, input_dtype=option)
        sidecar = json.loads(Path(f"{path}.json").read_text())
        assert (sidecar["format_version"], [entry["dtype"] for entry in sidecar["inputs"].values()]) == (1, dtypes)
        assert np.allclose(predict_with_onnx(path, table), model.predict(table), atol=2e-6) == (option != "float32")
