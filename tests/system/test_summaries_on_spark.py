"""An encoder-decoder model gives the same answers in SQL, in MLflow and in a job that continues."""

import json
import sys

import pandas as pd
import pytest

import sparkdl
from sparkdl.cli.commands import predict
from sparkdl.errors import SparkdlError
from sparkdl.tracking.mlflow_model import package_model
from tests.support.encoder_decoders import ANSWERS, BART, PROMPTS, SETTINGS
from tests.support.scoring import post_to_mlflow
from tests.support.scoring_ledger import read_ledger, record_batches

pytestmark = pytest.mark.long

ROWS = pd.DataFrame({"prompt": [*PROMPTS, None]}).reset_index(names="id")
EXPECTED = [*json.loads(ANSWERS.read_text(encoding="utf-8"))["beams-long"], None]


@pytest.fixture(scope="module")
def model():
    return sparkdl.from_pretrained(BART).with_generation(**SETTINGS["beams-long"])


@pytest.mark.parametrize("partitions", [1, 7])
def test_sql(model, spark, partitions):
    spark.udf.register("summarize", model.predict_udf())
    rows = spark.createDataFrame(ROWS).repartition(partitions).selectExpr("id", "summarize(prompt)").collect()
    assert [text for _, text in sorted(rows)] == EXPECTED


@pytest.mark.filterwarnings("ignore")  # MLflow's own warnings
def test_mlflow(model, spark, tmp_path, monkeypatch):
    mlflow = pytest.importorskip("mlflow")
    monkeypatch.setattr(sys, "path", [*sys.path])  # MLflow prepends the model's code folder
    monkeypatch.chdir(tmp_path)
    path = str(package_model(model, tmp_path))
    summarize = mlflow.pyfunc.spark_udf(spark, path, env_manager="local")
    rows = spark.createDataFrame(ROWS).coalesce(1).select(summarize("prompt")).collect()
    assert [text for (text,) in rows] == EXPECTED
    request = json.dumps({"dataframe_records": [{"prompt": each} for each in [*PROMPTS, None]]})
    assert post_to_mlflow(mlflow.pyfunc.load_model(path), request, "application/json") == EXPECTED


@pytest.mark.usefixtures("spark")
def test_a_stopped_job_continues(model, tmp_path):
    model.save(tmp_path / "model")
    rows = pd.DataFrame({"prompt": [f"{PROMPTS[row % 12]} {row}" for row in range(320)]})  # equal ones are scored once
    rows.to_parquet(tmp_path / "in.parquet")
    arguments = predict.parse_args([str(tmp_path / name) for name in ("model", "in.parquet", "out")])
    with record_batches(tmp_path / "first", fail_after=200), pytest.raises(SparkdlError, match="the job is stopped"):
        predict.run(arguments)
    with record_batches(tmp_path / "second"):
        predict.run(arguments)
    assert 0 < read_ledger(tmp_path / "second").rows.sum() < 200
    assert pd.read_parquet(tmp_path / "out")["prediction"].tolist() == model.predict_labels(rows).tolist()


def test_the_driver_warns_of_a_truncated_prompt(model, spark, caplog):
    model.transform(spark.createDataFrame([("my card " * 99,)], "prompt string")).collect()
    assert "has over 80 tokens" in caplog.text
