"""Columns whose values may be codes or quantities, and which the network reads as both."""

from __future__ import annotations

import json
import tomllib

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl import Callback, DataSpec
from sparkdl.__main__ import main
from sparkdl.errors import ConfigError
from sparkdl.fitting.run import verdict as _verdict
from sparkdl.tuning import search
from tests.support.commands import require_success

pytestmark = pytest.mark.usefixtures("one_core")

CODES = np.arange(240) % 30
DAYS = pd.date_range("2024-01-01", periods=30)
EFFECTS = np.random.default_rng(0).normal(size=30)
ROWS = pd.DataFrame(
    {
        "customer": [f"{17850 + code}.0" for code in CODES],
        "day": DAYS[CODES[::-1]].strftime("%d/%m/%Y"),
        "price": [str(1000 + 7 * k) for k in range(240)],
        "size": [f"{k}.5" for k in range(240)],
        "y": EFFECTS[CODES],
    }
)
FEATURES = ["customer", "day", "price", "size"]
INPUTS = ["customer", "customer:category", "day", "day:category", "price", "price:number", "size"]


@pytest.fixture(autouse=True)
def _no_verdict_warnings(monkeypatch):
    monkeypatch.setattr(_verdict.log, "disabled", True)


def fit(rows, net="mlp", spec=None, **options):
    features = [name for name in rows.columns if name != "y"]
    training = {"epochs": 2, "batch_size": 120, "dashboard": False}
    options = {"training": training, "optimizer": "adam", "workers": 1} | options
    return sparkdl.fit(rows, net, DataSpec(features, "y", task="regression", **spec or {}), **options)


def list_inputs(model):
    return [part.name for part in model.data.shape.parts]


@pytest.fixture(scope="module")
def model():
    return fit(ROWS, "tabular", {"min_category_count": 2})


@pytest.mark.parametrize(
    "spell",
    [
        "{}.0".format,
        "{}".format,
        "-{}".format,
        "1,{:03}.50".format,
        "1.{}".format,
        "{}e3".format,
        lambda i: f"{10**17 + i}.0",
        lambda i: f"{i}.5" if i > 1 else ["on request", "sold"][i],
        lambda i: f"{i}" if i > 1 else f"{i}A",
        lambda i: f"{DAYS[i]:%d %b %Y}",
    ],
    ids=lambda spell: spell(1),
)
@pytest.mark.quick_sample
def test_different_strings_that_repeat_get_different_embeddings(spell):
    values = list(map(spell, range(30)))
    model = fit(pd.DataFrame({"c": np.array(values)[CODES], "y": EFFECTS[CODES]}))
    readings = [each for each in model.data.preprocess.features if each.column.name != "c:affix"]
    (vocabulary,) = [each.vocabulary for each in readings if hasattr(each, "vocabulary")]
    assert len(vocabulary.values) == 30
    assert len(np.unique(model.predict({"c": values}))) == 30


@pytest.mark.parametrize(
    ("name", "spell"),
    [("c", str), ("c", "{:07}".format), ("c", lambda i: f"{i}.{'10' if i % 2 else '1'}"), ("order_id", float)],
    ids=["same length", "leading zeros", "mixed places", "float id"],
)
@pytest.mark.quick_sample
def test_categories_that_rarely_repeat_keep_their_order(name, spell):
    model = fit(pd.DataFrame({name: [spell(1000 + 2 * k) for k in range(239)] + [spell(1479)], "y": np.arange(240.0)}))
    assert list_inputs(model) == [name, f"{name}:number"]
    low, high = model.predict({name: [spell(1001), spell(1401)]})
    assert low != high  # neither is in the vocabulary


def test_a_second_reading_is_used_only_where_it_adds_something(model):
    assert model.data.spec.ambiguous == tuple(FEATURES)
    assert list_inputs(model) == INPUTS
    rows = ROWS[["size", "y"]].assign(zip=[f"{code:05}" for code in CODES])
    new = fit(rows, spec={"valid_fraction": 0.2})
    old = fit(rows, spec={"valid_fraction": 0.2, "columns": new.data.preprocess.column_kinds})
    assert (new.data.spec.ambiguous, old.data.spec.ambiguous) == (("size", "zip"), ())
    np.testing.assert_array_equal(new.params, old.params)


@pytest.mark.long
def test_declared_kinds_keep_one_reading():
    rows = ROWS[["customer", "y"]]
    for spec in ({"columns": {"customer": "number"}}, {"text": ["customer"]}):
        assert list_inputs(fit(rows, spec=spec)) == ["customer"]
    assert list_inputs(fit(rows, strategy="gossip", workers=2)) == INPUTS[:2]


def test_every_type_of_a_value_finds_its_embedding(model, tmp_path, caplog):
    expected = model.predict(ROWS)
    typed = ROWS.assign(day=DAYS[CODES[::-1]].date, price=ROWS["price"].astype(int))
    for dtype in ("float64", "float32", "int64"):
        np.testing.assert_array_equal(model.predict(typed.assign(customer=(17850 + CODES).astype(dtype))), expected)
    model.save(tmp_path / "m")
    ROWS.to_csv(tmp_path / "a.csv", index=False)
    np.testing.assert_array_equal(sparkdl.load(tmp_path / "m").predict(tmp_path / "a.csv"), expected)
    known = ROWS[FEATURES].iloc[0].to_dict()
    for change in ({}, {"customer": 17850.0}, {"customer": None}, {"day": "2030-01-01"}, {"price": "none"}):
        row = known | change
        np.testing.assert_allclose(model.predict(row), model.predict(pd.DataFrame([row])), rtol=1e-4, atol=1e-6)
    assert "day" not in caplog.text  # a later date is no unseen category


def test_explanations_name_each_column_once(model):
    rows = ROWS[:5]
    result = model.explain(rows)
    assert list(result.features) == FEATURES
    np.testing.assert_allclose(result.values.sum(axis=1) + result.baseline, model.predict(rows).ravel(), atol=1e-4)


@pytest.mark.long
def test_onnx_sidecar_describes_the_second_inputs(tmp_path):
    runtime = pytest.importorskip("onnxruntime")
    rows = ROWS.drop(columns="day")
    model = fit(rows, "tabular", {"min_category_count": 2})
    model.save_onnx(tmp_path / "m.onnx")
    (sidecar,) = tmp_path.glob("*.json")
    feeds = {}
    for name, entry in json.loads(sidecar.read_text())["inputs"].items():
        values = rows[entry.get("column", name)]
        if entry["kind"] == "number":
            feeds[name] = values.astype(entry["dtype"]).to_numpy()[:, None]
        else:
            index = {float(value): entry["first"] + i for i, value in enumerate(entry["values"])}
            feeds[name] = np.array([[index.get(float(value), entry["unseen"])] for value in values])
    assert list(feeds) == [name for name in INPUTS if "day" not in name]
    (predicted,) = runtime.InferenceSession(tmp_path / "m.onnx").run(None, feeds)
    np.testing.assert_allclose(predicted, model.predict(rows), atol=1e-4)


def test_fine_tuning_keeps_the_inputs_and_adds_new_codes(model, tmp_path):
    model.save(tmp_path / "m")
    later = ROWS.assign(customer=17860.0 + CODES, size=CODES + 0.5)
    tuned = fit(later, "tabular", weights=tmp_path / "m")
    assert list_inputs(tuned) == INPUTS
    old, new = (each.data.preprocess.features[1].vocabulary.values.to_pylist() for each in (model, tuned))
    assert new[:30] == old
    assert sorted(new[30:]) == [str(code) for code in range(17880, 17890)]
    fit(ROWS, spec={"columns": model.data.preprocess.column_kinds}).save(tmp_path / "old")
    assert list_inputs(fit(ROWS, weights=tmp_path / "old")) == FEATURES
    with pytest.raises(ConfigError, match=r"data\.ambiguous names 'day'"):
        fit(ROWS, spec={"ambiguous": ["day"]}, weights=tmp_path / "old")


@pytest.mark.long
def test_resumed_fit_with_a_validation_set_is_identical(tmp_path):
    class Stop(Callback):
        def epoch_end(self, run, logs):
            run.stop("interrupted")

    fit(ROWS, valid=ROWS[:40], checkpoints=tmp_path, callbacks=[Stop()])
    resumed = fit(ROWS, valid=ROWS[:40], checkpoints=tmp_path)
    assert list_inputs(resumed) == INPUTS
    np.testing.assert_array_equal(resumed.params, fit(ROWS, valid=ROWS[:40]).params)


def test_numbers_can_be_declared_ambiguous():
    rows = pd.DataFrame({"zip": 10_000 + CODES, "y": EFFECTS[CODES]})
    assert list_inputs(fit(rows, spec={"ambiguous": "zip"})) == ["zip", "zip:category"]
    with pytest.raises(ConfigError, match=r"data\.ambiguous names 'city'"):
        fit(rows, spec={"ambiguous": "city"})
    with pytest.raises(ConfigError, match="'zip:category'"):
        fit(rows.assign(**{"zip:category": 1}), spec={"ambiguous": "zip"})
    with pytest.raises(ConfigError, match="'size' is Text"):
        fit(ROWS, spec={"ambiguous": "size", "columns": {"size": "text"}})
    with pytest.raises(ConfigError, match=r"data\.ambiguous"):
        sparkdl.fit(rows, "anomaly", DataSpec(["zip"], ambiguous=["zip"]))


def test_init_marks_numbers_of_a_file_that_may_be_codes(tmp_path):
    ROWS[["customer", "size", "y"]].assign(zip=[f"{9990 + code:05}" for code in CODES], age=20 + CODES).to_csv(
        tmp_path / "a.csv", index=False
    )
    assert main(["init", "--data", str(tmp_path / "a.csv"), "--label", "y", "--output", str(tmp_path / "a.toml")]) == 0
    assert tomllib.loads((tmp_path / "a.toml").read_text())["data"]["ambiguous"] == ["customer", "zip"]


@pytest.mark.long
def test_train_guesses_codes_only_where_the_other_settings_allow(tmp_path, monkeypatch):
    monkeypatch.setattr("sparkdl.cli.commands.train.needs_spark_to_train", lambda *_: False)
    ROWS[["customer", "size", "y"]].to_csv(tmp_path / "a.csv", index=False)

    def train(output, *settings):
        settings = ("training.epochs=1", "training.workers=1", "training.dashboard=false", "model.name=mlp", *settings)
        options = [part for setting in settings for part in ("--set", setting)]
        require_success("train", "--data", tmp_path / "a.csv", "--label", "y", "--output", tmp_path / output, *options)
        return sparkdl.load(tmp_path / output).data.spec.ambiguous

    assert train("new") == ("customer",)
    assert train("old", "data.ambiguous=[]", "data.columns.size=number") == ()
    assert train("tuned", f"model.weights={tmp_path / 'old'}") == ()
    assert train("fewer", 'data.features=["size"]') == ()
    assert train("declared", "data.columns.customer=category") == ()
    assert train("array", "data.scale=0.001") == ()
    assert train("refused", "data.ambiguous=[]") == ()


@pytest.mark.long
def test_search_reads_both_and_resumes(tmp_path):
    spec = DataSpec(FEATURES, "y", task="regression", valid_fraction=0.2)
    options = {"sampler": "grid", "training": {"epochs": 1}, "folder": str(tmp_path)}
    for _ in range(2):
        result = search(ROWS, "mlp", spec, {"optimizer.lr": [0.1, 0.01]}, **options)
        assert list_inputs(result.model) == INPUTS


def test_spark_and_the_estimator_read_the_same_inputs(spark):
    from sparkdl.ml import NeuralNetworkRegressor

    df = spark.createDataFrame(ROWS)
    local, model = fit(ROWS), fit(df)
    assert model.data.preprocess.to_json() == local.data.preprocess.to_json()
    scored = model.transform(df).toPandas()
    np.testing.assert_allclose(scored["prediction"], local.predict(scored).ravel(), atol=1e-4)
    stage = NeuralNetworkRegressor(featuresCol=FEATURES, labelCol="y", network="mlp", maxIter=1, numWorkers=1).fit(df)
    assert (stage.numFeatures, list_inputs(stage.trained)) == (len(FEATURES), INPUTS)
