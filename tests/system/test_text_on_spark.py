"""Text and sparse vector columns on Spark: fits, Connect, estimators and retraining."""

import subprocess
import sys

import numpy as np
import pandas as pd
import pytest
from pyspark.ml.feature import HashingTF, Tokenizer
from pyspark.ml.linalg import Vectors

import sparkdl
from sparkdl.api.sources import materialize_shards
from sparkdl.config import from_dict
from sparkdl.data import SparseVector, Text
from sparkdl.lake import retrain
from sparkdl.ml import NeuralNetworkClassifier
from tests.support.pretrained import GOLDEN
from tests.support.spark_processes import FREE_CONNECT_PORT, ROOT, environment
from tests.support.text_on_spark import PATH, check_spark_matches_threads

pytestmark = pytest.mark.long


def test_spark_matches_threads(spark):
    check_spark_matches_threads(spark)


def test_connect_matches_threads(tmp_path):
    pytest.importorskip("grpc")
    command = [sys.executable, "-m", "tests.support.text_on_spark"]
    env = environment(SPARK_LOCAL_DIRS=str(tmp_path), USER="client", PYTHONPATH=str(ROOT))
    done = subprocess.run(
        command, env=env | FREE_CONNECT_PORT, cwd=tmp_path, capture_output=True, text=True, timeout=800
    )
    assert done.returncode == 0, done.stderr[-5000:]


def test_hashing_tf_vectors_stay_sparse(spark):
    words = Tokenizer(inputCol="text", outputCol="words").transform(spark.read.parquet(PATH))
    df = HashingTF(inputCol="words", outputCol="features").transform(words)
    model = NeuralNetworkClassifier(labelCol="intent", maxIter=3, numWorkers=1).fit(df).trained
    assert model.data.preprocess.column_kinds == {"features": SparseVector(1 << 18)}
    scored = model.transform(df).select("prediction", "intent").collect()
    assert np.mean([row.prediction == row.intent for row in scored]) > 0.9
    with materialize_shards(df, model.data.spec, workers=1) as (_, shards):
        assert shards.handles[0].train.bytes < 200 * shards.info.train_rows


def test_dense_and_sparse_vectors_encode_alike_and_invalid_ones_are_skipped(spark):
    rows = pd.DataFrame({"v": [[0.0, 2.0, 0.0], [0.0, 0.0, 0.0]] * 20, "y": [0, 1] * 20})
    model = sparkdl.fit(rows, "mlp", sparkdl.DataSpec("v", "y", columns={"v": SparseVector(3)}), workers=1)
    valid = [Vectors.dense(0, 2, 0), None, Vectors.sparse(3, {1: 2}), Vectors.sparse(3, {})]
    invalid = [Vectors.sparse(4, {1: 2}), Vectors.dense(0, np.nan, 0)]
    df = spark.createDataFrame([(v,) for v in valid + invalid], ["v"]).coalesce(1)
    scored = [
        row.probability for row in model.with_invalid_rows_allowed().transform(df, output_types="plain").collect()
    ]
    np.testing.assert_allclose(scored[:4], model.predict(rows[:4]), atol=1e-6)
    assert scored[4:] == [None, None]


def test_saved_estimator_model_includes_its_encoder(spark, tmp_path):
    df = spark.createDataFrame(pd.read_parquet(PATH).sample(40, random_state=0)).coalesce(1).localCheckpoint()
    data = {"columns": {"text": {"kind": "text", "encoder": str(GOLDEN / "bert")}}}
    model = NeuralNetworkClassifier(featuresCol="text", labelCol="intent", data=data, maxIter=1, numWorkers=1).fit(df)
    model.save(str(tmp_path / "model"))
    assert type(model).load(str(tmp_path / "model")).transform(df).collect() == model.transform(df).collect()


def test_retraining_continues_a_text_model_without_reporting_unseen_categories(spark, tmp_path):
    pd.read_parquet(PATH).assign(day=[1, 2, 3, 4] * 100).to_parquet(tmp_path / "lake", partition_cols=["day"])
    sections = {
        "data": {"features": ["text"], "label": "intent"},
        "lake": {"path": "lake", "partition": "day", "type": "int"},
        "training": {"epochs": 1, "workers": 1},
        "registry": {"path": "registry", "name": "intents"},
    }
    config = from_dict(sections, folder=str(tmp_path))
    assert [retrain(config, day, spark=spark).decision for day in "34"] == ["promoted"] * 2
    newest = max(tmp_path.glob("registry/**/checks.txt"))
    assert "text has unseen values" not in newest.read_text(encoding="utf-8")
    assert sparkdl.load(newest.parents[1] / "model").data.preprocess.column_kinds == {"text": Text()}
