"""Every registered task, with default settings, through each part of the package that asks a task."""

from __future__ import annotations

import json
import pickle
import re
import sys
from dataclasses import replace

import numpy as np
import pyarrow.parquet as pq
import pytest

import sparkdl
from sparkdl.config import from_dict
from sparkdl.errors import ConfigError
from sparkdl.lake import Registry, ServedModel, retrain, score_partition
from sparkdl.planner import local_step
from sparkdl.planner.task import build_benchmark_fit_spec
from sparkdl.tasks.registry import TASKS, get_task
from sparkdl.tracking.mlflow_model import package_model
from sparkdl.tuning import search
from tests.support.commands import require_success
from tests.support.draws import GRID
from tests.support.lakes import CheckedTables, Tables, run_night
from tests.support.scoring import post_to_mlflow, predict_with_onnx
from tests.support.task_cases import CASES, DAYS, compute_numbers, list_numbers

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

ROWS = 520  # enough for the default model to be bagged
BRIEFLY = {"epochs": 2}
# These tasks share their default recipe with classification, regression or anomaly, which are trained in full.
SHORTENED = {name: {"bags": 2} for name in ("multilabel", "multitask", "quantile", "rating", "alerting")}
SHORTENED["autoencoder"] = {}
if GRID != "all":  # these default fits take seconds each
    SHORTENED |= {"regression": {"bags": 2}, "segmentation": {}}
BAGGED = ("classification", "regression", "multilabel", "multitask", "quantile", "rating", "alerting")
WITHOUT_ONNX = ("multitask", "rating", "tagging", "generation", "text_pairs", "forecasting", "recommendation")
# One task each with a nested label, without a label, and with histories. The others are retrained on tables in memory.
RETRAINED_ON_SPARK = CASES if GRID == "all" else ("segmentation", "text_pairs", "forecasting")
OUTPUT_LABELS = ("rating", "segmentation", "tagging", "generation")


@pytest.fixture(scope="module", params=list(CASES))
def name(request):
    return request.param


@pytest.fixture(scope="module")
def case(name):
    return CASES[name]


@pytest.fixture(scope="module")
def model(name, case):
    if name in SHORTENED:
        case = replace(case, model={**case.model, **SHORTENED[name]}, training={"epochs": 6})
    return case.fit(case.make_rows(ROWS, 0))


@pytest.fixture(scope="module")
def rows(case):
    return case.make_rows(80, 1)


def test_every_registered_task_has_a_case():
    assert {name for name, task in TASKS.items() if type(task).__module__.startswith("sparkdl.")} < CASES.keys()


def test_the_default_fit_is_of_its_task_and_says_what_it_predicts(name, model):
    assert model.bound_task.name == name
    assert re.fullmatch(r"<TrainedModel that \w+s .*'.*: \w+ \d.*, [\d,]+ parameters>", repr(model))
    assert model.history[-1]["loss"] < model.history[0]["loss"]
    assert model.verdict.unit == {"forecasting": "series", "recommendation": "users"}.get(name, "rows")


def test_a_saved_model_predicts_and_evaluates_alike(model, rows, tmp_path):
    model.save(tmp_path / "model")
    loaded = sparkdl.load(tmp_path / "model")
    assert compute_numbers(loaded, rows) == compute_numbers(model, rows) != []
    assert repr(loaded) == repr(model)
    assert loaded.evaluate(rows, 1) == model.evaluate(rows, 1)
    loaded.report(rows).save(tmp_path / "report.html")
    page = (tmp_path / "report.html").read_text()
    assert [metric for metric in model.evaluate(rows, 1) if metric.partition("/")[0] not in page] == []


def test_a_saved_model_names_its_classes_by_kind(model):
    assert re.findall(r'"sparkdl\.[\w.]+:\w+"', model.serialize_to_files()["model.json"].decode()) == []


def test_a_pickled_model_predicts_and_evaluates_alike(model, rows):
    copy = pickle.loads(pickle.dumps(model))
    assert compute_numbers(copy, rows) == compute_numbers(model, rows)
    assert copy.evaluate(rows, 1) == model.evaluate(rows, 1)


def test_a_quantized_model_is_saved_and_predicts_nearly_alike(name, model, rows, tmp_path):
    model.quantized().save(tmp_path / "int8")
    loaded = sparkdl.load(tmp_path / "int8")
    expected = compute_numbers(model, rows)
    np.testing.assert_allclose(compute_numbers(loaded, rows), expected, atol=0.05 * np.abs(expected).max())
    has_small_matrices = name in ("text_pairs", "recommendation", "reconstruction", "segmentation", "tagging")
    assert bool(loaded.model.constants) != has_small_matrices


def test_onnx_gives_the_predictions_or_names_an_alternative(name, model, rows, tmp_path):
    if name in WITHOUT_ONNX:
        with pytest.raises(ValueError, match=r"MLflow|sparkdl predict"):
            model.save_onnx(tmp_path / "model.onnx")
        return
    model.save_onnx(tmp_path / "model.onnx")
    actual = predict_with_onnx(tmp_path / "model.onnx", rows).ravel()
    np.testing.assert_allclose(actual, compute_numbers(model, rows), rtol=1e-3, atol=1e-4)


@pytest.mark.filterwarnings("ignore")  # MLflow's own warnings
def test_mlflow_serves_named_outputs(name, case, model, rows, tmp_path, monkeypatch):
    pyfunc = pytest.importorskip("mlflow.pyfunc")
    monkeypatch.setattr(sys, "path", [*sys.path])  # MLflow prepends the model's code folder
    served = pyfunc.load_model(str(package_model(model, tmp_path)))
    task = model.bound_task
    last = ["prediction", "spans"] if name == "tagging" else [task.result_column]
    assert served.metadata.get_output_schema().input_names()[-len(last) :] == last
    request = {"dataframe_records": rows.select(case.columns).to_pylist()}
    request["params"] = {} if task.reads_histories else {"named": True}
    reply = post_to_mlflow(served, json.dumps(request), "application/json")
    names = {
        "classification": ["prediction", "probability_high", "probability_low", "probability_mid"],
        "multilabel": ["prediction", "probability_big", "probability_up"],
        "quantile": ["prediction_0.1", "prediction_0.5", "prediction_0.9"],
        "multitask": ["prediction_up", "probability_up", "prediction_y"],
        "anomaly": ["prediction", "is_anomaly"],
        "tagging": ["prediction", "spans"],
        "autoencoder": ["x", "z", "side"],
        "forecasting": ["key", "t", "prediction"],
        "recommendation": ["key", "recommendations"],
    }
    names["alerting"] = names["classification"]
    assert list(reply[0]) == names.get(name, ["prediction"])
    if name in OUTPUT_LABELS:
        assert [row["prediction"] for row in reply] == model.predict_labels(rows).tolist()
    else:
        np.testing.assert_allclose(list_numbers(reply), compute_numbers(model, rows), rtol=1e-4, atol=1e-6)


def test_a_search_finds_the_rate_that_learns(name, case):
    spec = case.spec | {"valid_fraction": 0.2} if case.section == "data" else case.spec
    options = {"sampler": "grid", "slots": 1, "training": {**case.training, **BRIEFLY}, "on_trial": lambda _: None}
    # The encoder has random weights and learns slowly, and an untrained forecaster already repeats the season.
    if name in ("text_pairs", "forecasting"):
        options["training"] |= {"epochs": 6}
    if name == "text_pairs":  # the answers of a topic are interchangeable, so only the loss shows what is learned
        options["monitor"] = "val_loss"
    net = {**case.model, "bags": 2} if name in BAGGED else case.model
    result = search(case.make_rows(ROWS, 0), net, spec, {"optimizer.lr": [1e-9, 3e-3]}, **options)
    assert result.model.bound_task.name == name
    assert result.settings["optimizer"]["lr"] == 3e-3


def test_the_planner_times_a_step_of_the_fit(name, case, monkeypatch):
    monkeypatch.setattr(local_step, "MIN_TOTAL_S", 0.0)
    sections = {"data": {}, case.section: dict(case.keys), "model": dict(case.model), "training": dict(case.training)}
    sections["data"]["train"] = "rows"
    config = from_dict(sections)
    spec = build_benchmark_fit_spec(config, case.make_rows(ROWS, 0))
    assert get_task(spec.info, spec.model.loss).name == name
    assert local_step.measure_step_time(spec, 32).gradient_s > 0  # the network and the loss take the random rows


def test_the_commands_evaluate_and_predict(model, rows, tmp_path):
    model.save(tmp_path / "model")
    pq.write_table(rows, tmp_path / "rows.parquet")
    require_success("evaluate", tmp_path / "model", tmp_path / "rows.parquet", "--json", tmp_path / "metrics.json")
    expected = {key: value for key, value in model.evaluate(rows, 1).items() if isinstance(value, float)}
    written = json.loads((tmp_path / "metrics.json").read_text())
    assert {key: written[key] for key in expected} == pytest.approx(expected, rel=1e-4)
    require_success("predict", tmp_path / "model", tmp_path / "rows.parquet", tmp_path / "out.parquet")
    assert_has_predictions(pq.read_table(tmp_path / "out.parquet"), model, rows)


def assert_has_predictions(scored, model, rows):
    column = "probability" if "probability" in scored.column_names else model.bound_task.result_column
    if model.bound_task.name in OUTPUT_LABELS:
        assert sorted(scored[column].to_pylist()) == sorted(model.predict_labels(rows).tolist())
    else:
        actual = sorted(list_numbers(scored[column].to_pylist()))
        np.testing.assert_allclose(actual, sorted(compute_numbers(model, rows)), rtol=1e-4, atol=1e-5)


# Other tests retrain the tasks with a label.
@pytest.mark.parametrize(
    "task",
    [
        "own_network",
        "segmentation",
        "anomaly",
        "autoencoder",
        "text_pairs",
        "generation",
        "forecasting",
        "recommendation",
    ],
)
def test_a_registry_is_retrained_and_scores_a_partition(task, spark, tmp_path):
    case = CASES[task]
    rows = case.make_rows(240, 0)
    pq.write_to_dataset(rows, tmp_path / "lake", partition_cols=["day"])
    sections = {
        case.section: dict(case.keys),
        "model": dict(case.model),
        "training": {**case.training, "epochs": 1, "workers": 1},
        "lake": {"path": "lake", "partition": "day", "type": "int"},
        "registry": {"path": "registry", "name": "m"},
    }
    config = from_dict(sections, folder=str(tmp_path))
    registry = Registry.at(tmp_path / "registry", "m")
    if task in RETRAINED_ON_SPARK:
        result = retrain(config, str(DAYS - 2), spark=spark)
    else:
        days = {day: rows.filter(rows["day"].to_numpy() == day) for day in range(DAYS)}
        lake = CheckedTables(config, days) if task == "own_network" else Tables(days)
        result = run_night(config, registry, lake, DAYS - 2)
    assert result.decision == "promoted"
    served = ServedModel(registry)
    last = DAYS - 1
    for _ in range(2):  # the second call recognizes the earlier predictions
        version, count = score_partition(served, str(last), str(tmp_path / "out"), spark=spark)
    scored = pq.read_table(tmp_path / "out")
    assert (len(scored), {*scored["day"].to_pylist()}, {*scored["model_version"].to_pylist()}) == (
        count,
        {last},
        {version},
    )
    production = served.load_production_model()[1]
    inputs = rows if production.bound_task.reads_histories else rows.filter(rows["day"].to_numpy() == last)
    assert_has_predictions(scored, production, inputs)
    with pytest.raises(ConfigError, match="does not apply"):
        options = {"top_k": 3} if task == "forecasting" else {"quantiles": [0.9]}
        score_partition(ServedModel(served.registry, **options), str(last), str(tmp_path / "out"), spark=spark)
