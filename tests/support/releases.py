"""Scenarios that every release runs in the same way, to write golden files and to check them later.

record_release.py runs them with a release's own code. Golden files are never regenerated with later code.
"""

from __future__ import annotations

import importlib
import io
import json
import os
import shutil
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

import sparkdl
from sparkdl import nn, optim
from sparkdl.strategies import TreeAggregate

GOLDEN = Path(__file__).resolve().parents[1] / "golden" / "releases"
# The commits of the releases, oldest first.
RELEASES = [
    "fa8dc0c",
    "f2e516a",
    "aff6cf51",
    "6d9a5eeb",
    "aa9326b4",
    "50bbc7ed",
    "8a7899dc",
    "58cd9250",
    "bdf1e486",
    "83669e3f",
    "8f4d6426",
]
PREVIOUS_RELEASE = RELEASES[-1]
EPOCHS, STOP_STEP = 4, 7  # an epoch has 3 steps, so training stops in the middle of the third
VERSION = tuple(map(int, sparkdl.__version__.split(".")[:2]))  # of the running code
IS_FIRST_RELEASE = not Path(sparkdl.__file__).with_name("tuning").exists()  # the second one is also 0.1.0
DAYS = [f"2024-01-0{day}" for day in range(1, 5)]


@dataclass(frozen=True)
class Affine(nn.Layer):
    """y = tanh(scale x). A later release added a different built-in layer with the same name and field."""

    scale: float = 2.0

    def out_shape(self, in_shape):
        return in_shape

    def forward(self, p, x, ctx):
        y = np.tanh(self.scale * x)
        return y, y

    def backward(self, p, cache, dy, g, ctx):
        return dy * self.scale * (1 - cache**2)


@dataclass(frozen=True)
class HalfSquare(nn.Loss):
    target = "values"

    def __call__(self, z, y, w):
        error = z - y.reshape(z.shape)
        return float((error**2).sum() / 2), float(len(z)), error

    def to_predictions(self, z):
        return z

    def check_shapes(self, out_shape, classes=None, target_shape=None):
        pass


class StopMidEpoch(importlib.import_module("sparkdl.train" if IS_FIRST_RELEASE else "sparkdl").Callback):
    def step_end(self, run, logs):
        if run.step == STOP_STEP:
            run.stop("interrupted for the golden checkpoint")


def make_rows(start=0):
    index = np.arange(start, start + 48)
    a, b = np.sin(index * 1.7).round(6), np.cos(index * 2.3).round(6)
    color = np.array(["red", "green", "blue"])[index % 3]
    return pa.table({"a": a, "b": b, "color": color, "label": np.where(a > b, "yes", "no"), "value": 50 + 10 * a})


def plan_checkpoints(folder, **options):
    return importlib.import_module("sparkdl.ml" if IS_FIRST_RELEASE else "sparkdl").CheckpointPlan(
        str(folder), **options
    )


def train(case, folder, epochs=EPOCHS, **options):
    net, label, loss = {
        "classification": (nn.Sequential((nn.Dense(4), nn.Tanh(), nn.Dense(2))), "label", None),
        "regression": (nn.Dense(1), "value", nn.MSE()),
        "custom": (nn.Sequential((nn.Dense(3), Affine(), nn.Dense(1))), "value", HalfSquare()),
        "tabular": ({"name": "tabular", "hidden": 4, "members": 2, "dim": 2, "dropout": 0.0}, "label", None),
    }[case]
    spec = sparkdl.DataSpec(("a", "b", "color") if case == "tabular" else ("a", "b"), label)
    return sparkdl.fit(
        make_rows(),
        net,
        spec,
        loss=loss,
        optimizer=optim.SGD(0.1, 0.5),
        training=sparkdl.Training(epochs=epochs, batch_size=16, dtype="float64"),
        strategy=TreeAggregate(),
        checkpoints=plan_checkpoints(folder, keep_last=1),
        workers=1,
        **options,
    )


def predict(model):
    rows = make_rows(100).slice(0, 6)
    tabular = "color" in model.data.spec.features
    return model.predict(rows if tabular else np.column_stack([rows["a"], rows["b"]])).tolist()


def make_mixed_rows(start=0):
    """Add a column of each kind and a label for each task to the rows of `make_rows`."""
    rows = make_rows(start).to_pandas()
    rows["note"] = np.where(rows["a"] > 0, "my card is good", "the fee is wrong")
    rows["time"] = np.datetime64("2024-01-01T00:00:00") + np.arange(start, start + 48) * np.timedelta64(7, "h")
    rows["tags"] = [[color, label][: 1 + (a > 0)] for color, label, a in rows[["color", "label", "a"]].values]
    rows["count"] = np.rint(3 * rows["b"] + 3)
    return pa.Table.from_pandas(rows)


def record_tasks(folder, scratch):
    """Save a model for each task and each way to encode text. They exist since 0.2.0."""
    encoder = str(shutil.copytree(GOLDEN.parent / "pretrained" / "bert", scratch / "bert"))
    tabular = ["a", "color", "time"]
    cases = {
        "quantiles": (tabular, "value", None, nn.Quantile([0.1, 0.5, 0.9])),
        "poisson": (tabular, "count", None, nn.Poisson()),
        "targets": (tabular, ["value", "count"], None, nn.MSE()),
        "tags": (tabular, "tags", None, None),
        "ngrams": (["note"], "label", {"kind": "text", "hash": 32}, None),
        "frozen_encoder": (["note"], "label", {"kind": "text", "encoder": encoder}, None),
        "lora": (["note"], "label", {"kind": "text", "encoder": encoder, "tune": "lora"}, None),
    }
    expected = {}
    for case, (features, label, note, loss) in cases.items():
        spec = {"features": features, "label": label, "columns": {"note": note} if note else {}}
        net = {"name": "tabular", "hidden": 4, "members": 2, "dim": 2} if features == tabular else "tabular"
        model = sparkdl.fit(make_mixed_rows(), net, spec, loss=loss, training={"epochs": 3}, workers=1)
        model.save(str(folder / "tasks" / case))
        expected[f"tasks/{case}"] = model.predict(make_mixed_rows(100).slice(0, 6)).tolist()
    return expected


def make_histories():
    index = np.arange(240)
    days = np.datetime64("2024-01-01") + index // 8
    return pa.table({"key": index % 8, "day": days, "item": index * 7 % 45, "value": (5 + np.sin(index / 9)).round(6)})


def add_events(rows):
    """Give each row its three predecessors as a history."""
    events = rows.select(["a", "color", "time"]).to_pylist()
    return rows.append_column("events", [[events[max(i - 3, 0) : i] for i in range(len(rows))]])


def fit_later_model(case, scratch):
    """Train one of the kinds of model that exist since 0.3.0 or later."""
    rows = make_mixed_rows()
    features = {"features": ["a", "color", "time"]}
    if case == "threshold":  # model format 3
        return fit_later_model("bagged", scratch).with_threshold(rows, recall=0.5, positive=rows["label"][0].as_py())
    if case == "events":
        rows = add_events(rows)
        net, spec = {"name": "tabular", "hidden": 4}, {"features": ["color", "events"], "label": "label"}
    elif case == "bagged":
        net, spec = {"name": "tabular", "hidden": 4, "members": 2, "dim": 2, "bags": 2}, features | {"label": "label"}
    elif case == "anomaly":
        net, spec = {"name": "anomaly", "hidden": 8, "contamination": 0.1}, features
    elif case == "autoencoder":
        net, spec = {"name": "autoencoder", "hidden": 8, "dim": 2}, features
    elif case == "pairs":
        # A note that occurs with every color would have no negatives.
        rows = pa.table({"note": rows["note"], "color": np.where(rows["a"].to_numpy() > 0, "red", "blue")})
        encoder = str(shutil.copytree(GOLDEN.parent / "pretrained" / "bert", scratch / "pair-encoder"))
        columns = {"note": {"kind": "text", "encoder": encoder, "tune": "lora"}}
        net, spec = "tabular", {"features": ["note", "color"], "task": "text_pairs", "columns": columns}
    elif case == "forecaster":
        rows = make_histories()
        net, spec = "forecaster", sparkdl.TimeSeries("key", "day", "value", horizon=2)
    else:
        rows = make_histories()
        net, spec = "recommender", sparkdl.Interactions("key", "item", time="day", width=4, window=4, negatives=8)
    return sparkdl.fit(rows, net, spec, training={"epochs": 2, "batch_size": 32}, workers=1)


def score_later_model(case, model):
    if case == "forecaster":
        forecasts = model.forecast(make_histories()).sort_by([("key", "ascending"), ("day", "ascending")])
        return forecasts["prediction"].to_pylist()
    if case == "recommender":
        lists = model.recommend(make_histories(), k=2).sort_by("key")["recommendations"].to_pylist()
        return [[entry["item"], entry["score"]] for entries in lists for entry in entries]
    if case == "threshold":
        return [[*map(model.classes.index, model.predict_labels(make_mixed_rows(100))), model.threshold]]
    rows = make_mixed_rows(100).slice(0, 6)
    rows = add_events(rows) if case == "events" else rows
    return (model.embed(rows) if case == "autoencoder" else model.predict(rows)).tolist()


def train_module(folder, seed, **options):
    """Train a PyTorch module with a frozen first layer, whose weights depend on the seed, with Muon and averaging."""
    import torch

    torch.manual_seed(seed)
    module = torch.nn.Sequential(torch.nn.Linear(2, 4), torch.nn.Tanh(), torch.nn.Linear(4, 4), torch.nn.Linear(4, 2))
    module[0].requires_grad_(False)
    return sparkdl.fit(
        make_rows(),
        module,
        sparkdl.DataSpec(("a", "b"), "label"),
        optimizer=optim.Muon(0.02),
        training=sparkdl.Training(epochs=EPOCHS, batch_size=16, dtype="float64", ema_decay=0.5),
        checkpoints=sparkdl.CheckpointPlan(str(folder), keep_last=1),
        workers=1,
        **options,
    )


def record_later_models(folder, scratch):
    expected = {}
    newer = ("threshold", "events") if VERSION >= (0, 10) else ()
    for case in ("bagged", "anomaly", "autoencoder", "pairs", "forecaster", "recommender", *newer):
        model = fit_later_model(case, scratch)
        model.save(str(folder / "models" / case))
        expected[f"models/{case}"] = score_later_model(case, model)
    return expected


def record_module(folder):
    """Add a PyTorch module's checkpoint, model and predictions to the files of `record`."""
    path = folder / "predictions.json"
    expected = json.loads(path.read_text())
    if "module" in expected:
        return
    train_module(folder / "module" / "unfinished", 0, callbacks=[StopMidEpoch()])
    model = train_module("module", 0)
    model.save(str(folder / "module" / "saved"))
    path.write_text(json.dumps(expected | {"module": predict(model)}) + "\n")


def encode_image(value):
    from PIL import Image

    file = io.BytesIO()
    Image.new("RGB", (4, 4), (round(127 + 127 * value), 90, 30)).save(file, "PNG")
    return file.getvalue()


def make_served_rows(start=0):
    rows = make_mixed_rows(start)
    a = rows["a"].to_numpy()
    rows = rows.append_column("pixels", pa.array(np.outer(a, np.arange(4)).round(2).tolist()))
    return rows.append_column("photo", pa.array(map(encode_image, a)))


def record_served(folder):
    """Add the kinds of model that `record` does not save, and their predictions."""
    encoder = shutil.copytree(GOLDEN.parent / "pretrained" / "resnet", "resnet")
    tabular = {"name": "tabular", "hidden": 4, "members": 2, "dim": 2}
    photo = {"kind": "image", "encoder": encoder}
    cases = {
        "skip": (tabular, sparkdl.DataSpec(["a", "b", "color"], "label", handle_invalid="skip")),
        "cnn": ({"name": "cnn", "filters": [4], "hidden": 8}, sparkdl.DataSpec(["pixels"], "label", shape=(2, 2, 1))),
        "image": ("tabular", sparkdl.DataSpec(["photo"], "label", columns={"photo": photo})),
        "reconstruction": ({"name": "mlp", "hidden": [4]}, sparkdl.DataSpec(["a", "b"], task="autoencoder")),
    }
    for name, (net, spec) in cases.items():
        if not (folder / "served" / name).exists():
            sparkdl.fit(make_served_rows(), net, spec, training={"epochs": 3}, workers=1).save(
                str(folder / "served" / name)
            )
    add_records(
        folder / "served.json", cases, lambda name: score_served_model(sparkdl.load(str(folder / "served" / name)))
    )


def score_served_model(model):
    return model.predict(make_served_rows(100).slice(0, 2)).tolist()


def record_mlflow(folder):
    """Add a logged MLflow model and its predictions. Its copy of sparkdl is left out, so today's code must read it."""
    if IS_FIRST_RELEASE or (folder / "mlflow").exists():
        return
    import mlflow

    from sparkdl.tracking.mlflow_model import upload_model

    client = mlflow.MlflowClient("sqlite:///mlflow.db")
    upload_model(client, client.create_run("0").info.run_id, sparkdl.load(str(folder / "tabular/model")))
    (description,) = Path("mlruns").rglob("MLmodel")
    shutil.copytree(description.parent, folder / "mlflow", ignore=shutil.ignore_patterns("code"))
    add_records(folder / "mlflow.json", ["predictions"], lambda _: score_mlflow_model(folder / "mlflow"))


def score_mlflow_model(path):
    import mlflow

    rows = make_rows(100).slice(0, 6).select(["a", "b", "color"]).to_pandas()
    scored = mlflow.pyfunc.load_model(str(path)).predict(rows, params={"probability": True})
    return np.asarray(scored).tolist()


def search(folder, on_trial=None):
    from sparkdl import tuning

    return tuning.search(
        make_rows(),
        nn.Dense(2),
        sparkdl.DataSpec(("a", "b"), "label", valid_fraction=0.25),
        {"optimizer.lr": [0.003, 0.01, 0.03, 0.1]},
        sampler=tuning.GridSearch(),
        training=sparkdl.Training(epochs=2, dtype="float64"),
        slots=1,
        folder=str(folder),
        on_trial=on_trial,
    )


def reset_modification_times(folder):
    """A manifest compares modification times, which git does not keep."""
    for path in folder.rglob("*.parquet"):
        os.utime(path, (1e9, 1e9))


def retrain(folder, day, spark):
    from sparkdl import config, lake

    reset_modification_times(folder / "lake")
    sections = {
        "data": {"features": ["a", "b"], "label": "label"},
        "model": {"name": "mlp", "hidden": [4]},
        "optimizer": {"name": "adam", "lr": 0.05},
        "training": {"epochs": 3, "workers": 1, "dtype": "float64"},
        "lake": {"path": str(folder / "lake"), "partition": "day"},
        "evaluation": {"holdout": 1, "margin": 1.0},
        "registry": {"path": str(folder / "registry"), "name": "golden"},
    }
    lake.retrain(config.from_dict(sections), day, spark=spark)
    return lake.Registry.at(str(folder / "registry"), "golden")


def score_pipeline(model, spark):
    rows = model.transform(spark.createDataFrame(make_rows(100).slice(0, 6).to_pylist())).collect()
    return [[row.prediction, *row.probability] for row in rows]


def record_search(folder, scratch):
    def copy_journal(record):
        trials.append(record)
        if len(trials) == 2:
            shutil.copytree(scratch / "search", folder / "search", ignore=shutil.ignore_patterns(".*", "*.html"))

    trials = []
    return {"search": predict(search(scratch / "search", copy_journal).model)}


def record_spark(folder, scratch):
    from pyspark.ml import Pipeline
    from pyspark.ml.feature import SQLTransformer, VectorAssembler
    from pyspark.sql import SparkSession

    from sparkdl.ml import NeuralNetworkClassifier

    spark = SparkSession.builder.master("local[2]").config("spark.sql.shuffle.partitions", 2).getOrCreate()
    stages = [
        SQLTransformer(statement="SELECT a, b, double(a > b) AS label FROM __THIS__"),
        VectorAssembler(inputCols=["a", "b"], outputCol="features"),
        NeuralNetworkClassifier(network={"name": "mlp", "hidden": [4]}, maxIter=2, numWorkers=1),
    ]
    model = Pipeline(stages=stages).fit(spark.createDataFrame(make_rows().to_pylist()))
    model.save(str(scratch / "pipeline"))
    for index, day in enumerate(DAYS):
        (scratch / f"lake/day={day}").mkdir(parents=True)
        pq.write_table(make_rows(48 * index), scratch / f"lake/day={day}/rows.parquet")
    for day in DAYS[1:3]:
        retrain(scratch, day, spark)
    for name in ("pipeline", "lake", "registry"):
        shutil.copytree(scratch / name, folder / name, ignore=shutil.ignore_patterns(".*", "*.html"))
    versions = retrain(scratch, DAYS[3], spark).versions()
    return {
        "pipeline": score_pipeline(model, spark),
        "registry": [predict(sparkdl.load(v.model_path)) for v in versions],
    }


def configure_production(folder):
    """Configure the adaptive policy, and the monitoring of a request log. They exist since 0.4.0."""
    from sparkdl import config

    reset_modification_times(folder)
    sections = {
        "data": {"features": ["a", "b", "color"], "label": "label"},
        "model": {"name": "tabular", "hidden": 4, "members": 2, "dim": 2, "bags": 1},
        "training": {"workers": 1, "dtype": "float64"},
        "lake": {"path": str(folder / "lake"), "partition": "day"},
        "evaluation": {"holdout_fraction": 0.2, "slices": ["color"]},
        "registry": {"path": str(folder / "registry"), "name": "golden"},
        "monitor": {"path": str(folder / "log"), "key": ["id"]},
    }
    return config.from_dict(sections)


def summarize_monitoring(result):
    """Return the counts and metrics of a monitoring result, by partition and slice."""
    return {
        f"{each.partition} {each.slice}": [each.rows, each.labeled, each.realized, each.estimated, *each.drift.values()]
        for each in result.observations
    }


def log_requests(folder, version, day, rows):
    from sparkdl.serve.models import LoadedModel
    from sparkdl.serve.protocol import Query
    from sparkdl.serve.request_log import LogLayout, RequestLog
    from sparkdl.storage.files import LocalFiles

    model = LoadedModel(version.name, sparkdl.load(version.model_path))
    log = RequestLog(LocalFiles(), str(folder), LogLayout(columns=["id"]), lambda: datetime.fromisoformat(day))
    requests = rows.drop_columns(["label", "value"]).to_pylist()
    log.add(model, requests, model.predict_for_log(Query(requests, {}))[1], 1)
    log.flush()


def record_production(folder, scratch):
    """Record an adaptive registry after three days, and the fourth day's request log and its monitoring."""
    from pyspark.sql import SparkSession

    from sparkdl import lake

    spark = SparkSession.builder.getOrCreate()
    for index, day in enumerate(DAYS):
        rows = make_rows(48 * index).append_column("id", [np.arange(48)])
        (scratch / f"lake/day={day}").mkdir(parents=True)
        pq.write_table(rows, scratch / f"lake/day={day}/rows.parquet")
    for day in DAYS[1:3]:
        lake.retrain(configure_production(scratch), day, spark=spark)
    registry = lake.Registry.at(str(scratch / "registry"), "golden")
    log_requests(scratch / "log", registry.get_production_version(), DAYS[3], rows)
    result = lake.monitor(configure_production(scratch), DAYS[3], spark=spark)
    shutil.copytree(scratch, folder, ignore=shutil.ignore_patterns(".*", "*.html"))
    lake.retrain(configure_production(scratch), DAYS[3], spark=spark)
    return {
        "production/monitor": summarize_monitoring(result),
        "production/registry": [predict(sparkdl.load(version.model_path)) for version in registry.versions()],
    }


def record(folder):
    """Write the running release's models, checkpoints and predictions, unless the folder has them."""
    if (folder / "predictions.json").exists():
        return
    scratch = Path()  # relative, because models and registries store the paths that they were given
    expected = {}
    for case in ("classification", "regression", "custom", *(() if IS_FIRST_RELEASE else ("tabular",))):
        train(case, folder / case / "unfinished", callbacks=[StopMidEpoch()])
        model = train(case, folder / case / "finished")
        model.save(str(folder / case / "model"))
        expected[case] = predict(model)
    if not IS_FIRST_RELEASE:
        expected |= record_search(folder, scratch) | record_spark(folder, scratch)
    if VERSION >= (0, 2):
        expected |= record_tasks(folder, scratch)
    if VERSION >= (0, 3):
        expected |= record_later_models(folder, scratch)
    if VERSION >= (0, 4):
        expected |= record_production(folder / "production", scratch / "production")
    (folder / "predictions.json").write_text(json.dumps(expected) + "\n")


def add_records(path, names, make_record):
    """Add `make_record(name)` for each name that a JSON file lacks. Each record takes one line."""
    records = json.loads(path.read_text()) if path.exists() else {}
    records |= {name: make_record(name) for name in names if name not in records}
    lines = ",\n".join(f"{json.dumps(name)}: {json.dumps(record)}" for name, record in records.items())
    path.write_text(f"{{\n{lines}\n}}\n")


def read_records(file_name):
    """Map (release, name) to each record that `add_records` has written to files of this name."""
    files = {path.parent.name: json.loads(path.read_text()) for path in sorted(GOLDEN.glob(f"*/{file_name}"))}
    return {(release, name): record for release, records in files.items() for name, record in records.items()}
