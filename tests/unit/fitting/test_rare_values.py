"""A stored model reveals no row: no rare value, no label sum of a few rows, and no example in its folder."""

from __future__ import annotations

import json
import re

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import sparkdl
from sparkdl.__main__ import main
from sparkdl.apps.forecasting.task import Forecasting
from sparkdl.columns.events.encoder import MARGIN, Scaling
from sparkdl.config import from_dict, to_dict
from sparkdl.data import Categories, Category, Number, Words
from sparkdl.data.info import get_statistics
from sparkdl.data.ml_attributes import METADATA_KEY
from sparkdl.data.stats.quantiles import hide_rare_numbers
from sparkdl.lake.adaptive.categories import CategoryHistory
from sparkdl.ml import NeuralNetworkRegressor
from sparkdl.tracking.mlflow_model import package_model
from tests.support.lakes import Nights

pytestmark = pytest.mark.usefixtures("one_core")

SECRET = "secret"
SHOPS = [*"abc" * 20, "thrice", "thrice", "thrice", "twice", "twice", "once"]


def fit(rows, net="mlp", spec=(), **options):
    features = [name for name in rows.schema.names if name not in ("y", "w")]
    spec = {"features": features, "label": "y", "task": "regression", "valid_fraction": 0.0, **dict(spec)}
    return sparkdl.fit(rows, net, sparkdl.DataSpec(**spec), **{"epochs": 1, "workers": 1, **options})


def make_rows(**columns):
    return pa.table({**columns, "y": np.arange(len(next(iter(columns.values())))) / 10})


def list_rare_values(model):
    return {"once", "twice", "thrice"} & {*model.data.preprocess.features[0].vocabulary.values.to_pylist()}


def find_secrets(folder):
    def read(path):
        if path.name != "categories.arrow":
            return path.read_bytes()
        return str(
            [table.to_pylist() for table in CategoryHistory.from_bytes(path.read_bytes()).tables.values()]
        ).encode()

    return [str(path) for path in folder.rglob("*") if path.is_file() and SECRET.encode() in read(path)]


def draw_visits(seed, rows=600):
    """Draw visits of patients with about six rows each. The first 40 patients come only once."""
    rng = np.random.default_rng(seed)
    patient = rng.integers(110, size=rows)
    names = [f"{SECRET}{seed}-{i}" if i < 40 else f"p{p}" for i, p in enumerate(patient)]
    return pa.table({"patient": names, "x": rng.normal(size=rows), "y": patient % 7 + rng.random(rows)})


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        ({}, {"thrice"}),
        ({"columns": {"shop": Category(size=50)}}, {"thrice"}),
        ({"min_category_count": 2}, {"thrice", "twice"}),
        ({"columns": {"shop": Category(min_count=1)}}, {"thrice", "twice", "once"}),
        ({"columns": {"shop": {"kind": "category", "min_count": 1}}}, {"thrice", "twice", "once"}),
    ],
)
def test_a_category_needs_three_rows_unless_the_user_says_otherwise(spec, expected, tmp_path):
    assert list_rare_values(fit(make_rows(shop=SHOPS), spec=spec)) == expected
    fit(make_rows(shop=SHOPS[:60]), spec=spec).save(tmp_path / "model")
    assert list_rare_values(fit(make_rows(shop=SHOPS), weights=tmp_path / "model")) == expected


@pytest.mark.parametrize(("kind", "expected"), [("category", set()), ({"kind": "category", "min_count": 1}, {"once"})])
def test_a_dumped_configuration_keeps_the_minimum(kind, expected):
    config = from_dict({"data": {"train": "rows.csv", "features": ["shop"], "label": "y", "columns": {"shop": kind}}})
    columns = from_dict(json.loads(json.dumps(to_dict(config)))).data.spec.columns
    assert list_rare_values(fit(make_rows(shop=SHOPS), spec={"columns": columns})) & {"once"} == expected


@pytest.mark.parametrize(
    ("x", "expected"),
    [
        ([9, 1, 2, 6, np.nan, 30, 12], [17, 3, 3, 3, np.nan, 17, 17]),
        ([1, 2, 3, 6, 10, 20, 60], [3, 3, 3, 3, 30, 30, 30]),
        ([0, 0, 0, 5, 5, 5, 4, 90, 90], [0, 0, 0, 5, 5, 5, 5, 5, 5]),
        ([0, 0, 0, 4, 4, 10], [0, 0, 0, 6, 6, 6]),
        ([1, 1, 4, 4, 7, 7], [2, 2, 2, 2, 6, 6]),
        ([0, 0, 0, 1], [0, 0, 0, 1]),
        ([5, 5, 5, -40, 90_000], [5, 5, 5, -95, 100_005]),
        ([7, 7, np.nan], [np.nan] * 3),
    ],
)
def test_rare_numbers_become_means_of_at_least_three_rows(x, expected):
    x = np.array(x, float)
    np.testing.assert_allclose(hide_rare_numbers(x, 3), expected)
    np.testing.assert_array_equal(hide_rare_numbers(x, 1), x)


def find_stored_numbers(model, folder, numbers):
    model.save(folder)
    text = "".join(path.read_text() for path in folder.glob("*.json"))
    stored = np.array(re.findall(r"\d+\.?\d*(?:e[+-]\d+)?", text), float)
    return [number for number in numbers if np.isclose(stored, number, rtol=1e-12, atol=0).any()]


@pytest.mark.parametrize("kind", [Number(scale=scale) for scale in ("standard", "quantile", "bins", "asinh")])
@pytest.mark.parametrize("weight", [None, "w"])
def test_a_model_has_no_number_of_one_row_unless_the_user_allows_it(kind, weight, tmp_path):
    salary = np.random.default_rng(0).lognormal(11, 1, 101)
    rows = make_rows(salary=salary, w=1.0 + np.arange(101) % 7)
    spec = {"columns": {"salary": kind}, "weight": weight}
    assert find_stored_numbers(fit(rows, spec=spec), tmp_path / "default", salary) == []
    allowed = fit(rows, spec=spec | {"min_category_count": 1})
    assert salary.max() in find_stored_numbers(allowed, tmp_path / "allowed", salary)


def test_a_model_has_no_time_or_label_of_one_row(tmp_path):
    rng = np.random.default_rng(0)
    born = rng.integers(10**14, 10**15, 301)
    y = rng.lognormal(11, 5, 301)
    rows = pa.table({"born": pa.array(born, pa.timestamp("us")), "shop": rng.choice(SHOPS, 301), "y": y})
    model = fit(rows, loss="mae")
    assert model.data.spec.target_center is not None
    assert model.data.preprocess.features[0].knots
    assert find_stored_numbers(model, tmp_path / "model", [*born, *y]) == []
    (center,), (width,) = model.data.spec.target_center, model.data.spec.target_width
    assert not np.isclose(y, center + width / 2, rtol=1e-9).any()


def test_the_scaling_of_events_does_not_tell_the_largest_value():
    amounts = np.arange(1.0, 28)
    assert Scaling.fit(np.append(amounts, [100, 200, 900]), 3) == Scaling.fit(np.append(amounts, [300, 400, 500]), 3)


def test_the_scaling_of_events_does_not_tell_a_value_that_one_row_repeats():
    scaling = Scaling.fit(np.append(np.arange(1.0, 200), [98765.5] * 6), 3)
    largest = scaling.center + scaling.width * np.sinh((scaling.high - MARGIN) * scaling.std + scaling.mean)
    assert abs(largest - 98765.5) > 100


def test_target_statistics_have_no_weight_or_label_of_one_row(tmp_path):
    w = np.random.default_rng(0).lognormal(3, 0.3, 601)
    rows = draw_visits(0, 601).append_column("w", pa.array(w))
    y = rows["y"].to_numpy()
    model = fit(rows, "tabular", spec={"weight": "w", "target_statistics": True})
    assert get_statistics(model.data) is not None
    assert find_stored_numbers(model, tmp_path / "model", [*w, *y]) == []


def test_a_flag_of_one_row_is_more_anomalous_than_a_flag_of_ten():
    def score(ones):
        rows = pd.DataFrame(np.random.default_rng(0).normal(size=(500, 2)), columns=["a", "b"])
        rows["flag"] = 1.0 * (rows.index < ones)
        model = sparkdl.fit(rows, "anomaly", {"features": [*rows], "valid_fraction": 0.0}, epochs=3, workers=1)
        return np.median(model.predict(rows[-50:].assign(flag=1.0)))

    assert score(1) > score(10)


def test_a_value_that_one_list_repeats_has_one_row():
    lists = [[shop] * 4 for shop in SHOPS]
    for values, kind in ((lists, Categories(length=4)), (list(map(" ".join, lists)), Words(length=4))):
        assert list_rare_values(fit(make_rows(shop=values), spec={"columns": {"shop": kind}})) == {"thrice"}


def test_the_labels_of_a_string_indexer_are_stored_only_for_known_categories():
    names = list(dict.fromkeys(SHOPS))
    rows = make_rows(shop=[float(names.index(shop)) for shop in SHOPS])
    field = rows.field(0).with_metadata({METADATA_KEY: json.dumps({"ml_attr": {"type": "nominal", "vals": names}})})
    rows = rows.set_column(0, field, rows["shop"])
    model = fit(rows, spec={"columns": {"shop": "category"}})
    assert model.data.vectors["shop"][""]["values"] == ["a", "b", "c", "thrice", "__unknown", "__unknown"]
    assert len(model.predict(rows)) == len(rows)


def test_no_stored_label_sum_has_fewer_than_three_rows(tmp_path):
    rows = draw_visits(0)
    rows = rows.append_column("ward", pa.array([f"w{i % 101}" for i in range(len(rows))]))
    model = fit(rows, "tabular", {"target_statistics": True}, checkpoints=tmp_path / "checkpoints")
    model.save(tmp_path / "model")
    model.save_onnx(tmp_path / "model.onnx")
    tuned = fit(pa.concat_tables([rows[:200], rows[300:320]]), "tabular", weights=tmp_path / "model")
    tuned.save(tmp_path / "tuned")
    assert not find_secrets(tmp_path)
    for name, trained in (("model", model), ("tuned", tuned)):
        loaded = sparkdl.load(tmp_path / name)
        assert get_statistics(loaded.data).totals.sums[:, 0].min() == 3
        np.testing.assert_array_equal(loaded.predict(rows), trained.predict(rows))


def test_a_heavy_row_counts_once(tmp_path):
    rows = draw_visits(0)
    rows = rows.append_column("w", pa.array(np.where(np.arange(len(rows)) == 50, 1000.0, 1.0)))
    fit(rows, "tabular", {"target_statistics": True, "weight": "w"}).save(tmp_path / "model")
    weights = get_statistics(sparkdl.load(tmp_path / "model").data).totals.sums[:, 0]
    assert weights.max() >= 1002


@pytest.mark.parametrize("policy", ["adaptive", "holdout"])
def test_a_registry_names_no_rare_value(policy, tmp_path):
    data = {"features": ["patient", "x"], "target_statistics": True}
    sections = {"model": {"members": 1, "hidden": 8}, "training": {"epochs": 1}, "window": {"policy": policy}}
    nights = Nights(tmp_path, {day: draw_visits(day) for day in range(1, 5)}, data=data, **sections)
    for day in (3, 4):
        assert not nights.run(day, force=True).record["checks"]["warnings"]
    assert not find_secrets(tmp_path)


def test_a_value_with_one_row_per_run_is_learned_from_the_third(tmp_path):
    days = {day: make_rows(shop=[*"ab" * 50, *["daily"] * (day > 2)]) for day in range(1, 6)}
    sections = {"model": {"members": 1, "hidden": 8}, "training": {"epochs": 1}}
    nights = Nights(tmp_path, days, data={"features": ["shop"], "valid_fraction": 0.0}, **sections)
    known = []
    for day in (3, 4, 5):
        nights.run(day, force=True)
        known.append("daily" in nights.production.data.preprocess.features[0].vocabulary.values.to_pylist())
    assert known == [False, False, True]


def train(tmp_path, rows, *flags):
    rows.to_csv(tmp_path / "rows.csv", index=False)
    quick = ["--set", "training.epochs=1", "--set", "training.dashboard=false", "--set", 'training.backend="threads"']
    assert main(["train", "--data", f"{tmp_path}/rows.csv", "--output", f"{tmp_path}/model", *quick, *flags]) == 0
    assert not find_secrets(tmp_path / "model")
    return (tmp_path / "model/report.html").read_text()


@pytest.mark.parametrize("has_test", [False, True])
def test_the_folder_of_a_text_model_holds_no_text(has_test, tmp_path):
    texts = [f"{SECRET}{i} writes that the {'ab'[i % 2]} order is late again" for i in range(100)]
    flags = ["--test", f"{tmp_path}/rows.csv"] * has_test
    report = train(tmp_path, pd.DataFrame({"text": texts, "y": list("ab" * 50)}), "--label", "y", *flags)
    assert ('"confusion"' in report) == has_test


def test_the_folder_of_a_table_model_quotes_no_value(tmp_path):
    rows = draw_visits(0).to_pandas().astype({"x": str, "y": str})
    rows.loc[50, "x"] = f"{SECRET} word"
    rows.loc[51, "y"] = f"{SECRET} label"
    flags = ["--task", "regression", "--set", 'data.handle_invalid="skip"', "--test", f"{tmp_path}/rows.csv"]
    assert '"points":' not in train(tmp_path, rows, "--label", "y", *flags)


def test_the_folder_of_a_forecaster_holds_no_series(tmp_path):
    days = pd.date_range("2024-01-01", periods=60).date
    rows = pd.concat(pd.DataFrame({"shop": f"{SECRET}{i}", "day": days, "y": np.arange(60) % 7 + i}) for i in range(3))
    rows["event"] = [f"{SECRET} party", *["none"] * 179]
    flags = ["--series=shop", "--time=day", "--label=y", "--horizon=3", '--set=timeseries.future=["event"]']
    assert '"comparison":[' in train(tmp_path, rows, *flags).replace(" ", "")


@pytest.mark.parametrize("engine", ["local", pytest.param("spark", marks=pytest.mark.long)])
def test_a_static_value_needs_three_series(engine, request):
    owners = ["chain"] * 3 + [SECRET]
    rows = pd.DataFrame([(i, t, t % 3, t % 2, owner) for i, owner in enumerate(owners) for t in range(30)])
    rows.columns = ["shop", "t", "a", "b", "owner"]
    rows["c"] = rows["a"]
    data = pa.table(rows) if engine == "local" else request.getfixturevalue("spark").createDataFrame(rows)
    for options, expected in (({}, ["chain"]), ({"min_category_count": 1}, ["chain", SECRET])):
        spec = sparkdl.TimeSeries("shop", "t", ["a", "b", "c"], 2, static=["owner"], season=3, **options)
        assert Forecasting(spec).fit_state(data, None).state["encodings"]["owner"]["values"] == expected


@pytest.mark.parametrize("scale", ["standard", "quantile", "bins", "asinh"])
def test_a_column_with_two_numbers_stores_neither(scale, tmp_path):
    rows = make_rows(bonus=[31337.25, 31337.75, *[None] * 40])
    model = fit(rows, spec={"columns": {"bonus": {"kind": "number", "scale": scale}}})
    model.save(tmp_path / "model")
    assert "31337" not in (tmp_path / "model/model.json").read_text()
    assert np.abs(sparkdl.load(tmp_path / "model").predict(rows)).max() < 100


@pytest.mark.long
@pytest.mark.filterwarnings("ignore")  # MLflow's own warnings
def test_mlflow_models_and_spark_stages_name_no_rare_value(spark, tmp_path):
    pytest.importorskip("mlflow")
    rows = pd.DataFrame({"shop": ["canary-once", *["canary-often"] * 20, *"ab" * 20], "y": np.arange(61) / 10})
    estimator = NeuralNetworkRegressor(network="mlp", featuresCol=["shop"], labelCol="y", maxIter=1, numWorkers=1)
    stage = estimator.fit(spark.createDataFrame(rows))
    stage.save(str(tmp_path / "stage"))
    for folder in (tmp_path / "stage", package_model(fit(pa.table(rows)), tmp_path)):
        stored = b"".join(path.read_bytes() for path in folder.rglob("*") if path.is_file())
        assert (b"canary-often" in stored, b"canary-once" in stored) == (True, False)


def test_the_folder_of_a_recommender_holds_its_items_but_no_user(tmp_path):
    rows = pd.DataFrame({"user": [f"{SECRET}{i // 5}" for i in range(200)], "item": [f"i{i % 13}" for i in range(200)]})
    rows.loc[0, "item"] = "bought once"
    train(tmp_path, rows, "--user", "user", "--item", "item")
    assert "bought once" in sparkdl.load(tmp_path / "model").bound_task.catalog.ids.to_pylist()
