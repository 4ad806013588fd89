"""Logged MLflow models: signature, bundled code and request handling."""

from __future__ import annotations

import importlib
import json
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from pyspark.sql import functions as F

import sparkdl
from sparkdl.errors import ConfigError, DataError, ModelFormatError
from sparkdl.nn import Dense
from sparkdl.tracking.mlflow_model import create_client, package_model
from sparkdl.tracking.mlflow_pyfunc import build_signature
from tests.support.event_rows import NOW, make_order, train_model
from tests.support.scoring import post_to_mlflow
from tests.support.task_cases import compute_numbers, list_numbers

mlflow = pytest.importorskip("mlflow")
pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("ignore")]  # MLflow's own warnings

CUSTOM_LAYER = """
from dataclasses import dataclass
from sparkdl import nn

@dataclass(frozen=True)
class BundledTanh(nn.Tanh):
    pass
"""
LOAD_WITHOUT_INSTALLATION = """
import importlib.util, sys
sys.path.append(sys.argv[1])
sys.modules["pyspark"] = sys.modules["py4j"] = None
import mlflow.pyfunc, pandas
model = mlflow.pyfunc.load_model(sys.argv[2])
assert sys.modules["sparkdl"].__file__.startswith(sys.argv[2])
print(model.predict(pandas.DataFrame({"x": [1], "z": [2]}), {"probability": True})[0, 0])
"""


@pytest.fixture(autouse=True)
def _isolate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "path", [*sys.path])  # MLflow prepends the model's code folder
    monkeypatch.chdir(tmp_path)


def fit(labels: list[Any], net: Any = "mlp", **options: Any) -> sparkdl.TrainedModel:
    rows = pd.DataFrame({"x": [-1.0, 1.0] * 4, "z": [0, 1] * 4, "y": labels * 4})
    spec = sparkdl.DataSpec(("x", "z"), "y", handle_invalid="skip")
    return sparkdl.fit(rows, net, spec, training=sparkdl.Training(epochs=1), workers=1, **options)


@pytest.mark.parametrize(
    ("labels", "loss", "expected"),
    [
        (["a", "b"], None, "string"),
        ([False, True], None, "boolean"),
        ([1, 2], None, "double"),
        ([1, 2**60], None, "long"),
        ([1.0, 2.0], "mse", "double"),
        ([[1.0, 2.0], [3.0, 4.0]], "mse", "array"),
    ],
)
def test_output_signature_has_the_prediction_type(labels: list[Any], loss: str | None, expected: str) -> None:
    assert [column["type"] for column in build_signature(fit(labels, loss=loss)).outputs.to_dict()] == [expected]


def test_invalid_row_gets_no_class(tmp_path: Path) -> None:
    model, rows = fit([3, 7]), pd.DataFrame({"x": [1.0, None], "z": [1, 1]})
    loaded, expected = mlflow.pyfunc.load_model(package_model(model, tmp_path)), [*model.predict_labels([[1, 1]]), None]
    assert loaded.predict(rows).tolist() == expected
    assert post_to_mlflow(loaded, rows.to_csv(index=False), "text/csv") == expected
    with pytest.raises(mlflow.MlflowException, match="must have 2 fields, like the header; row 1 has 1"):
        post_to_mlflow(loaded, "x,z\n1\n", "text/csv")


def test_newer_format_is_rejected(tmp_path: Path) -> None:
    path = package_model(fit([3, 7]), tmp_path)
    (manifest,) = path.glob("data/*/mlflow.json")
    manifest.write_text(json.dumps({"format_version": 99}))
    with pytest.raises(ModelFormatError, match="99"):
        mlflow.pyfunc.load_model(path)
    manifest.unlink()  # as in models logged by version 0.1
    assert mlflow.pyfunc.load_model(path).predict(pd.DataFrame({"x": [1], "z": [1]}))[0] in (3, 7)


def test_model_loads_without_sparkdl_spark_or_the_custom_module(tmp_path: Path) -> None:
    package = tmp_path / "source" / "bundled_layers"
    package.mkdir(parents=True)
    (package / "__init__.py").write_text(CUSTOM_LAYER + "from . import eager")
    (package / "eager.py").write_text("import bundled_sibling")
    (package.parent / "bundled_sibling.py").touch()
    for name in ("private.txt", "private.py"):
        (package / name).write_text("not_part_of_the_model = 1")
    sys.path.append(shutil.make_archive("layers", "zip", package.parent))  # as with --py-files
    model = fit(["a", "b"], [importlib.import_module("bundled_layers").BundledTanh(), Dense(2)])
    path = package_model(model, tmp_path)
    assert "spark" not in (path / "requirements.txt").read_text()
    assert not [*path.rglob("private.*")]
    # -I and -S hide the checkout and its editable installation.
    command = [sys.executable, "-I", "-S", "-c", LOAD_WITHOUT_INSTALLATION, sysconfig.get_path("purelib"), str(path)]
    assert float(subprocess.check_output(command, timeout=300)) == pytest.approx(model.predict([[1, 2]])[0, 0])


def test_requests_open_paths_only_if_the_loader_asks(tmp_path: Path) -> None:
    image = pytest.importorskip("PIL.Image")
    paths = [tmp_path / "images" / "ab"[k % 2] / f"{k}.png" for k in range(20)]
    for k, path in enumerate(paths):
        path.parent.mkdir(parents=True, exist_ok=True)
        image.new("L", (8, 8), 200 * (k % 2)).save(path)
    model = sparkdl.fit(str(tmp_path / "images"), "cnn", label="label", epochs=1, workers=1)
    packaged = str(package_model(model, tmp_path))
    name = str(paths[0])
    closed = mlflow.pyfunc.load_model(packaged)
    for request in (pd.DataFrame({"image": [name]}), {"image": name}, [{"image": name}]):
        for params in ({}, {"named": True}):
            with pytest.raises(DataError, match="image_paths"):
                closed.predict(request, params)
    for request in (name, [name], np.array([name]), {"image": [name]}):
        with pytest.raises((DataError, mlflow.MlflowException)):
            closed.predict(request)
    opened = mlflow.pyfunc.load_model(packaged, model_config={"image_paths": True})
    assert [*opened.predict({"image": name})] == [*model.predict_labels({"image": [paths[0].read_bytes()]})]


def test_unity_catalog_requires_a_three_level_name() -> None:
    with pytest.raises(ConfigError, match=r"catalog\.schema\.model; got 'income'"):
        create_client("databricks-uc", "tracking.mlflow", "income")


def test_named_outputs_keep_the_index(tmp_path: Path) -> None:
    served = mlflow.pyfunc.load_model(str(package_model(fit(["a", "b"]), tmp_path)))
    rows = pd.DataFrame({"x": [-1.0, 1.0], "z": [0, 1]}, index=[7, 0])
    joined = rows.join(served.predict(rows, {"named": True}))
    assert joined["probability_a"].tolist() == pytest.approx(served.predict(rows, {"probability": True})[:, 0])


@pytest.mark.parametrize("network", ["forecaster", "recommender"])
def test_histories_are_read_from_csv(network: str, tmp_path: Path) -> None:
    rows = pd.DataFrame(
        [
            {"key": key, "t": t, "y": t % 3 + len(key), "zip": key + "1", "offer": t % 5 == 0, "item": t + len(key)}
            for key in ("07", "7")
            for t in range(30)
        ]
    )
    spec: Any = sparkdl.Interactions("key", "item", "t")
    if network == "forecaster":
        spec = sparkdl.TimeSeries("key", "t", "y", 2, static=["zip"], future=["offer"], season=3)
    model = sparkdl.fit(rows, network, spec, training={"epochs": 1}, workers=1)
    rows = rows.assign(y=rows["y"].where(rows["t"] < 28))[list(spec.columns)]
    served = mlflow.pyfunc.load_model(str(package_model(model, tmp_path)))
    expected = list_numbers(served.predict(rows).to_dict("records"))
    assert list_numbers(post_to_mlflow(served, rows.to_csv(index=False, na_rep="NA"), "text/csv")) == expected
    rows.to_csv("rows.csv", index=False)
    assert compute_numbers(model, "rows.csv") == expected


def test_requests_supply_the_fields_of_structs(spark, tmp_path: Path) -> None:
    records = [{"order": {"amount": i / 4, "kind": "ab"[i % 2]}, "age": i} for i in range(8)]
    records[-1]["order"] = None
    rows = pd.DataFrame(records)
    spec = sparkdl.DataSpec(["order.amount", "order.kind", "age"], "y")
    model = sparkdl.fit(rows.assign(y=rows.age / 3), "mlp", spec, loss="mse", training={"epochs": 1}, workers=1)
    expected = model.predict(rows).ravel()
    path = str(package_model(model, tmp_path))
    loaded = mlflow.pyfunc.load_model(path)
    for request in (rows, records, pd.json_normalize(records)):
        assert loaded.predict(request).ravel() == pytest.approx(expected, abs=1e-5)
    assert loaded.predict(records[0]).ravel() == pytest.approx(expected[:1], abs=1e-5)
    for key in ("dataframe_records", "instances", "inputs"):
        reply = post_to_mlflow(loaded, json.dumps({key: records}), "application/json")
        assert np.ravel(reply) == pytest.approx(expected, abs=1e-5)
    df = spark.createDataFrame(records, "order struct<amount double, kind string>, age long").coalesce(1)
    predict = mlflow.pyfunc.spark_udf(spark, path, env_manager="local")
    assert np.ravel(df.select(predict(F.struct("*"))).collect()) == pytest.approx(expected, abs=1e-5)


@pytest.mark.parametrize("classes", [("no", "yes"), (False, True)], ids=["text", "boolean"])
def test_spark_udf_keeps_nulls_and_never_drops_a_probability(spark, tmp_path: Path, classes: tuple[Any, Any]) -> None:
    rows = pd.DataFrame({"x": [[-1.0, 0.0], [1.0, 0.0]] * 4, "y": classes * 4})
    model = sparkdl.fit(rows, "mlp", sparkdl.DataSpec("x", "y"), training={"epochs": 1}, workers=1)
    path = str(package_model(model.with_invalid_rows_allowed(), tmp_path))
    df = spark.createDataFrame([([-1.0, 0.0],), ([1.0],)], "x array<double>").coalesce(1)
    label = mlflow.pyfunc.spark_udf(spark, path, env_manager="local")
    assert [row[0] for row in df.select(label("x")).collect()] == [model.predict_labels(rows[:1])[0], None]
    probability = mlflow.pyfunc.spark_udf(spark, path, env_manager="local", params={"probability": True})
    with pytest.raises(Exception, match='result_type="array<double>"'):
        df.select(probability("x")).collect()


def test_a_dict_with_one_history_is_one_row(tmp_path: Path) -> None:
    model = train_model()
    logged = mlflow.pyfunc.load_model(str(package_model(model, tmp_path)))
    for count in (0, 1, 3):
        row = {"now": NOW, "shop": "north", "orders": [make_order(2, "east")] * count}
        np.testing.assert_allclose(logged.predict(row, {"probability": True}), model.predict(row), atol=1e-5)
