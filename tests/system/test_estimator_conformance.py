"""Spark ML conventions. Each conformance test runs on MLlib's LogisticRegression too, which serves as the oracle."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from pyspark.errors import IllegalArgumentException
from pyspark.ml.classification import LogisticRegression, MultilayerPerceptronClassifier
from pyspark.ml.evaluation import MulticlassClassificationEvaluator
from pyspark.ml.feature import OneHotEncoder, StringIndexerModel, VectorAssembler
from pyspark.ml.linalg import Vectors
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from sparkdl import Training
from sparkdl.errors import ConfigError, DataError, ModelFormatError
from sparkdl.ml import NeuralNetworkClassificationModel, NeuralNetworkClassifier
from sparkdl.nn import Dense
from tests.support.scoring import set_spark_conf

pytestmark = pytest.mark.long

SMALL = {"name": "tabular", "hidden": 4, "members": 2, "dim": 2}


@pytest.fixture(scope="module")
def df(spark: SparkSession) -> DataFrame:
    """Weighted rows with the overlapping classes 1, 2 and 3."""
    rng = np.random.default_rng(0)
    x = rng.normal(size=(150, 2))
    label = 1 + (x @ [[2, 0, -2], [0, 2, -1]] + rng.gumbel(size=(150, 3))).argmax(axis=1)
    rows = [(*x[i].tolist(), float(label[i]), 1.0 + i % 3, "ab"[i % 2]) for i in range(150)]
    return assemble(
        spark.createDataFrame(rows, ["u", "v", "label", "w", "city"]).coalesce(1).localCheckpoint(), "u", "v"
    )


def assemble(df: DataFrame, *columns: str) -> DataFrame:
    return VectorAssembler(inputCols=list(columns), outputCol="features").transform(df.drop("features"))


def collect(df: DataFrame, name: str) -> np.ndarray:
    return np.array([row[0] for row in df.select(name).collect()])


@pytest.fixture(scope="module")
def models(df: DataFrame) -> dict[str, Any]:
    """Both estimators minimize the same convex objective. Column params use a different case than the data."""
    params: dict[str, Any] = {"featuresCol": "Features", "labelCol": "LABEL", "weightCol": "W", "tol": 1e-9}
    ours = NeuralNetworkClassifier(network=Dense(3), solver="l-bfgs", numWorkers=1, **params)
    theirs = LogisticRegression(maxIter=60, weightCol="w", tol=1e-9).fit(df)  # MLlib's fit needs exact names
    return {"mllib": theirs.setFeaturesCol("Features"), "sparkdl": ours.fit(df)}


@pytest.fixture(params=["mllib", "sparkdl"])
def model(request: pytest.FixtureRequest, models: dict[str, Any]) -> Any:
    return models[request.param].copy()


def test_probabilities_and_log_loss_match_mllib(models: dict[str, Any], df: DataFrame) -> None:
    theirs, ours = (model.transform(df) for model in models.values())
    assert sorted(ours.dtypes) == sorted(theirs.dtypes)
    np.testing.assert_allclose(collect(ours, "probability"), collect(theirs, "probability"), atol=2e-3)
    log_loss = MulticlassClassificationEvaluator(metricName="logLoss", weightCol="w")
    actual = log_loss.evaluate(ours)
    assert actual == pytest.approx(log_loss.evaluate(theirs), abs=1e-5)
    assert actual == pytest.approx(models["sparkdl"].evaluate(df)["loss"], abs=1e-5)


@pytest.mark.parametrize("thresholds", [[1.0, 1.0, 1.0, 1.0], [1.0, 0.9, 0.01, 0.5]], ids=["equal", "skewed"])
def test_single_row_methods_match_transform(model: Any, df: DataFrame, thresholds: list[float]) -> None:
    assert (model.numClasses, model.numFeatures) == (4, 2)
    for row in model.setThresholds(thresholds).transform(df).collect()[:15]:
        assert model.predict(row.features) == row.prediction == np.argmax(row.probability.toArray() / thresholds)
        np.testing.assert_allclose(model.predictProbability(row.features), row.probability, atol=1e-6)
        exp = np.exp(model.predictRaw(row.features).toArray())
        np.testing.assert_allclose(exp / exp.sum(), row.probability, atol=1e-6)


def test_column_setters_take_effect(model: Any, df: DataFrame) -> None:
    expected = collect(model.transform(df), "prediction")
    decoy = assemble(df.withColumn("other", F.col("features")), "w", "label")
    scored = model.setFeaturesCol("other").setPredictionCol("y").setProbabilityCol("").transform(decoy)
    assert {*scored.columns} - {*decoy.columns} == {"y", "rawPrediction"}
    np.testing.assert_array_equal(collect(scored, "y"), expected)


def test_case_sensitive_session_requires_exact_names(model: Any, df: DataFrame, spark: SparkSession) -> None:
    with set_spark_conf(spark, "spark.sql.caseSensitive", "true"):
        with pytest.raises((DataError, IllegalArgumentException), match="Features"):
            model.transform(df)
        assert "prediction" in model.setFeaturesCol("features").transform(df).columns


def test_invalid_use_is_rejected(model: Any, df: DataFrame) -> None:
    with pytest.raises((DataError, IllegalArgumentException), match="already exists"):
        model.transform(df.withColumn("prediction", F.lit(1.0)))
    for thresholds in ([0.5, 0.5], [1.0, -1.0, 1.0, 1.0]):
        with pytest.raises((ConfigError, IllegalArgumentException), match="thresholds"):
            model.setThresholds(thresholds).transform(df)


def test_params_survive_saving(model: Any, df: DataFrame, tmp_path: Path) -> None:
    model.setFeaturesCol("other").setThresholds([1.0, 0.9, 0.01, 0.5]).save(str(tmp_path / "model"))
    loaded, renamed = type(model).load(str(tmp_path / "model")), df.withColumnRenamed("features", "other")
    assert loaded.transform(renamed).collect() == model.transform(renamed).collect()
    assert loaded.transform(renamed.where("u > 99")).collect() == []


def test_metadata_version_is_checked(models: dict[str, Any], tmp_path: Path) -> None:
    models["sparkdl"].save(tmp_path / "model")
    file = tmp_path / "model/metadata/part-00000"
    metadata = json.loads(file.read_text())
    file.write_text(json.dumps(metadata | {"format_version": 99}))
    with pytest.raises(ModelFormatError, match="99"):
        NeuralNetworkClassificationModel.load(str(tmp_path / "model"))
    del metadata["format_version"], metadata["defaultParamMap"]["indexByLabel"]
    file.write_text(json.dumps(metadata))
    old = NeuralNetworkClassificationModel.load(str(tmp_path / "model"))
    assert (old.labels, len(old.predictProbability(Vectors.dense(0, 0)))) == ((1, 2, 3), 3)


def test_reordered_assembler_inputs_are_rejected(models: dict[str, Any], df: DataFrame) -> None:
    model = models["sparkdl"]
    fine_tune = NeuralNetworkClassifier(featuresCol="Features", network=Dense(3), initialModel=model).fit
    for call in (model.transform, model.evaluate, model.trained.transform, fine_tune):
        with pytest.raises(DataError, match="Entry 0 of the vector column 'Features' is 'v', but it was 'u'"):
            call(assemble(df, "v", "u"))
    renamed = assemble(df.withColumnRenamed("u", "new_u"), "new_u", "v")
    np.testing.assert_array_equal(*(collect(model.transform(rows), "probability") for rows in (renamed, df)))


def test_reranked_string_indexer_is_rejected(df: DataFrame) -> None:
    def index(labels: str = "ab", cities: str = "ab", one_hot: str = "ab") -> DataFrame:
        rows = df
        for name, order in (("y", labels), ("c", cities), ("h", one_hot)):
            rows = StringIndexerModel.from_labels(list(order), "city", name).transform(rows)
        return assemble(OneHotEncoder(inputCol="h", outputCol="hot").fit(rows).transform(rows), "u", "c", "hot")

    estimator = NeuralNetworkClassifier(labelCol="y", network=SMALL, maxIter=1, numWorkers=1)
    model = estimator.fit(index())
    estimator.setInitialModel(model)
    with pytest.raises(DataError, match="Index 0 in column 'y' means 'b', but it meant 'a'"):
        estimator.fit(index(labels="ba"))
    for call in (estimator.fit, model.transform):
        with pytest.raises(DataError, match=r"Index 0 in column 'features' \(entry 'c'\) means 'b'"):
            call(index(cities="ba"))
    with pytest.raises(DataError, match="is 'hot_b', but it was 'hot_a'"):
        model.transform(index(one_hot="ba"))
    assert estimator.fit(index(labels="abc", cities="abc")).numClasses == 3


@pytest.mark.versions
def test_binary_cross_entropy_with_explicit_default_training(df: DataFrame, tmp_path: Path) -> None:
    binary = df.withColumn("label", (F.col("u") > 0).cast("double"))
    training = Training(epochs=10, batch_size=32)
    estimator = NeuralNetworkClassifier(loss="binary_cross_entropy", training=training, numWorkers=1)
    estimator.fit(binary).save(str(tmp_path / "model"))
    model = NeuralNetworkClassificationModel.load(str(tmp_path / "model"))
    assert model.summary.totalIterations == 10
    rows = model.transform(binary).collect()
    assert np.mean([row.prediction == row.label for row in rows]) > 0.9
    for row in rows[:10]:
        assert row.probability[1] == pytest.approx(1 / (1 + np.exp(-row.rawPrediction[1])), abs=1e-5)
        assert model.predict(row.features) == row.prediction == np.argmax(row.probability)


def test_accepts_multilayer_perceptron_params(df: DataFrame) -> None:
    params: dict[str, Any] = {"layers": [2, 3, 4], "maxIter": 20, "tol": 1e-6, "blockSize": 128, "seed": 1}
    theirs = MultilayerPerceptronClassifier(**params).fit(df)
    ours = NeuralNetworkClassifier(**params, numWorkers=1).fit(df)
    assert (ours.trained.params.size, ours.getLayers()) == (len(theirs.weights), theirs.getLayers())
    log_loss = MulticlassClassificationEvaluator(metricName="logLoss")
    assert log_loss.evaluate(ours.transform(df)) == pytest.approx(log_loss.evaluate(theirs.transform(df)), abs=0.05)
    with NeuralNetworkClassifier(solver="l-bfgs").prepare_fit(df) as arguments:
        assert (arguments["net"], arguments["training"].epochs) == ("mlp", 100)
    invalid: dict[str, Any] = {
        r"start with the number of features \(2\)": {"layers": [5, 4]},
        "cannot be combined with optimizer": {"solver": "l-bfgs", "optimizer": "adam"},
        "tol requires": {"tol": 0.1},
        "Set only one": {"layers": [2, 4], "network": "mlp"},
    }
    for message, options in invalid.items():
        with pytest.raises(ConfigError, match=message):
            NeuralNetworkClassifier(**options).fit(df)
