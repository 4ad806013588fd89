"""Tabular training and scoring on Spark, compared with a single process."""

from __future__ import annotations

import datetime as dt
import json
import shutil
from decimal import Decimal
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from pyspark.sql import SparkSession

import sparkdl
from sparkdl import DataSpec, Training
from sparkdl._base.versions import create_dataframe
from sparkdl.api.sources import materialize_shards
from sparkdl.apps.tabular.preset import TabularModelPreset
from sparkdl.cli import job
from sparkdl.cli.predicting import read_with_training_schema
from sparkdl.config import from_dict, load
from sparkdl.data import Categories, Category, Number, Sequence
from sparkdl.data.spark.files import read_files
from sparkdl.errors import DataError
from sparkdl.optim import AdaGrad
from sparkdl.strategies import AllReduce, Strategy, TreeAggregate

ROOT = Path(__file__).resolve().parents[2]
SPEC = DataSpec(
    ("age", "job", "id", "price", "since", "born", "basket", "past"),
    "y",
    columns={"id": Category(), "basket": Categories(length=3), "past": Sequence(length=4)},
    numbers=Number(scale="bins"),
)


def customers(rows: int) -> pa.Table:
    rng = np.random.default_rng(3)
    job = [None if i % 7 == 0 else f" {'abc'[i % 3]} " for i in range(rows)]
    return pa.table(
        {
            "age": pa.array(rng.integers(18, 80, rows), pa.int32(), mask=rng.random(rows) < 0.1),
            "job": job,
            "id": pa.array([2**53 + i % 5 for i in range(rows)]),
            "price": pa.array(
                [Decimal(int(cents)) / 100 for cents in rng.integers(0, 9999, rows)], pa.decimal128(10, 2)
            ),
            "since": pa.array(rng.integers(0, 10**9, rows) * 10**6).cast(pa.timestamp("us", "UTC")),
            "born": pa.array([dt.date(1950 + i % 50, 1 + i % 12, 1 + i % 28) for i in range(rows)]),
            "basket": [None if i % 5 == 0 else ["milk", "tea", None, "rum"][: i % 5] for i in range(rows)],
            "past": [[float(i % 9), None, 2.0, 3.0, 4.0][: i % 6] for i in range(rows)],
            "y": pa.array(["no", "yes"]).take(pa.array(rng.integers(0, 2, rows))),
        }
    )


@pytest.mark.versions
def test_spark_and_local_encoding_and_predictions_match(spark: SparkSession) -> None:
    spark.conf.set("spark.sql.session.timeZone", "UTC")
    table = customers(300)
    frame = create_dataframe(spark, table)  # type: ignore[arg-type,type-var]
    recipe, settings = (
        TabularModelPreset({"hidden": 8, "members": 2, "dim": 4}),
        {"strategy": AllReduce(), "workers": 2},
    )
    model = sparkdl.fit(table, recipe, SPEC, training=Training(epochs=1), **settings)  # type: ignore[arg-type]
    spec = recipe.apply_preprocessing_defaults(SPEC, False)
    with materialize_shards(frame.repartition(2), spec, workers=2) as (_, shards):
        assert shards.info.preprocess.to_json() == model.data.preprocess.to_json()
        assert shards.info.checksum == model.data.checksum
    scored = model.transform(frame).toPandas()
    expected = model.predict(table)
    np.testing.assert_allclose(np.stack(scored["probability"].to_list()), expected, rtol=1e-5)
    assert scored["prediction"].tolist() == np.array(model.classes)[expected.argmax(axis=1)].tolist()
    assert model.evaluate(frame) == pytest.approx(model.evaluate(table))
    with pytest.raises(DataError, match=r"'job' .*whole numbers.* strings"):
        model.transform(frame.drop("job").withColumnRenamed("id", "job").withColumn("id", frame["age"]))


def test_a_short_configuration_trains_on_a_csv_file_and_scores_it(spark: SparkSession, tmp_path: Path) -> None:
    lines = (ROOT / "conf" / "income.toml").read_text().splitlines()
    assert sum(bool(line) and not line.startswith("#") for line in lines) <= 15
    small: dict[str, Any] = {
        "model.name": "tabular",
        "model.hidden": 8,
        "training.epochs": 1,
        "strategy.name": "allreduce",
    }
    places = {"output.model": tmp_path / "model", "data.test": ROOT / "data/income/test.csv"}
    config = load(ROOT / "conf" / "income.toml", [f"{key}={value}" for key, value in (small | places).items()])
    outcome = job.train(config, spark)
    assert outcome.metrics["test.accuracy"] > 0.76  # what always answering "<=50K" gets
    raw = read_files(spark, str(ROOT / "data/income/test.csv"))
    scored = sparkdl.load(str(tmp_path / "model")).transform(raw).select("income", "prediction").toPandas()
    assert len(scored) == 2000
    assert (scored["income"] == scored["prediction"]).mean() == pytest.approx(outcome.metrics["test.accuracy"])


def test_missing_markers_keep_csv_columns_numeric(spark: SparkSession, tmp_path: Path) -> None:
    """Spark's schema inference would make these columns strings."""
    gaps = [
        ("NA" if i % 9 == 2 else i / 4, i % 5, "?" if i % 8 == 1 else i, "NA" if i == 55 else i % 7) for i in range(60)
    ]
    path = str(tmp_path / "rows.csv")
    Path(path).write_text("\n".join(["x,code,whole,y", *(",".join(map(str, row)) for row in gaps)]))
    data = {"train": path, "features": ["x", "code", "whole"], "label": "y", "handle_invalid": "skip"}
    model = {"name": "tabular", "hidden": 8}
    config = from_dict({"data": data, "model": model, "loss": "mse", "training": {"epochs": 1, "workers": 1}})
    rows, _, _ = job.open_splits(config.data, spark)
    assert dict(rows.dtypes) == {"x": "double", "code": "int", "whole": "int", "y": "int"}
    assert rows.where("x IS NULL").count() == 7
    actual, alone = (job.train(config, session).model for session in (spark, None))
    assert actual.data.preprocess.to_json() == alone.data.preprocess.to_json()
    assert actual.evaluate(read_with_training_schema(actual.data, spark, path)) == pytest.approx(
        actual.evaluate(path), rel=1e-4
    )


def test_identifiers_beyond_64_bits_stay_text(spark: SparkSession, tmp_path: Path) -> None:
    """As floats, distinct identifiers would collide."""
    path, first = str(tmp_path / "rows.csv"), 12345678901234567890123
    Path(path).write_text("\n".join(["id,y", *(f"{first + i},{i}" for i in range(9)), "NA,1"]))
    config = from_dict({"data": {"train": path, "features": ["id"], "label": "y"}, "model": {"name": "tabular"}})
    rows, _, _ = job.open_splits(config.data, spark)
    assert dict(rows.dtypes)["id"] == "string"


@pytest.mark.parametrize("strategy", [TreeAggregate(), AllReduce(shard_tables=True)], ids=["tree", "sharded"])
def test_sparse_embedding_updates_match_one_worker(spark: SparkSession, strategy: Strategy) -> None:
    """Updates pass through the driver or between ranks. test_working_set.py compares more strategies on threads."""
    rng = np.random.default_rng(0)
    item = rng.permutation(10_000) % 8_000
    table = pa.table({"item": [f"i{i}" for i in item], "x": rng.normal(size=len(item)), "y": item % 2})
    spec, known = DataSpec(("item", "x"), "y", min_category_count=1), list[bool]()
    training = Training(epochs=1, batch_size=900, steps_per_epoch=4, dtype="float64")
    settings: dict[str, Any] = {"optimizer": AdaGrad(0.05), "training": training}
    settings["on_start"] = lambda task: known.append(task.sparse_embeddings is not None)
    expected = sparkdl.fit(table, "wide_deep", spec, workers=1, **settings)
    frame = spark.createDataFrame(table)  # type: ignore[arg-type,type-var]
    actual = sparkdl.fit(frame, "wide_deep", spec, workers=2, strategy=strategy, **settings)
    assert known == [True, True]
    np.testing.assert_allclose(actual.params, expected.params, rtol=0, atol=1e-10)


def test_embedding_checkpoints_are_incremental(spark: SparkSession, tmp_path: Path) -> None:
    """Resuming from an incremental checkpoint gives bitwise identical weights."""
    rng = np.random.default_rng(0)
    table = pa.table({"item": [f"i{i}" for i in rng.permutation(9_000)], "y": rng.integers(0, 2, 9_000)})
    frame = spark.createDataFrame(table)  # type: ignore[arg-type,type-var]
    plan = sparkdl.CheckpointPlan(str(tmp_path), every_steps=1, keep_last=9)
    training = Training(epochs=1, batch_size=500, steps_per_epoch=5)
    settings: dict[str, Any] = {"strategy": AllReduce(), "workers": 2, "training": training, "checkpoints": plan}
    spec = DataSpec(("item",), "y", min_category_count=1)
    expected = sparkdl.fit(frame, "wide_deep", spec, **settings)
    folders = [tmp_path / f"step-{step:08d}" for step in range(1, 6)]
    states = [json.loads((folder / "state.json").read_text()) for folder in folders]
    assert [state.get("builds_on", {}).get("name") for state in states[:3]] == [None, "step-00000001", "step-00000001"]
    sizes = [(folder / "state.safetensors").stat().st_size for folder in folders]
    assert sizes[1] < sizes[0] / 3
    for folder in folders[3:]:
        shutil.rmtree(folder)
    actual = sparkdl.fit(frame, "wide_deep", spec, **settings)
    assert actual.params.tobytes() == expected.params.tobytes()
