"""ONNX Runtime gives the scores of anomaly detectors and the rows of autoencoders."""

from __future__ import annotations

import json

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from tests.support.scoring import predict_with_onnx, run_onnx

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

COLUMNS = ["x", "output", "empty", "shop", "when"]


def make_rows(seed, scale=1.0, shops=("a", "b", "c")):
    rng = np.random.default_rng(seed)
    x = scale * rng.normal(size=200)
    columns = {
        "x": x,
        "output": 20240101.25 + 3 * x,  # too large for float32, and named like a graph's output
        "empty": np.full(200, np.nan),
        "shop": rng.choice(shops, 200),
        "when": np.datetime64("2024-01-01", "us") + rng.integers(9000, size=200) * np.timedelta64(1, "h"),
    }
    return pa.table({name: pa.array(values, mask=rng.random(200) < 0.1) for name, values in columns.items()})


LATER = make_rows(1, scale=30, shops=("a", "b", "new"))


def export(network, features, path):
    spec = sparkdl.DataSpec(features, columns={"empty": sparkdl.data.Number()} if "empty" in features else {})
    model = sparkdl.fit(make_rows(0), network, spec, training={"epochs": 5, "batch_size": 32}, workers=1)
    model.save_onnx(path)
    return model, json.loads(path.with_suffix(".onnx.json").read_text())


@pytest.mark.parametrize("features", [COLUMNS, ["shop"], ["x"]], ids=",".join)
def test_anomaly_scores(features, tmp_path):
    model, sidecar = export({"name": "anomaly", "contamination": 0.1}, features, tmp_path / "m.onnx")
    np.testing.assert_allclose(
        predict_with_onnx(tmp_path / "m.onnx", LATER), model.predict(LATER), rtol=2e-3, atol=1e-5
    )
    assert sidecar["threshold"] == model.threshold


def test_restored_rows(tmp_path):
    model, sidecar = export("autoencoder", COLUMNS, tmp_path / "m.onnx")
    assert sidecar["outputs"] == {"numbers": ["x", "output", "empty"], "categories": ["shop"], "times": ["when"]}
    numbers, categories, times = run_onnx(tmp_path / "m.onnx", LATER)
    expected = model.reconstruct(LATER)
    np.testing.assert_allclose(numbers, expected.select(COLUMNS[:3]).to_pandas(), rtol=0, atol=1e-3)
    shop = sidecar["inputs"]["shop"]
    names = {shop["first"] + i: value for i, value in enumerate(shop["values"])}
    assert [names.get(index) for index in categories[:, 0]] == expected["shop"].to_pylist()
    assert times.shape == (200, 2 * len(sidecar["inputs"]["when"]["parts"]) + 1)
