"""Scoring on Spark with `transform`, SQL functions and streams."""

from __future__ import annotations

import gc
import importlib
import re
import subprocess
import sys
import time
import uuid
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pyspark.errors import PySparkException
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

import sparkdl
from sparkdl import DataSpec, TrainedModel, Training
from sparkdl._base.versions import create_dataframe
from sparkdl.backends.spark.broadcast import broadcast_cached
from sparkdl.data import Category
from sparkdl.errors import DataError
from sparkdl.nn import Dense, ReLU, Sequential
from tests.support.spark_processes import environment

ROWS = 60
CUSTOM_LAYER = """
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
    """Create two features, with a missing value in row 7, and a column that the model does not use."""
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
    """Read the rows from Parquet, which exercises Spark's columnar batches."""
    path = str(tmp_path_factory.mktemp("people") / "rows")
    pq.write_to_dataset(people(), path, partition_cols=["income"])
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
    rows = scored.repartition(2).collect()
    assert {row.x: row.prediction for row in rows} == expected
    assert likely.count() == sum(row.prediction == "high" and row.income == "low" and row["day.of"] < 2 for row in rows)


def test_sql_function_accepts_columns_or_a_struct(
    spark: SparkSession, model: TrainedModel, frame: DataFrame, expected: dict[float, Any]
) -> None:
    spark.udf.register("income", model.predict_udf())
    frame.createOrReplaceTempView("people")
    actual = spark.sql("SELECT x, income(x, hours) AS a, income(struct(*)) AS b FROM people").collect()
    assert {row.x: row.a for row in actual} == {row.x: row.b for row in actual} == expected
    both = model.predict_udf("prediction", "probability")(F.struct("hours", "x"))
    row = frame.where("hours is not null").select("x", both.alias("scored")).collect()[0]
    assert row.scored.prediction == expected[row.x]
    assert sum(row.scored.probability) == pytest.approx(1)
    assert model.classes[int(np.argmax(row.scored.probability))] == row.scored.prediction


@pytest.mark.long
def test_sql_function_rejects_wrong_arguments(spark: SparkSession, model: TrainedModel, frame: DataFrame) -> None:
    with pytest.raises(DataError, match=r"takes 2 columns in this order: x, hours; got 3"):
        model.predict_udf()("x", "hours", "income")
    for swapped in (("hours", "x"), (frame.hours, F.col("x"))):
        with pytest.raises(DataError, match="x, hours; got hours, x"):
            model.predict_udf()(*swapped)
    spark.udf.register("income", model.predict_udf("probability"))
    frame.coalesce(1).createOrReplaceTempView("people")  # each failed task costs a Python worker
    for call, message in (
        ("income(x)", "takes 2 columns in this order: x, hours; got 1"),
        ("income(struct(x))", "'hours' is not in the data"),
        ("income(x, current_date())", "'hours' has type"),
    ):
        with pytest.raises(PySparkException, match=message):
            spark.sql(f"SELECT {call} FROM people").collect()


def test_a_stream_is_scored_as_its_files_arrive(
    spark: SparkSession, model: TrainedModel, expected: dict[float, Any], tmp_path: Path
) -> None:
    source, files = tmp_path / "in", tmp_path / "out"
    source.mkdir()
    stream = spark.readStream.schema("x double, hours int").parquet(str(source))
    scored = model.transform(stream)
    assert scored.isStreaming
    for start in (0, ROWS // 2):  # the second run resumes from the checkpoint and reads only the new file
        pq.write_table(people().slice(start, ROWS // 2), source / f"{start}.parquet")
        query = (
            scored.writeStream.format("parquet")
            .option("checkpointLocation", str(tmp_path / "checkpoint"))
            .trigger(availableNow=True)
            .start(str(files))
        )
        assert query.awaitTermination(800)
    actual = spark.read.parquet(str(files)).select("x", "prediction").collect()
    assert len(actual) == ROWS
    assert {row.x: row.prediction for row in actual} == expected


def test_output_name_conflicts_ignore_case(spark: SparkSession, model: TrainedModel) -> None:
    rows = create_dataframe(spark, people().slice(0, 3))
    for other in ("prediction", "PREDICTION"):
        with pytest.raises(DataError, match="column 'prediction' already exists"):
            model.transform(rows.withColumn(other, F.lit(1)))
    with pytest.raises(DataError, match="column 'Prediction' already exists"):
        model.transform(rows, "prediction", "Prediction")
    scored = model.transform(rows.withColumn("__sparkdl", F.lit(7)))
    assert scored.columns[-3:] == ["__sparkdl", "prediction", "probability"]
    assert {row["__sparkdl"] for row in scored.select("__sparkdl", "prediction").collect()} == {7}


def test_wrong_column_type_is_rejected(spark: SparkSession, model: TrainedModel) -> None:
    rows = create_dataframe(spark, people().slice(0, 3))
    with pytest.raises(DataError, match="'x' has type date"):
        model.transform(rows.withColumn("x", F.current_date()))


def test_int8_model_predicts_equally_on_executors(spark: SparkSession, frame: DataFrame) -> None:
    spec = DataSpec(("x", "hours"), "income", handle_invalid="skip", scale=0.1)
    net = Sequential((Dense(64), ReLU(), Dense(64), ReLU(), Dense(2)))
    small = sparkdl.fit(people(), net, spec, training=Training(epochs=1), workers=1).quantized()
    assert small.model.constants
    expected = dict(zip(people()["x"].to_pylist(), small.predict(people()).tolist(), strict=True))
    for row in small.transform(frame).select("x", "probability").collect():
        if row.probability is not None:
            np.testing.assert_allclose(row.probability.toArray(), expected[row.x], rtol=1e-5)


@pytest.mark.long
def test_missing_custom_module_is_reported(
    spark: SparkSession, frame: DataFrame, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = f"layers_{uuid.uuid4().hex}"
    (tmp_path / f"{name}.py").write_text(CUSTOM_LAYER)
    monkeypatch.syspath_prepend(str(tmp_path))  # does not affect Spark's workers
    module = importlib.import_module(name)
    spec = DataSpec(("x", "hours"), "income", handle_invalid="skip")
    model = sparkdl.fit(people(), Sequential((module.Twice(), Dense(2))), spec, training=Training(epochs=1), workers=1)
    rows = frame.coalesce(1)  # each failed task costs a Python worker
    with pytest.raises(
        PySparkException, match=rf"from the module {name}, which this executor cannot import.*--py-files"
    ):
        model.transform(rows).collect()
    spark.addArtifacts(str(tmp_path / f"{name}.py"), pyfile=True)
    assert model.transform(rows).where("prediction is not null").count() == ROWS - 1


def test_executors_map_one_file_of_weights(spark: SparkSession) -> None:
    """Equal values are broadcast once, and workers memory-map the same file."""
    weights = {"w": np.arange(100_000.0)}
    shared = broadcast_cached(spark, weights)
    assert broadcast_cached(spark, {"w": np.arange(100_000.0)}) is shared

    def where(_: int) -> tuple[float, str]:
        w = shared.value["w"]
        for line in Path("/proc/self/maps").read_text().splitlines():
            start, _, stop = line.split(maxsplit=1)[0].partition("-")
            if int(start, 16) <= w.ctypes.data < int(stop, 16):
                return float(w.sum()), line.split(maxsplit=5)[-1]
        return float(w.sum()), ""

    actual = set(spark.sparkContext.parallelize(range(4), 4).map(where).collect())
    ((total, path),) = actual
    assert total == weights["w"].sum()
    assert Path(path).is_file()


def test_plain_types_and_unseen_categories(spark: SparkSession) -> None:
    table = pa.table({"city": ["Ulm", "Kiel"] * 4, "y": [3, 7] * 4})
    model = sparkdl.fit(table, Dense(2), DataSpec(("city",), "y"), training=Training(epochs=1), workers=1)
    df = spark.sql("SELECT * FROM VALUES ('Ulm'), ('Bonn') AS t(CITY)").coalesce(1)
    scored = model.transform(df, unseen="unseen", output_types="plain")
    assert [dtype for _, dtype in scored.dtypes] == ["string", "bigint", "array<double>", "array<string>"]
    assert [row.unseen for row in scored.collect()] == [[], ["city"]]
    assert model.measure_unseen_categories(df) == {"city": 0.5}


@pytest.mark.long
def test_thousands_of_classes_fit_into_the_default_heap(spark: SparkSession, tmp_path: Path) -> None:
    """Unsplit, each task's 10,000-row batch would need 800 MB for probabilities and logits."""
    spec, table = DataSpec(("x",), "y"), pa.table({"x": [0.0, 1.0], "y": [0, 1]})
    model = sparkdl.fit(table, Dense(5000), spec, classes=range(5000), training=Training(epochs=1), workers=1)
    spark.range(20_000, numPartitions=2).selectExpr("id % 3 - 1 AS x").write.parquet(str(tmp_path / "rows"))
    scored = model.transform(spark.read.parquet(str(tmp_path / "rows")), raw="raw", output_types="plain")
    rows = scored.select("x", "prediction", F.size("probability")).distinct().collect()
    assert sorted(map(tuple, rows)) == [(x, model.predict_labels([x])[0], 5000) for x in (-1, 0, 1)]


@pytest.mark.long
def test_large_ids_beside_nulls_stay_distinct(spark: SparkSession) -> None:
    table = pa.table({"id": [2**60, 2**60 + 1, None], "y": [0, 1, 0]})
    spec = DataSpec(("id",), "y", columns={"id": Category()})
    model = sparkdl.fit(table, Dense(2), spec, training=Training(epochs=1), workers=1)
    rows = model.transform(create_dataframe(spark, table).coalesce(1)).collect()
    np.testing.assert_allclose([row.probability for row in rows], model.predict(table), rtol=1e-5)


def test_the_file_of_a_dropped_model_leaves_the_scratch_disk(spark: SparkSession) -> None:
    def share(number):
        weights = np.full(10_000, number)
        shared = broadcast_cached(spark, {"w": weights.copy()}, owner=weights)
        read = F.udf(lambda _: int(shared.value["w"][0]), "int")
        return spark.range(1).select(read("id")), Path(shared._broadcast._path)

    used, used_file = share(101)
    dropped_file = share(102)[1]
    assert len(broadcast_cached(spark, {"w": 103})._obsolete) >= 2, "the workers must unmap the files too"
    deadline = time.monotonic() + 120
    while dropped_file.exists() and time.monotonic() < deadline:
        gc.collect()
        spark._jvm.System.gc()
        time.sleep(0.2)
    assert not dropped_file.exists()
    assert used_file.exists()
    assert used.collect()[0][0] == 101


@pytest.mark.long
def test_a_model_that_exceeds_the_heap_names_the_setting() -> None:
    program = """if True:
        import numpy as np
        from pyspark.sql import SparkSession
        from sparkdl.backends.spark.broadcast import broadcast_cached
        spark = SparkSession.builder.master("local[1]").config("spark.driver.memory", "480m").getOrCreate()
        broadcast_cached(spark, {"w": np.random.default_rng(0).random(64 << 20)})
    """
    done = subprocess.run(
        [sys.executable, "-c", program], env=environment(), capture_output=True, text=True, timeout=300
    )
    assert "TrainingError: The heap" in done.stderr
    assert "spark.driver.memory=1g" in done.stderr
