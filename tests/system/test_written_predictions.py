"""Input and output files of the predict command."""

from __future__ import annotations

import json
from pathlib import Path

import pyarrow as pa
import pyarrow.dataset as ds
import pyarrow.parquet as pq
import pytest
from pyspark.errors import PySparkException
from pyspark.sql import SparkSession
from pyspark.sql import functions as F

import sparkdl
from sparkdl import DataSpec, Training
from sparkdl.apps.tabular.preset import TabularModelPreset
from sparkdl.cli._output import PredictionOutputOptions
from sparkdl.cli.job import train
from sparkdl.cli.predicting import read_with_training_schema, write_predictions
from sparkdl.config import from_dict
from sparkdl.data import Category
from sparkdl.errors import ConfigError, TrainingError


def test_csv_is_scored_with_training_types_and_written(spark: SparkSession, tmp_path: Path) -> None:
    """In training codes were text and shops numbers; today all codes look like numbers, and a shop is missing."""
    table = pa.table(
        {"code": ["07", "x1", "08", "07"] * 8, "shop": [1, 2, 3, 4] * 8, "y": ["no", "yes", "no", "no"] * 8}
    )
    spec = DataSpec(("code", "shop"), "y", columns={"shop": Category()})
    recipe = TabularModelPreset({"hidden": 8, "members": 2, "dim": 4})
    model = sparkdl.fit(table, recipe, spec, training=Training(epochs=1), workers=1)
    (tmp_path / "today.csv").write_text("id;day;code;shop\n1;a;07;1\n2;a;08;?\n3;b;07;3\n")
    rows = read_with_training_schema(model.data, spark, str(tmp_path / "today.csv"), options={"sep": ";"})
    expected = model.predict(pa.table({"code": ["07", "08", "07"], "shop": [1, None, 3]}))

    out = tmp_path / "scored"
    write_predictions(
        model.transform(rows),
        rows.columns,
        PredictionOutputOptions(str(out), keep=("day", "id"), partition_by=("day",)),
    )
    actual = ds.dataset(out, partitioning="hive").to_table().sort_by("id")
    assert set(actual.column_names) == {"id", "prediction", "probability", "day"}
    assert actual["probability"].to_pylist() == [pytest.approx(p, rel=1e-5) for p in expected]
    assert actual["prediction"].to_pylist() == [model.classes[p.argmax()] for p in expected]

    today = model.transform(rows).where("day = 'b'").withColumn("id", F.lit(9))
    again = PredictionOutputOptions(str(out), keep=("day", "id"), partition_by=("day",), overwrite=True)
    write_predictions(today, rows.columns, again)  # the other day's folder stays
    assert sorted(ds.dataset(out, partitioning="hive").to_table()["id"].to_pylist()) == [1, 2, 9]
    with pytest.raises(ConfigError, match=r"day=a.* 'id'"):
        write_predictions(today, rows.columns, PredictionOutputOptions(str(out), partition_by=("id",), overwrite=True))

    write_predictions(
        model.transform(rows),
        rows.columns,
        PredictionOutputOptions(str(tmp_path / "csv"), "csv", {"sep": "|"}, keep=("id",)),
    )
    lines = [line for file in (tmp_path / "csv").glob("*.csv") for line in file.read_text().splitlines()]
    assert lines[0] == "id|prediction|probability"
    assert json.loads(lines[1].split("|")[2].strip('"').replace('\\"', '"')) == pytest.approx(expected[0], rel=1e-5)


@pytest.mark.long
def test_csv_files_are_read_as_in_training(spark: SparkSession, tmp_path: Path) -> None:
    """A model stores its reader options, but no storage credentials."""
    lines = [f"{i};{i % 7 / 7:.3f};{'yes' if i % 7 > 3 else 'no'}".replace(".", ",") for i in range(60)]
    (tmp_path / "rows.csv").write_text("\n".join(["id;x;y", *lines]))
    options = {"sep": ";", "locale": "de", "fs.s3a.secret.key": "hidden"}
    data = {"train": str(tmp_path / "rows.csv"), "features": ["id"], "label": "y", "options": options}
    config = from_dict(
        {
            "data": data,
            "model": {"name": "mlp"},
            "training": {"epochs": 1, "dashboard": False},
            "output": {"model": str(tmp_path / "model")},
        }
    )
    train(config, spark)
    model = sparkdl.load(str(tmp_path / "model"))
    assert model.data.csv == {"sep": ";", "locale": "de"}
    assert read_with_training_schema(model.data, spark, data["train"]).columns == ["id", "x", "y"]
    assert read_with_training_schema(model.data, spark, data["train"], options={"sep": ","}).columns == ["id;x;y"]


@pytest.mark.long
def test_tolerant_model_predicts_null_for_invalid_rows(spark: SparkSession) -> None:
    table = pa.table({"x": [[0.0, 1.0], [1.0, 0.0]] * 20, "y": [0, 1] * 20})
    model = sparkdl.fit(table, "mlp", DataSpec(("x",), "y"), training=Training(epochs=1), workers=1)
    rows = spark.createDataFrame([([1.0, 0.0],), (None,)], "x array<double>").coalesce(1)
    with pytest.raises(PySparkException, match=r"Fix the data, or use model\.with_invalid_rows_allowed\(\)"):
        model.transform(rows).collect()
    actual = model.with_invalid_rows_allowed().transform(rows).collect()
    assert [row.x is None for row in actual] == [row.prediction is None for row in actual] == [False, True]


def test_failed_overwrite_keeps_old_predictions(spark: SparkSession, tmp_path: Path) -> None:
    out = str(tmp_path / "scored")
    old = spark.range(3, numPartitions=1).withColumn("prediction", F.lit(0.5))
    write_predictions(old, ["id"], PredictionOutputOptions(out))
    with pytest.raises(ConfigError, match="Choose another output path, or pass --overwrite"):
        write_predictions(old, ["id"], PredictionOutputOptions(out))
    broken = old.withColumn("prediction", F.expr("IF(id < 0, 0, raise_error('broken'))"))
    with pytest.raises(TrainingError, match="broken"):
        write_predictions(broken, ["id"], PredictionOutputOptions(out, overwrite=True))
    assert pq.read_table(out).num_rows == 3
    write_predictions(
        spark.read.parquet(out).where("id = 1"), ["id"], PredictionOutputOptions(out, overwrite=True)
    )  # from the very same files
    assert pq.read_table(out)["id"].to_pylist() == [1]
    assert [entry.name for entry in tmp_path.iterdir()] == ["scored"]
