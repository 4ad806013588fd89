"""Every task with labels, histories or a denoiser, and one from outside the package, from training to retraining."""

from __future__ import annotations

import ast
import json
import pickle
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
import pytest

import sparkdl
from sparkdl import DataSpec, nn
from sparkdl.config import from_dict, to_dict
from sparkdl.config.retraining import PromotionRulesConfig
from sparkdl.errors import ConfigError, DataError, ModelFormatError
from sparkdl.lake import retrain
from sparkdl.lake.promotion.gate import evaluate_candidate
from sparkdl.lake.registry.store import Registry
from sparkdl.ml import NeuralNetworkClassifier, NeuralNetworkRegressor
from sparkdl.nn.losses.standardized import unwrap_loss
from sparkdl.tasks import Task, register_task
from sparkdl.tasks.registry import HISTORY_TASKS, TASKS, choose_task, get_task
from sparkdl.tracking.mlflow_model import _list_custom_modules
from sparkdl.train.callbacks.monitor import get_metric_direction
from sparkdl.tuning import search
from tests.support import alerting_task, rating_task
from tests.support.commands import require_success
from tests.support.lakes import TABLES, Tables, run_night

pytestmark = pytest.mark.usefixtures("one_core")

# A label for each task from a signal around 0, and the prediction column that belongs to a model's predictions.
LABELS = {
    "classification": lambda s: np.array(["low", "mid", "high"])[np.digitize(s, (-0.5, 0.5))],
    "multilabel": lambda s: [["big"] * int(abs(v) > 0.7) + ["up"] * int(v > 0) for v in s],
    "quantile": lambda s: 50 + 10 * s,
    "regression": lambda s: 50 + 10 * s,
    "rating": lambda s: np.rint(3 + s).clip(1, 5).astype(np.int64),
}
COLUMNS = {
    "classification": lambda y: [("high", "low", "mid")[i] for i in y.argmax(axis=1)],
    "multilabel": lambda y: [["big"] * int(p[0] > 0.5) + ["up"] * int(p[1] > 0.5) for p in y],
    "quantile": lambda y: y.tolist(),
    "regression": lambda y: y[:, 0].tolist(),
    "rating": lambda y: [min(max(round(float(v)), 1), 5) for v in y[:, 0]],
}
LABELS["alerting"] = LABELS["classification"]
COLUMNS["alerting"] = lambda y: ["high" if p[0] > 0.1 else ("high", "low", "mid")[p.argmax()] for p in y]
OPTIONS = {"optimizer": {"name": "adam", "lr": 0.03}, "workers": 1}
ON_THREADS = ("--set", "training.backend=threads")


def make_rows(name, count=300, seed=0):
    x, z, noise = np.random.default_rng(seed).normal(size=(3, count))
    return pa.table({"x": x, "z": z, "y": LABELS[name](x + 0.3 * z + 0.2 * noise)})


def make_spec(name):
    return DataSpec(["x", "z"], "y", task=name, valid_fraction=0.25)


def build_network(shape, outputs):
    return nn.Sequential((nn.Dense(16), nn.ReLU(), nn.Dense(outputs)))


def train(name, epochs=3, **options):
    return sparkdl.fit(
        make_rows(name), build_network, make_spec(name), training={"epochs": epochs}, **OPTIONS, **options
    )


@pytest.fixture(scope="module", params=list(LABELS))
def name(request):
    return request.param


@pytest.fixture(scope="module")
def model(name):
    return train(name)


def test_a_fit_uses_the_loss_and_metrics_of_its_task(name, model):
    task = TASKS[name]
    assert get_task(model.data, model.model.loss) is task
    assert type(unwrap_loss(model.model.loss)) is type(task.default_loss)
    assert model.metrics == (task.choose_metrics_for_data(model.data) or task.choose_metrics(task.default_loss))


def test_the_default_network_monitors_the_primary_metric(name):
    fitted = sparkdl.fit(make_rows(name, 60), "tabular", make_spec(name), training={"epochs": 1}, workers=1)
    assert f"val_{TASKS[name].primary_metric.name}" in fitted.history[-1]


def test_the_model_beats_the_baseline(name, model):
    task = TASKS[name]
    rows = model.scorer.convert_labelled_batch_to_arrays(make_rows(name, seed=1).to_batches()[0]).rows
    y = task.encode_targets(rows.y, model.data)[0]
    predicted = model.predict(make_rows(name, seed=1))
    baseline = task.predict_baseline(model.model.loss, model.data, y, np.ones(len(y)))
    assert baseline.shape == predicted.shape[1:]
    truth = np.eye(len(model.classes))[y] if model.classes else y.reshape(len(y), -1)
    assert np.mean((predicted - truth) ** 2) < 0.7 * np.mean((baseline - truth) ** 2)


@pytest.fixture(scope="module")
def three_classes():
    return train("classification", epochs=1).data


@pytest.mark.parametrize(
    ("task", "loss", "y", "expected"),
    [
        ("classification", nn.SoftmaxCrossEntropy(), [0, 0, 2, 1], [2 / 8, 5 / 8, 1 / 8]),
        ("multilabel", nn.BinaryCrossEntropy(), [[1, 0], [1, 0], [0, 0], [1, 1]], [7 / 8, 5 / 8]),
        ("regression", nn.MSE(), [1.0, 2.0, 3.0, 10.0], [7.0]),
        ("regression", nn.MAE(), [1.0, 2.0, 3.0, 10.0], [10.0]),
        ("quantile", nn.Quantile((0.1, 0.3, 0.9)), [1.0, 2.0, 3.0, 10.0], [1.0, 3.0, 10.0]),
    ],
)
def test_baselines_are_weighted_frequencies_means_and_quantiles(task, loss, y, expected, three_classes):
    baseline = TASKS[task].predict_baseline(loss, three_classes, np.array(y), np.array([1.0, 1, 1, 5]))
    assert baseline.tolist() == expected


def test_a_saved_model_keeps_its_task(name, model, tmp_path):
    model.save(tmp_path / "model")
    loaded = sparkdl.load(tmp_path / "model")
    rows = make_rows(name, 20, seed=1).to_batches()[0]
    assert get_task(loaded.data, loaded.model.loss) is TASKS[name]
    assert loaded.scorer.score(rows) == model.scorer.score(rows)


@pytest.mark.quick_sample
def test_a_resumed_fit_equals_an_uninterrupted_one(name, model, tmp_path):
    train(name, epochs=1, checkpoints=tmp_path)
    resumed = train(name, checkpoints=tmp_path)
    assert resumed.updates == model.updates * 2 // 3
    np.testing.assert_array_equal(resumed.params, model.params)
    assert resumed.model.loss == model.model.loss


def test_local_scoring_paths_agree(name, model):
    rows = make_rows(name, 20, seed=1)
    y = model.predict(rows)
    np.testing.assert_allclose(model.predict(rows.to_pylist()[3]), y[3:4], rtol=1e-5)
    assert model.scorer.score(rows.to_batches()[0]).field("prediction").to_pylist() == COLUMNS[name](y)
    if name in ("regression", "quantile"):
        with pytest.raises(DataError, match="predict_labels"):
            model.predict_labels(rows)
    else:
        assert model.predict_labels(rows).tolist() == COLUMNS[name](y)


def test_an_invalid_row_gets_a_missing_prediction(name, model):
    rows = pa.record_batch({"x": [0.5, None], "z": [0.0, 0.0]})
    scored = model.with_invalid_rows_allowed().scorer.score(rows).field("prediction")
    assert scored.is_valid().to_pylist() == [True, False]


def test_scoring_needs_no_registry(name, model, monkeypatch):
    rows = make_rows(name, 20, seed=1).to_batches()[0]
    expected = model.scorer.score(rows)
    sent = pickle.dumps((model.model, model.params, model.data))
    monkeypatch.delitem(TASKS, name)
    assert sparkdl.TrainedModel(*pickle.loads(sent)).scorer.score(rows) == expected


def test_evaluation_and_the_report(name, model):
    rows = make_rows(name, 100, seed=1)
    assert {"loss", *(metric.name for metric in model.metrics)} <= model.evaluate(rows, workers=1).keys()
    evaluation = model.report(rows).fits[0]["evaluation"]
    assert evaluation["rows"] == 100
    assert evaluation["importance"]["metric"] == TASKS[name].primary_metric.name
    assert [column for column, _ in evaluation["importance"]["columns"]] == ["x", "z"]


@pytest.mark.quick_sample
def test_tuning_keeps_the_task(name):
    space = {"optimizer.lr": [0.03]}
    result = search(
        make_rows(name, 60), build_network, make_spec(name), space, sampler="grid", slots=1, training={"epochs": 1}
    )
    assert get_task(result.model.data, result.model.model.loss) is TASKS[name]


def make_retraining_config(name, folder):
    sections = TABLES | {
        "data": {"features": ["x", "z"], "label": "y", "task": name},
        "model": {"name": "mlp", "hidden": [8]},
        "evaluation": {"holdout": 1, "holdout_fraction": 0.0, "confidence": 0.05},
    }
    return from_dict(sections, folder=str(folder))


@pytest.mark.parametrize(
    "task",
    [
        pytest.param(name, marks=() if name in ("classification", "multilabel", "rating") else pytest.mark.long)
        for name in LABELS
    ],
)
@pytest.mark.quick_sample
def test_retraining_compares_versions_by_the_primary_metric(task, tmp_path):
    config = make_retraining_config(task, tmp_path)
    registry = Registry.at(config.registry.path, config.registry.name)
    lake = Tables({day: make_rows(task, 100, seed=day) for day in (1, 2, 3)})
    assert run_night(config, registry, lake, 2).decision == "promoted"
    verdict = run_night(config, registry, lake, 3).record["evaluation"]
    assert verdict["metric"] == TASKS[task].primary_metric.name
    gain = get_metric_direction(verdict["metric"]) * (verdict["score"]["challenger"] - verdict["score"]["champion"])
    assert verdict["gain"] == gain > 0


def test_spark_scoring_paths_agree(name, model, spark):
    rows = make_rows(name, 20, seed=1)
    df = spark.createDataFrame(rows.select(["x", "z"])).coalesce(1)
    scored = model.transform(df, output_types="plain").withColumn("sql", model.predict_udf()("x", "z")).collect()
    expected = COLUMNS[name](model.predict(rows))
    for column in ("prediction", "sql"):
        actual = [row[column] for row in scored]
        if name in ("regression", "quantile"):
            np.testing.assert_allclose(actual, expected, rtol=1e-5)
        else:
            assert actual == expected


def test_a_custom_task_on_spark_in_an_estimator_and_in_retraining(spark, tmp_path):
    rows = make_rows("rating")
    df = spark.createDataFrame(rows)
    params = {"featuresCol": ["x", "z"], "labelCol": "y", "data": {"task": "rating"}, "maxIter": 2, "network": "mlp"}
    fitted = NeuralNetworkRegressor(**params).fit(df)
    assert unwrap_loss(fitted.trained.model.loss) == nn.Huber()
    assert dict(fitted.transform(df).dtypes)["prediction"] == "bigint"
    with pytest.raises(ConfigError, match="NeuralNetworkRegressor"):
        NeuralNetworkClassifier(**params).fit(df)
    with pytest.raises(ConfigError, match="NeuralNetworkRegressor"):
        NeuralNetworkClassifier(**params | {"data": {"task": "regression"}}).fit(df)
    with pytest.raises(ConfigError, match="NeuralNetworkClassifier"):
        NeuralNetworkRegressor(**params | {"data": {"task": "classification"}}).fit(df)
    pq.write_to_dataset(rows.append_column("day", pa.array([1, 2, 3] * 100)), tmp_path / "lake", partition_cols=["day"])
    assert retrain(make_retraining_config("rating", tmp_path), "3", spark=spark).record["evaluation"]["metric"] == "mae"


def test_a_configuration_takes_its_loss_from_the_task(name):
    config = from_dict({"data": {"train": "rows", "features": ["x"], "label": "y", "task": name}})
    assert config.loss == TASKS[name].default_loss
    restored = from_dict(to_dict(config))
    assert choose_task(restored.data.spec, restored.loss) is TASKS[name]


def test_a_configuration_imports_an_allowed_module_for_its_task(monkeypatch):
    monkeypatch.delitem(TASKS, "rating")
    monkeypatch.delitem(sys.modules, rating_task.__name__)
    monkeypatch.setattr("tests.support.rating_task", rating_task, raising=False)
    table = {"data": {"train": "rows", "features": ["x"], "label": "y", "task": "rating"}}
    with pytest.raises(ConfigError, match=r"data\.task.*'rating'"):
        from_dict(table)
    assert from_dict(table, allow_code=[rating_task.__name__]).loss == nn.Huber()


def test_a_named_task_replaces_the_one_that_the_command_line_infers(tmp_path):
    pq.write_table(make_rows("quantile"), tmp_path / "rows.parquet")
    settings = ("data.task=quantile", "training.backend=threads", "training.epochs=1")
    options = [word for setting in settings for word in ("--set", setting)]
    require_success("train", "--data", tmp_path / "rows.parquet", "--label", "y", "--output", tmp_path / "m", *options)
    assert sparkdl.load(tmp_path / "m").targets == (0.1, 0.5, 0.9)


def test_an_mlflow_model_ships_the_module_of_a_custom_task(name, model):
    assert _list_custom_modules(model) == {"rating": [rating_task.__name__], "alerting": [alerting_task.__name__]}.get(
        name, []
    )


def test_the_custom_task_is_short_and_uses_only_public_names():
    source = Path(rating_task.__file__).read_text()
    assert len(source.splitlines()) < 80
    for node in ast.walk(ast.parse(source)):
        assert "._" not in f".{getattr(node, 'module', '')}.{getattr(node, 'attr', '')}"


class DoubledRating(rating_task.Rating):
    name = "doubled_rating"

    def make_examples(self, data, spec):
        return pa.concat_tables([data, data.set_column(0, "x", pc.add(data["x"], 1e-3))])


def test_examples_are_made_once_wherever_labelled_rows_are_read(monkeypatch, tmp_path):
    monkeypatch.setitem(TASKS, "doubled_rating", DoubledRating())
    rows = make_rows("rating", 50)
    spec = DataSpec(["x", "z"], "y", task="doubled_rating")
    fitted = sparkdl.fit(rows, build_network, spec, valid=rows[:10], training={"epochs": 1}, workers=1)
    assert (fitted.data.train_rows, fitted.data.valid_rows) == (100, 20)
    tuned = search(
        rows,
        build_network,
        spec,
        {"optimizer.lr": [0.1]},
        valid=rows[:10],
        sampler="grid",
        slots=1,
        training={"epochs": 1},
    ).model
    assert (tuned.data.train_rows, tuned.data.valid_rows) == (100, 20)

    calls = []
    monkeypatch.setattr(DoubledRating, "make_examples", lambda self, data, spec: calls.append(len(data)) or data[:7])
    assert fitted.report(rows).fits[0]["evaluation"]["rows"] == 7
    assert fitted.evaluate(rows, workers=1)["mae"] == pytest.approx(fitted.importance(rows, workers=1).score)
    assert calls == [50] * 5  # the report's metrics, keys and sample each start from the given rows
    config = make_retraining_config("doubled_rating", tmp_path)
    registry = Registry.at(config.registry.path, config.registry.name)
    assert run_night(config, registry, Tables({1: rows, 2: rows}), 2).record["evaluation"]["score"]["rows"] == 7


class Summing(Task):
    name = "summing"
    default_loss = nn.MSE()
    primary_metric = TASKS["regression"].primary_metric
    needs_label = False

    def make_targets(self, rows, spec):
        return pa.record_batch({"sum": pc.add(rows["x"], rows["z"])})


def test_a_task_without_a_label_makes_its_own_targets(monkeypatch, tmp_path):
    monkeypatch.setitem(TASKS, "summing", Summing())
    rows = make_rows("regression").drop_columns("y")
    sparkdl.fit(rows, build_network, DataSpec(["x", "z"], task="summing"), **OPTIONS).save(tmp_path / "model")
    loaded = sparkdl.load(tmp_path / "model")
    error = np.mean((loaded.predict(rows)[:, 0] - pc.add(rows["x"], rows["z"]).to_numpy()) ** 2)
    assert loaded.evaluate(rows, workers=1)["mse"] == pytest.approx(error, rel=1e-3)
    assert error < 0.01


def test_a_task_with_a_state_and_no_network_asks_for_one(monkeypatch):
    class Stateful(Summing):
        def to_json(self):
            return {"terms": 2}

    monkeypatch.setitem(TASKS, "summing", Stateful())
    with pytest.raises(ConfigError, match="summing has no default network"):
        sparkdl.fit(make_rows("regression"), spec=DataSpec(["x", "z"], task=TASKS["summing"]))


def test_a_model_of_an_unregistered_task_names_the_remedy(tmp_path, monkeypatch):
    train("rating", epochs=1).save(tmp_path / "model")
    monkeypatch.delitem(TASKS, "rating")
    with pytest.raises(ModelFormatError, match=r"'rating'.*import the module"):
        sparkdl.load(tmp_path / "model")


def test_only_custom_tasks_store_their_name(name, model):
    spec = json.loads(json.dumps(model.data.to_json()))["spec"]
    assert ("task" in spec) == (name in ("rating", "alerting"))


def test_wrong_tasks_and_losses_are_rejected_before_reading(tmp_path):
    def fit(loss=None, **spec):
        sparkdl.fit(tmp_path / "absent", "mlp", replace(make_spec("rating"), **spec), loss=loss)

    with pytest.raises(ConfigError, match="Did you mean 'regression'"):
        fit(task="regresion")
    with pytest.raises(ConfigError, match=r"'quantile'.*MSE"):
        fit("mse", task="quantile")
    with pytest.raises(ConfigError, match="one label column"):
        fit(label=("a", "b"))
    with pytest.raises(ConfigError, match=r"data\.task"):
        fit(task=rating_task.Rating)


def test_a_checkpoint_of_another_custom_task_is_rejected(tmp_path, monkeypatch):
    monkeypatch.setitem(TASKS, "other", type("Other", (rating_task.Rating,), {"name": "other"})())
    monkeypatch.setitem(LABELS, "other", LABELS["rating"])
    train("rating", epochs=1, checkpoints=tmp_path)
    with pytest.raises(ConfigError, match=r"data\.task"):
        train("other", checkpoints=tmp_path)


def test_registration_rejects_incomplete_tasks_and_built_in_names():
    with pytest.raises(TypeError, match=r"Bare\.default_loss"):
        register_task(type("Bare", (Task,), {"name": "bare"}))
    with pytest.raises(TypeError, match=r"primary_metric.*'mae'"):
        register_task(type("Named", (rating_task.Rating,), {"primary_metric": "mae"}))
    with pytest.raises(TypeError, match="subclass Classification"):
        register_task(type("Classes", (rating_task.Rating,), {"default_loss": nn.SoftmaxCrossEntropy()}))
    with pytest.raises(TypeError, match="subclass"):
        register_task(rating_task.Rating())
    with pytest.raises(ConfigError, match="built-in"):
        register_task(type("Taken", (rating_task.Rating,), {"name": "regression"}))


def test_an_unknown_decoder_column_is_named(monkeypatch):
    monkeypatch.setattr(rating_task.StarDecoder, "get_column_types", lambda *_: {"lower": pa.float64()})
    with pytest.raises(ConfigError, match="got lower"):
        train("rating", epochs=1).scorer.score(make_rows("rating").to_batches()[0])


def test_quantiles_are_calibrated_with_virtual_workers():
    rows = make_rows("quantile", 600)
    fitted = sparkdl.fit(rows, build_network, make_spec("quantile"), training={"epochs": 1, "virtual_workers": 2})
    assert all(fitted.model.loss.offsets)


# Tasks over histories. Each has a table with the integer column "t" from 0 to STEPS - 1, and the fields of its spec.
STEPS = 40
HISTORIES = {
    "forecasting": (
        lambda key, t: {"y": 10.0 + key + (key % 3 + 1) * 0.2 * t + 3 * (t % 4) + np.sin(7.0 * key * t) / 5},
        {"series": "key", "time": "t", "target": "y", "horizon": 4, "season": 4},
    ),
    "recommendation": (lambda key, t: {"item": (5 * key + t) % 97}, {"user": "key", "item": "item", "time": "t"}),
}
BRIEFLY = {"workers": 1, "training": {"epochs": 4, "batch_size": 16}}


@pytest.fixture(scope="module", params=HISTORY_TASKS.values(), ids=lambda task: task.name)
def history_task(request):
    return request.param


@pytest.fixture(scope="module")
def histories(history_task):
    key, t = np.divmod(np.random.default_rng(0).permutation(24 * STEPS), STEPS)
    return pa.table({"key": key, "t": t, **HISTORIES[history_task.name][0](key, t)})


def fit_histories(task, rows, **options):
    return sparkdl.fit(rows, task.network, task.spec_type(**HISTORIES[task.name][1]), **BRIEFLY | options)


@pytest.fixture(scope="module")
def history_model(history_task, histories):
    return fit_histories(history_task, histories)


def apply_model(task, model, rows):
    return getattr(model, task.method)(rows)


@pytest.mark.long
def test_a_model_of_histories_is_compared_with_its_baseline(history_task, histories, history_model):
    name = history_task.primary_metric.name
    # On series this regular, the seasonal trend is as good as the model.
    can_win = history_task.name != "forecasting"
    assert history_model.verdict.beats_baseline is can_win
    assert history_task.baseline_name in str(history_model.verdict)
    metrics = history_model.evaluate(histories, workers=1)
    gain = get_metric_direction(name) * (metrics[name] - metrics[f"baseline_{name}"])
    assert gain > (0 if can_win else -0.1 * metrics[name])
    comparison = history_model.report(histories).fits[0]["evaluation"]["comparison"]
    assert [name, pytest.approx(metrics[name]), pytest.approx(metrics[f"baseline_{name}"])] in comparison
    with pytest.raises(ConfigError, match=history_task.method):
        history_model.predict(histories)


@pytest.mark.long
def test_a_model_of_histories_is_saved_resumed_and_fine_tuned(history_task, histories, history_model, tmp_path):
    expected = apply_model(history_task, history_model, histories)
    history_model.save(tmp_path / "model")
    for copy in (sparkdl.load(tmp_path / "model"), pickle.loads(pickle.dumps(history_model))):
        assert apply_model(history_task, copy, histories) == expected
        assert copy.verdict == history_model.verdict
        assert copy.metrics == history_model.metrics
    assert apply_model(history_task, history_model, histories.to_pandas()).shape == expected.shape

    class Stop(sparkdl.Callback):
        def epoch_end(self, run, logs):
            if run.epoch == 3:
                raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        fit_histories(history_task, histories, checkpoints=tmp_path / "run", callbacks=[Stop()])
    with pytest.raises(ConfigError, match="another run"):
        fit_histories(history_task, histories.filter(pc.field("key") > 1), checkpoints=tmp_path / "run")
    resumed = fit_histories(history_task, histories.sort_by("t"), checkpoints=tmp_path / "run")
    assert 0 < resumed.updates < history_model.updates
    np.testing.assert_array_equal(resumed.params, history_model.params)
    tuned = fit_histories(history_task, histories, weights=tmp_path / "model")
    assert tuned.history[0]["loss"] < history_model.history[0]["loss"]


def test_a_task_over_histories_needs_its_spec_and_its_network(history_task, histories):
    spec = history_task.spec_type(**HISTORIES[history_task.name][1])
    with pytest.raises(ConfigError, match=f"Pass sparkdl.{type(spec).__name__}"):
        sparkdl.fit(histories, history_task.network, DataSpec(["t"], "key"))
    with pytest.raises(ConfigError, match=f"must be '{history_task.network}'"):
        sparkdl.fit(histories, "mlp", spec)
    with pytest.raises(DataError, match="'key' is not in the data"):
        sparkdl.fit(histories.drop_columns("key"), history_task.network, spec)
    table = {"data": {"train": "rows"}, history_task.section: HISTORIES[history_task.name][1]}
    assert from_dict(to_dict(from_dict(table))).resolve_task().source == spec
    with pytest.raises(ConfigError, match=r"data\.valid_fraction cannot be combined"):
        from_dict(table | {"data": {"train": "rows", "valid_fraction": 0.1}})
    with pytest.raises(ConfigError, match=r"data\.features cannot be combined"):
        from_dict(table | {"data": {"train": "rows", "features": ["x"], "label": "y"}})


@pytest.mark.long
def test_histories_on_the_command_line(history_task, histories, tmp_path):
    data = tmp_path / "rows.csv"
    histories.to_pandas().to_csv(data, index=False)
    fields = HISTORIES[history_task.name][1]
    flags = [
        word for flag, name in history_task.flags.items() if name in fields for word in (f"--{flag}", fields[name])
    ]
    model = tmp_path / "model"
    # One task with histories is enough to cover the command's default backend, Spark.
    backend = () if history_task.name == "forecasting" else ON_THREADS
    require_success("train", "--data", data, *flags, "--output", model, "--set", "training.epochs=1", *backend)
    assert '"comparison"' in (model / "report.html").read_text()
    require_success("evaluate", model, data, "--json", tmp_path / "metrics.json")
    assert history_task.primary_metric.name in json.loads((tmp_path / "metrics.json").read_text())
    require_success("predict", model, data, tmp_path / "out.parquet")
    expected = apply_model(history_task, sparkdl.load(model), data)
    assert pq.read_table(tmp_path / "out.parquet").to_pylist() == expected.to_pylist()


@pytest.mark.long
def test_retraining_predicts_the_holdout_from_whole_histories(history_task, histories, tmp_path):
    sections = {name: TABLES[name] for name in ("lake", "registry")} | {"training": BRIEFLY["training"]}
    config = from_dict(sections | {history_task.section: HISTORIES[history_task.name][1]}, folder=str(tmp_path))
    registry = Registry.at(config.registry.path, config.registry.name)
    day = np.digitize(histories["t"], [0, STEPS - 8, STEPS - 4])
    lake = Tables({i: histories.filter(day == i) for i in (1, 2, 3)})
    assert run_night(config, registry, lake, 2).decision == "promoted"
    record = run_night(config, registry, lake, 3).record
    assert record["window"]["train"] == 2  # and not only the new partition
    assert record["evaluation"]["metric"] == history_task.primary_metric.name
    assert record["evaluation"]["score"]["rows"] == 24
    assert record["evaluation"]["score"]["champion"] > 0


def test_histories_on_spark_give_the_local_results(history_task, histories, history_model, spark):
    df = spark.createDataFrame(histories)
    model = fit_histories(history_task, df)
    np.testing.assert_allclose(model.params, history_model.params, atol=1e-4)
    expected = apply_model(history_task, model, histories)
    actual = apply_model(history_task, model, df).toPandas()
    assert list(actual) == expected.column_names
    assert sorted(actual["key"]) == expected["key"].to_pylist()

    def score(history, holdout):
        return evaluate_candidate(model, None, holdout, None, PromotionRulesConfig(), history=history).score

    is_late = pc.field("t") >= STEPS - 4
    local = score(histories.filter(~is_late), histories.filter(is_late))
    assert score(df.where(df.t < STEPS - 4), df.where(df.t >= STEPS - 4))[:2] == pytest.approx(local[:2], rel=1e-4)


def test_the_data_checks_of_retraining_accept_histories(history_task, histories, spark, tmp_path):
    days = pc.add(pc.divide(histories["t"], STEPS // 2), 1)
    pq.write_to_dataset(histories.append_column("day", days), tmp_path / "lake", partition_cols=["day"])
    sections = {name: TABLES[name] for name in ("lake", "registry")}
    config = from_dict(sections | {history_task.section: HISTORIES[history_task.name][1]}, folder=str(tmp_path))
    assert retrain(config, "2", spark=spark, dry_run=True).record["rows"] == len(histories) // 2


# Tasks that train a denoiser. The label "y" marks the rows in which "z" does not follow "x".
MIXED = ["x", "z", "side", "when"]
SHORTLY = {"workers": 1, "training": {"epochs": 4, "batch_size": 64}}


def make_mixed_rows(count=200, seed=0, sides=("left", "right")):
    x, noise, u = np.random.default_rng(seed).normal(size=(3, count))
    y = u > 1.3
    when = np.datetime64("2024-01-01", "us") + np.arange(count) * np.timedelta64(7, "h")
    z = pa.array(100 + 10 * x + noise + 80 * y, mask=u < -1.5)
    return pa.table({"x": x, "z": z, "side": np.array(sides)[(x > 0) * 1], "when": when, "y": y})


def describe_denoiser(name):
    return {"name": name, "hidden": 16} | ({"contamination": 0.1} if name == "anomaly" else {})


def fit_denoiser(name, rows=None, label="y", **options):
    rows = make_mixed_rows() if rows is None else rows
    return sparkdl.fit(rows, describe_denoiser(name), DataSpec(MIXED, label), **SHORTLY | options)


@pytest.fixture(
    scope="module", params=[pytest.param(name, marks=pytest.mark.long) for name in ("anomaly", "autoencoder")]
)
def denoising(request):
    return request.param


@pytest.fixture(scope="module")
def denoiser(denoising):
    return fit_denoiser(denoising)


def test_a_denoiser_depends_neither_on_its_label_nor_on_the_workers(denoising, denoiser):
    unlabeled = fit_denoiser(denoising, make_mixed_rows().drop_columns("y"), label=None)
    np.testing.assert_array_equal(unlabeled.params, denoiser.params)
    assert unlabeled.evaluate(make_mixed_rows(), 1, label="y") == denoiser.evaluate(make_mixed_rows(), 1)
    assert denoiser.verdict.metrics.keys() == {"loss", "reconstruction_error", "auc", "average_precision"}
    np.testing.assert_allclose(fit_denoiser(denoising, workers=3).params, denoiser.params, atol=2e-4)


def test_a_denoiser_is_saved_resumed_and_fine_tuned(denoising, denoiser, tmp_path, caplog):
    rows = make_mixed_rows(20, seed=1)
    denoiser.save(tmp_path / "model")
    assert not caplog.records
    for copy in (sparkdl.load(tmp_path / "model"), pickle.loads(pickle.dumps(denoiser))):
        assert copy.scorer.score(rows.to_batches()[0]) == denoiser.scorer.score(rows.to_batches()[0])
        assert (copy.model, copy.verdict) == (denoiser.model, denoiser.verdict)
        assert copy.evaluate(rows, 1) == denoiser.evaluate(rows, 1)

    class Stop(sparkdl.Callback):
        def epoch_end(self, run, logs):
            if run.epoch == 3:
                raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        fit_denoiser(denoising, checkpoints=tmp_path / "run", callbacks=[Stop()])
    resumed = fit_denoiser(denoising, checkpoints=tmp_path / "run")
    assert 0 < resumed.updates < denoiser.updates
    np.testing.assert_array_equal(resumed.params, denoiser.params)
    assert resumed.threshold == denoiser.threshold
    tuned = fit_denoiser(denoising, make_mixed_rows(sides=("left", "new")), weights=tmp_path / "model")
    assert tuned.measure_unseen_categories(make_mixed_rows(sides=("right", "new"))) == {"side": 0.0}


def test_the_report_and_retraining_of_a_denoiser(denoising, denoiser, tmp_path):
    evaluation = denoiser.report(make_mixed_rows(50, seed=1)).fits[0]["evaluation"]
    assert evaluation["mistakes"][0]["actual"] == "anomaly"
    assert {column for column, _ in evaluation["importance"]["columns"]} == {*MIXED}
    lake = Tables({day: make_mixed_rows(100, seed=day) for day in (1, 2, 3)})
    metric, label = ("auc", {"label": "y"}) if denoising == "autoencoder" else ("reconstruction_error", {})
    sections = {name: TABLES[name] for name in ("lake", "window", "registry", "training")} | {
        "data": {"features": MIXED, **label},
        "model": describe_denoiser(denoising),
        "evaluation": {"holdout": 1, "holdout_fraction": 0.0, **({"metric": metric} if label else {})},
    }
    config = from_dict(to_dict(from_dict(sections, folder=str(tmp_path))))
    registry = Registry.at(config.registry.path, config.registry.name)
    assert run_night(config, registry, lake, 2).decision == "promoted"
    verdict = run_night(config, registry, lake, 3).record["evaluation"]
    assert verdict["metric"] == metric
    assert verdict["score"]["champion"] > 0


def test_a_denoiser_on_the_command_line(denoising, tmp_path):
    data = tmp_path / "rows.csv"
    make_mixed_rows().to_pandas().to_csv(data, index=False)
    options = ("--data", data, "--task", denoising, "--exclude", "y")
    require_success("init", *options, "--output", tmp_path / "config.toml")
    assert sparkdl.config.load(tmp_path / "config.toml").data.spec.features == tuple(MIXED)
    flagging = ("--contamination", "0.1") if denoising == "anomaly" else ()
    # One denoiser is enough to cover the command's default backend, Spark.
    settings = ("--set", "training.epochs=2", *(() if flagging else ON_THREADS))
    require_success("train", *options, *flagging, "--output", tmp_path / "model", *settings)
    require_success("evaluate", tmp_path / "model", data, "--label", "y", "--json", tmp_path / "metrics.json")
    assert "average_precision" in json.loads((tmp_path / "metrics.json").read_text())
    model = sparkdl.load(tmp_path / "model")
    require_success("predict", tmp_path / "model", data, tmp_path / "out.parquet", *["--attributions"] * bool(flagging))
    written = pq.read_table(tmp_path / "out.parquet")
    if flagging:
        np.testing.assert_array_equal(written["prediction"], model.predict(data))
        assert sum(written["is_anomaly"].to_pylist()) == 20
        assert not any(written["attributions_baseline"].to_pylist())
    else:
        assert written["prediction"].to_pylist() == model.reconstruct(data).to_pylist()
    require_success("predict", tmp_path / "model", data, tmp_path / "codes.parquet", "--embeddings")
    np.testing.assert_allclose(pq.read_table(tmp_path / "codes.parquet")["embedding"].to_pylist(), model.embed(data))


def test_a_denoiser_on_spark_gives_the_local_results(denoising, denoiser, spark):
    rows = make_mixed_rows()
    df = spark.createDataFrame(rows, "x double, z double, side string, when timestamp_ntz, y boolean").coalesce(1)
    model = fit_denoiser(denoising, df)
    np.testing.assert_allclose(model.params, denoiser.params, atol=1e-4)
    if denoising == "anomaly":
        scored = model.transform(df, attributions="why").withColumn("sql", model.predict_udf("flag")(*MIXED)).toPandas()
        np.testing.assert_allclose(scored["prediction"], model.predict(rows), rtol=1e-4)
        np.testing.assert_allclose([sum(why.values()) for why in scored["why"]], scored["prediction"])
        assert scored["is_anomaly"].tolist() == scored["sql"].tolist() == model.predict_labels(rows).tolist()
    else:
        restored = model.reconstruct(df).toArrow()
        expected = model.reconstruct(rows)
        np.testing.assert_allclose(restored["z"], expected["z"], rtol=1e-5)
        assert restored["side"].to_pylist() == expected["side"].to_pylist()
        embedded = model.embed(df, output_types="plain").collect()
        np.testing.assert_allclose([row.embedding for row in embedded], model.embed(rows), atol=1e-5)


def test_only_tasks_branch_on_the_meaning_of_the_label():
    package = Path(sparkdl.__file__).parent
    folders = ("api", "cli", "dashboard", "lake", "ml", "planner", "tracking", "tuning")
    patterns = ("loss.target ==", "spec.target ==", "labels is None", "labels is not None", ".from_logits")
    paths = [path for folder in folders for path in (package / folder).rglob("*.py")]
    assert [(path.name, text) for path in paths for text in patterns if text in path.read_text()] == []
