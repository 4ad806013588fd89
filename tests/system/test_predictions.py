"""Predictions on Spark: by `transform`, in SQL, and over streams."""

from __future__ import annotations

import importlib
import re
import uuid
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from pyspark.errors import PySparkException
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

import sparkdl
from sparkdl import DataSpec, TrainedModel, Training
from sparkdl.api.inference.arrow_function import pandas_function
from sparkdl.backends.spark.broadcast import share_once
from sparkdl.errors import DataError
from sparkdl.nn import Dense, ReLU, Sequential

ROWS = 60
OWN_LAYER = """
from dataclasses import dataclass
from sparkdl import nn

@dataclass(frozen=True)
class Twice(nn.Layer):
    def out_shape(self, in_shape):
        return in_shape
    def forward(self, p, x, ctx):
        return 2 * x, None
    def backward(self, p, cache, dy, g, ctx):
        return 2 * dy
"""


def people() -> pa.Table:
    """Two features of different types, one of them with a gap in row 7, and a column that the model does not know."""
    rng = np.random.default_rng(0)
    hours = pa.array(rng.integers(0, 80, ROWS).astype(np.int32), mask=np.arange(ROWS) == 7)
    x = rng.normal(size=ROWS)
    income = pa.array(["low", "high"]).take(pa.array((x > 0).astype(int)))
    return pa.table({"day.of": np.arange(ROWS) % 3, "x": x, "hours": hours, "income": income})


@pytest.fixture(scope="module")
def model() -> TrainedModel:
    spec = DataSpec(("x", "hours"), "income", handle_invalid="skip", scale=0.1)
    return sparkdl.fit(people(), Dense(2), spec, training=Training(epochs=3, batch_size=8), workers=1)


@pytest.fixture(scope="module")
def expected(model: TrainedModel) -> dict[float, Any]:
    """Predicted labels by x, computed without Spark."""
    table = people()
    probabilities = model.predict(table)
    labels = [None if np.isnan(p[0]) else model.classes[int(p.argmax())] for p in probabilities]
    assert labels.count(None) == 1
    assert len(set(labels)) == 3
    return dict(zip(table["x"].to_pylist(), labels, strict=True))


@pytest.fixture(scope="module")
def frame(spark: SparkSession, tmp_path_factory: pytest.TempPathFactory) -> DataFrame:
    """From files, whose columns reach Python in batches; some partitions have no rows."""
    path = str(tmp_path_factory.mktemp("people") / "rows")
    rows = spark.createDataFrame(people())  # type: ignore[arg-type,type-var]
    rows.write.partitionBy("income").parquet(path)
    return spark.read.parquet(path)


def plan(df: DataFrame) -> str:
    return str(df._jdf.queryExecution().executedPlan())  # type: ignore[operator]


def test_a_filter_on_the_prediction_does_not_evaluate_the_model_again(
    model: TrainedModel, frame: DataFrame, expected: dict[float, Any]
) -> None:
    scored = model.transform(frame)
    assert scored.columns == [*frame.columns, "prediction", "probability"]
    likely = scored.where("prediction = 'high' and income = 'low' and `day.of` < 2")
    text = plan(likely)
    assert text.count("ArrowEvalPython") == 1, text
    assert "PartitionFilters: [isnotnull(income" in text, text  # other filters still reach the files
    assert re.search(r"PushedFilters: \[[^\]]*LessThan\(`?day\.of`?,2\)", text), text
    found = {row.x: row.prediction for row in scored.repartition(7).select("x", "prediction").collect()}
    assert found == expected
    assert likely.count() == sum(
        found[row.x] == "high" for row in frame.where("income = 'low' and `day.of` < 2").collect()
    )


def test_in_sql_the_model_is_a_function(
    spark: SparkSession, model: TrainedModel, frame: DataFrame, expected: dict[float, Any]
) -> None:
    spark.udf.register("income", model.predict_udf())
    frame.createOrReplaceTempView("people")
    found = spark.sql("SELECT x, income(x, hours) AS a, income(struct(*)) AS b FROM people").collect()
    assert {row.x: row.a for row in found} == {row.x: row.b for row in found} == expected
    both = model.predict_udf("prediction", "probability")(F.struct("hours", "x"))
    (row,) = frame.where("hours is not null").select("x", both.alias("scored")).limit(1).collect()
    assert row.scored.prediction == expected[row.x]
    assert sum(row.scored.probability) == pytest.approx(1)
    assert model.classes[int(np.argmax(row.scored.probability))] == row.scored.prediction


@pytest.mark.long
def test_what_does_not_fit_the_function_is_named(spark: SparkSession, model: TrainedModel, frame: DataFrame) -> None:
    with pytest.raises(DataError, match=r"takes 2 columns in this order: x, hours; got 3"):
        model.predict_udf()("x", "hours", "income")
    spark.udf.register("income", model.predict_udf("probability"))
    frame.createOrReplaceTempView("people")
    for call, message in (
        ("income(x)", "takes 2 columns in this order: x, hours; got 1"),
        ("income(struct(x))", "column 'hours' is not in the data"),
        ("income(x, income)", "column 'hours' has type"),
    ):
        with pytest.raises(PySparkException, match=message):
            spark.sql(f"SELECT {call} FROM people").collect()


def test_a_stream_is_scored_as_its_files_arrive(
    spark: SparkSession, model: TrainedModel, frame: DataFrame, expected: dict[float, Any], tmp_path: Path
) -> None:
    source, files = tmp_path / "in", tmp_path / "out"
    parts = frame.select("x", "hours").randomSplit([0.5, 0.5], seed=1)
    parts[0].write.parquet(f"{source}/a")
    stream = spark.readStream.schema(parts[0].schema).parquet(f"{source}/*")
    scored = model.transform(stream)
    assert scored.isStreaming
    for _ in range(2):  # the second run goes on from the first, with the file that is new
        query = (
            scored.writeStream.format("parquet")
            .option("checkpointLocation", str(tmp_path / "checkpoint"))
            .trigger(availableNow=True)
            .start(str(files))
        )
        assert query.awaitTermination(800)
        if not (source / "b").exists():
            parts[1].write.parquet(f"{source}/b")
    found = spark.read.parquet(str(files)).select("x", "prediction").collect()
    assert len(found) == ROWS
    assert {row.x: row.prediction for row in found} == expected


def test_names_are_told_apart_as_spark_does(spark: SparkSession, model: TrainedModel) -> None:
    rows = spark.createDataFrame(people().slice(0, 3))  # type: ignore[arg-type,type-var]
    for other in ("prediction", "PREDICTION"):
        with pytest.raises(DataError, match="column 'prediction' is in the data already"):
            model.transform(rows.withColumn(other, F.lit(1)))
    with pytest.raises(DataError, match="column 'Prediction' is in the data already"):
        model.transform(rows, "prediction", "Prediction")
    scored = model.transform(rows.withColumn("__sparkdl", F.lit(7)))
    assert scored.columns[-3:] == ["__sparkdl", "prediction", "probability"]
    assert {row["__sparkdl"] for row in scored.select("__sparkdl", "prediction").collect()} == {7}


def test_a_column_of_another_type_is_named(spark: SparkSession, model: TrainedModel) -> None:
    rows = spark.createDataFrame(people().slice(0, 3))  # type: ignore[arg-type,type-var]
    for value, kind in ((F.lit(None), "null"), (F.lit("a"), "string")):
        with pytest.raises(DataError, match=f"column 'x' has type {kind}; the model takes numbers there.*Cast it"):
            model.transform(rows.withColumn("x", value))


def test_int8_weights_predict_on_executors_as_here(spark: SparkSession, frame: DataFrame) -> None:
    spec = DataSpec(("x", "hours"), "income", handle_invalid="skip", scale=0.1)
    net = Sequential((Dense(64), ReLU(), Dense(64), ReLU(), Dense(2)))
    small = sparkdl.fit(people(), net, spec, training=Training(epochs=1), workers=1).quantized()
    assert small.model.constants
    expected = dict(zip(people()["x"].to_pylist(), small.predict(people()).tolist(), strict=True))
    for row in small.transform(frame).select("x", "probability").collect():
        if row.probability is not None:
            np.testing.assert_allclose(row.probability.toArray(), expected[row.x], rtol=1e-5)


@pytest.mark.long
def test_a_layer_whose_module_executors_lack_is_named(
    spark: SparkSession, frame: DataFrame, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = f"layers_{uuid.uuid4().hex}"
    (tmp_path / f"{name}.py").write_text(OWN_LAYER)
    monkeypatch.syspath_prepend(str(tmp_path))  # of this process, and not of Spark's workers
    own = importlib.import_module(name)
    spec = DataSpec(("x", "hours"), "income", handle_invalid="skip")
    model = sparkdl.fit(people(), Sequential((own.Twice(), Dense(2))), spec, training=Training(epochs=1), workers=1)
    with pytest.raises(PySparkException, match=rf"from the module {name}, which this executor lacks.*--py-files"):
        model.transform(frame).collect()
    spark.addArtifacts(str(tmp_path / f"{name}.py"), pyfile=True)
    assert model.transform(frame).where("prediction is not null").count() == ROWS - 1


def test_executors_map_one_file_of_weights(spark: SparkSession) -> None:
    """What is shared again is not sent again, and no worker process holds the arrays in memory of its own."""
    weights = {"w": np.arange(100_000.0)}
    shared = share_once(spark, weights)
    assert share_once(spark, {"w": np.arange(100_000.0)}) is shared

    def where(_: int) -> tuple[float, str]:
        w = shared.value["w"]
        for line in Path("/proc/self/maps").read_text().splitlines():
            start, _, stop = line.split(maxsplit=1)[0].partition("-")
            if int(start, 16) <= w.ctypes.data < int(stop, 16):
                return float(w.sum()), line.split(maxsplit=5)[-1]
        return float(w.sum()), ""

    found = set(spark.sparkContext.parallelize(range(4), 4).map(where).collect())
    ((total, path),) = found
    assert total == weights["w"].sum()
    assert Path(path).is_file()


def test_by_way_of_pandas_as_in_spark_4_0(
    model: TrainedModel, frame: DataFrame, expected: dict[float, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sparkdl.api.inference.scoring.arrow_function", pandas_function)
    scored = model.transform(frame).select("x", "prediction", "probability").collect()
    assert {row.x: row.prediction for row in scored} == expected
    for row in scored:
        assert (row.probability is None) == (row.prediction is None)
        assert row.probability is None or model.classes[row.probability.argmax()] == row.prediction
