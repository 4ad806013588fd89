"""Property: a row gets the same prediction from every file format and every scoring API.

Tables, time zones and scalings are drawn from a seeded generator. Set SPARKDL_DRAW to try other draws.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

import sparkdl
from sparkdl.__main__ import main
from sparkdl._base.versions import create_dataframe
from sparkdl.lake import Registry, ServedModel
from sparkdl.ml import NeuralNetworkClassifier
from sparkdl.tracking.mlflow_model import package_model
from tests.conftest import DRAW
from tests.support.scoring import draw_table, fit_linear_model, post_to_mlflow, predict_with_onnx, set_spark_conf

pytestmark = pytest.mark.long

MODEL_ZONES = ["America/New_York", "Europe/Berlin", "Australia/Lord_Howe"]
SESSION_ZONES = ["UTC", "Asia/Kathmandu"]  # without daylight saving time, which pandas UDFs cannot resolve

# The table with lists has every scalar column too. The other one exists for CSV, which cannot hold lists.
with_all_columns = pytest.mark.parametrize("case", [True], ids=["lists"], indirect=True)


@dataclass
class Case:
    """A model, the rows to score, and the probabilities for these rows as an in-memory Arrow table."""

    model: sparkdl.TrainedModel
    table: pa.Table
    df: DataFrame
    expected: np.ndarray

    @property
    def labels(self) -> list[Any]:
        return [self.model.classes[k] for k in self.expected.argmax(axis=1)]

    def check(self, probabilities: Any, source: object) -> None:
        np.testing.assert_allclose(probabilities, self.expected, atol=5e-6, err_msg=str(source))

    def check_frame(self, scored: DataFrame, source: object) -> None:
        self.check([list(row[1]) for row in sorted(scored.select("row", "probability").collect())], source)

    def check_metrics(self, metrics: dict[str, Any], source: object) -> None:
        y = [self.model.classes.index(label) for label in self.table["label"].to_pylist()]
        loss, accuracy = -np.log(self.expected[range(len(y)), y]).mean(), np.mean(self.expected.argmax(axis=1) == y)
        assert metrics == pytest.approx({"loss": loss, "accuracy": accuracy}, abs=5e-6), source


@pytest.fixture(scope="module", params=[False, True], ids=["scalars", "lists"])
def case(request: pytest.FixtureRequest, spark: SparkSession) -> Iterator[Case]:
    rng = np.random.default_rng((DRAW, request.param))
    zone, scale = str(rng.choice(MODEL_ZONES)), str(rng.choice(["standard", "quantile", "bins"]))
    model = fit_linear_model(draw_table(rng, 200, zone, request.param), scale)
    table = draw_table(rng, 60, zone, request.param)
    with set_spark_conf(spark, "spark.sql.session.timeZone", str(rng.choice(SESSION_ZONES))):
        yield Case(model, table, create_dataframe(spark, table).coalesce(1), model.predict(table))


def write_files(case: Case, folder: Path) -> list[Path]:
    """Write the rows with pandas and Spark, with default options: as CSV if it can hold them, else in other formats."""
    frame = case.table.to_pandas()
    if "basket" in frame:
        frame.to_parquet(folder / "pandas.parquet")
        frame.to_json(folder / "pandas.jsonl", orient="records", lines=True, date_format="iso")
        for extension in ("parquet", "json", "orc"):
            case.df.write.format(extension).save(str(folder / f"spark.{extension}"))
    else:
        frame.to_csv(folder / "pandas.csv")
        frame.to_csv(folder / "pandas.tsv", sep="\t", index=False)
        case.df.write.csv(str(folder / "spark.csv"), header=True)
    return sorted(folder.iterdir())


def test_every_feature_affects_the_prediction(case: Case) -> None:
    """Without this, the other tests could miss a misread column."""
    for name in case.model.data.spec.features:
        shuffled = case.table.drop_columns(name).append_column(name, case.table[name][::-1])
        assert np.abs(case.model.predict(shuffled) - case.expected).max() > 1e-4, name


def test_in_memory_inputs_and_onnx_agree(case: Case, tmp_path: Path) -> None:
    model, frame, records = case.model, case.table.to_pandas(), case.table.to_pylist()
    case.check(model.predict(frame), "pandas")
    case.check(model.predict(frame.convert_dtypes().astype({"text": "category"})), "nullable dtypes")
    case.check(model.predict(records), "list of dicts")
    case.check(model.predict(case.table.to_pydict()), "dict of columns")
    case.check(np.concatenate([model.predict(record) for record in records]), "single dicts")
    case.check(np.concatenate([model.predict(frame.iloc[[i]]) for i in range(len(frame))]), "single pandas rows")
    assert model.predict_labels(frame).tolist() == case.labels
    case.check_metrics(model.evaluate(frame, workers=1), "pandas")
    model.save_onnx(tmp_path / "model.onnx")
    case.check(predict_with_onnx(tmp_path / "model.onnx", case.table), "ONNX")


def test_file_formats_agree_with_and_without_spark(case: Case, tmp_path: Path) -> None:
    paths = write_files(case, tmp_path)
    case.model.save(tmp_path / "model")
    for path in paths:
        if path.suffix != ".orc":  # only Spark reads ORC
            case.check(case.model.predict(path), path.name)
            case.check_metrics(case.model.evaluate(path, workers=1), path.name)
        assert main(["predict", str(tmp_path / "model"), str(path), f"{path}.out", "--keep", "row"]) == 0
        case.check(pq.read_table(f"{path}.out").sort_by("row")["probability"].to_pylist(), f"job on {path.name}")


@pytest.mark.versions
@with_all_columns
def test_spark_apis_agree(case: Case, spark: SparkSession, tmp_path: Path) -> None:
    model, df, features = case.model, case.df, case.model.data.spec.features
    for zone in ("GMT+8", "PST"):  # Java zone IDs that Arrow and pandas do not know
        with set_spark_conf(spark, "spark.sql.session.timeZone", zone):
            case.check_frame(model.transform(df), f"transform in {zone}")
    spark.udf.register("score", model.predict_udf("probability"))
    case.check_frame(df.selectExpr("row", "score(struct(*)) AS probability"), "SQL")
    case.check_frame(df.withColumn("probability", model.predict_udf("probability")(*features)), "UDF")
    stage = NeuralNetworkClassifier(featuresCol=features).wrap_model(model, {})
    case.check_frame(stage.transform(df), "Spark ML")
    case.check_metrics(stage.evaluate(df), "Spark ML")
    registry = Registry.at(str(tmp_path), "model")
    registry.promote(registry.publish(lambda folder: model.save(f"{folder}/model"), {}).name, None, "first version")
    case.check_frame(ServedModel(registry).transform(df), "registry")


@pytest.mark.filterwarnings("ignore")  # MLflow's own warnings
def test_mlflow_agrees(case: Case, spark: SparkSession, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pyfunc = pytest.importorskip("mlflow.pyfunc")
    monkeypatch.setattr(sys, "path", [*sys.path])  # MLflow prepends the model's code folder
    monkeypatch.setenv("MLFLOW_TRACKING_URI", f"sqlite:///{tmp_path}/mlflow.db")
    path, params = str(package_model(case.model, tmp_path)), {"probability": True}
    loaded, frame = pyfunc.load_model(path), case.table.to_pandas()
    case.check(loaded.predict(frame, params), "pyfunc")
    body = json.dumps({"dataframe_records": case.table.to_pylist(), "params": params}, default=str)
    case.check(post_to_mlflow(loaded, body, "application/json"), "JSON request")
    if "basket" not in frame:
        assert post_to_mlflow(loaded, frame.to_csv(index=False), "text/csv") == case.labels
    else:
        udf = pyfunc.spark_udf(spark, path, "array<double>", env_manager="local", params=params)
        case.check_frame(case.df.withColumn("probability", udf()), "spark_udf")


@pytest.mark.filterwarnings("ignore")  # MLflow's own warnings
def test_mlflow_scores_vectors_on_spark(spark, tmp_path, monkeypatch):
    from pyspark.ml.linalg import Vectors

    pyfunc = pytest.importorskip("mlflow.pyfunc")
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setenv("MLFLOW_TRACKING_URI", f"sqlite:///{tmp_path}/mlflow.db")
    vectors = [Vectors.dense(i, 1.0) if i % 3 else Vectors.sparse(2, {0: i}) for i in range(20)]
    rows = spark.createDataFrame([(v, i % 2) for i, v in enumerate(vectors)], ["features", "label"])
    training = {"epochs": 1, "dashboard": False}
    model = sparkdl.fit(rows, "mlp", sparkdl.DataSpec("features", "label"), training=training, workers=1)
    path = str(package_model(model, tmp_path))
    udf = pyfunc.spark_udf(spark, path, "array<double>", env_manager="local", params={"probability": True})
    expected = model.predict(np.array([vector.toArray() for vector in vectors]))
    for column in (udf(), udf("features"), udf(F.struct("features"))):
        np.testing.assert_allclose([row[0] for row in rows.select(column).collect()], expected, atol=1e-6)
