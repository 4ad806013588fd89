"""A threshold holds on Spark, in commands and through scheduled retraining."""

from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl.__main__ import main
from sparkdl.lake import Registry, ServedModel, add_version, erase, monitor, retrain, score_partition

SECTIONS = """
[lake]
path = "lake"
partition = "day"
type = "int"
[registry]
path = "registry"
name = "m"
[monitor]
path = "scores"
[evaluation]
metric = "recall"
margin = 100.0
[window]
policy = "{policy}"
"""


def write_day(number):
    rng = np.random.default_rng(number)
    rows = pd.DataFrame({"id": np.arange(2000) + 2000 * number, "x": rng.normal(size=2000)})
    rows["y"] = np.where(rows.x + rng.normal(size=2000) > 0.7, "fraud", "ok")
    Path(f"lake/day={number}").mkdir(parents=True)
    rows.to_parquet(f"lake/day={number}/rows.parquet")
    return rows


@pytest.fixture
def model(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    spec = sparkdl.DataSpec(("x",), "y", key=("id",))
    plain = sparkdl.fit(write_day(1), "mlp", spec, workers=1, training={"epochs": 3})
    return plain.with_threshold(write_day(2), recall=0.95, positive="fraud")


def test_frames_sql_streams_stages_and_the_command_apply_it(spark, model, tmp_path):
    rows = write_day(3)
    path = str(tmp_path / "lake/day=3")
    df = spark.read.parquet(path)
    expected = model.predict_labels(rows).tolist()
    assert expected != model.with_threshold(None).predict_labels(rows).tolist()
    spark.udf.register("decide", model.predict_udf())
    stream = model.transform(spark.readStream.schema(df.schema).parquet(path)).writeStream
    stream.format("memory").queryName("decisions").trigger(availableNow=True).start().awaitTermination()
    results = [model.transform(df), df.selectExpr("id", "decide(x) AS prediction"), spark.table("decisions")]
    results.append(model.to_stage().transform(df).selectExpr("id", "predictedLabel AS prediction"))
    for result in results:
        assert [row.prediction for row in result.select("id", "prediction").orderBy("id").collect()] == expected
    model.save("model")
    assert main(["predict", "model", path, "scored.parquet"]) == 0
    assert pd.read_parquet("scored.parquet").sort_values("id").prediction.tolist() == expected

    on_spark = model.with_threshold(df, precision=0.7, positive="fraud")
    assert on_spark.threshold == pytest.approx(model.with_threshold(rows, precision=0.7, positive="fraud").threshold)
    (fit,) = model.report(df).fits
    assert fit["performance"]["decision"]["flagged"] == expected.count("fraud")
    assert fit["evaluation"]["mistakes"][0]["key"][0][0] == "id"


@pytest.mark.parametrize("policy", ["adaptive", "holdout"])
def test_retraining_and_erasure_keep_its_goal(spark, model, tmp_path, policy):
    Path("job.toml").write_text(model.settings.to_toml() + SECTIONS.format(policy=policy))
    add_version("job.toml", model, spark=spark)
    registry = Registry.at(str(tmp_path / "registry"), "m")
    rows = write_day(3)
    write_day(4)
    score_partition(ServedModel(registry), "3", str(tmp_path / "scores"), spark=spark)
    measured = monitor("job.toml", "3", spark=spark).observations[-1]
    assert measured.realized == pytest.approx(model.evaluate(rows)["recall"])

    result = retrain("job.toml", "4", spark=spark)
    assert result.decision == "promoted"
    score = result.record["evaluation"]["score"]
    assert score["challenger"] >= 0.95
    assert score["champion"] > 0.85
    production = ServedModel(registry).load_production_model()[1]
    assert production.data.threshold.recall == 0.95
    assert production.threshold != model.threshold

    rows[1:].to_parquet("lake/day=3/rows.parquet")
    erase("job.toml", confirm=True, accept_worse=True, spark=spark)
    version, replacement = ServedModel(registry).load_production_model()
    assert version == "000003"
    assert replacement.data.threshold.recall == 0.95
