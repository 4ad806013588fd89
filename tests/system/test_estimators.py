"""Fitting, tuning and saving the Spark ML estimators. tests/notebooks covers CrossValidator."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from pyspark.ml import Pipeline, PipelineModel
from pyspark.ml.classification import OneVsRest
from pyspark.ml.evaluation import MulticlassClassificationEvaluator, RegressionEvaluator
from pyspark.ml.functions import vector_to_array
from pyspark.ml.linalg import Vectors
from pyspark.ml.tuning import ParamGridBuilder, TrainValidationSplit, TrainValidationSplitModel
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

import sparkdl
from sparkdl import Callback, EarlyStopping, tuning
from sparkdl.errors import ConfigError, DataError, ModelFormatError, TrainingError
from sparkdl.ml import (
    NeuralNetworkClassificationModel,
    NeuralNetworkClassifier,
    NeuralNetworkRegressionModel,
    NeuralNetworkRegressor,
    NeuralNetworkSearch,
)
from sparkdl.optim import Adam
from tests.support.spark_processes import ROOT

SMALL = {"name": "tabular", "hidden": 8, "members": 2, "dim": 4}
RAW = ["age", "occupation", "capital_gain"]


@pytest.fixture(scope="module")
def income(spark: SparkSession) -> Iterator[DataFrame]:
    table = spark.read.csv(str(ROOT / "data/income/train.csv"), header=True, inferSchema=True)
    df = table.select(*RAW, "income").limit(600).coalesce(2).cache()
    yield df
    df.unpersist()


@pytest.fixture(scope="module")
def points(spark: SparkSession) -> DataFrame:
    """Dense and sparse vectors; `value` is linear in them, `label` one of three classes."""
    rng = np.random.default_rng(1)
    x = rng.normal(size=(240, 3))
    x[::2, 1] = 0
    rows = [
        (
            Vectors.sparse(3, {0: float(a), 2: float(c)}) if i % 2 == 0 else Vectors.dense(a, b, c),
            float(a - 2 * b),
            float(np.argmax((a, b, c))),
            1.0 + i % 2,
            i % 5 == 0,
        )
        for i, (a, b, c) in enumerate(x)
    ]
    df = spark.createDataFrame(rows, ["features", "value", "label", "weight", "held_out"])
    return df.coalesce(1).localCheckpoint()  # else every scan needs a Python worker, which a `take` discards


@pytest.mark.long
def test_classifier_accepts_raw_columns_and_string_labels(income: DataFrame, tmp_path: Path) -> None:
    estimator = NeuralNetworkClassifier(featuresCol=RAW, labelCol="income", network=SMALL, maxIter=2)
    model = estimator.fit(income, {estimator.predictedLabelCol: "guess"})
    assert (model.uid, model.getMaxIter(), model.labels) == (estimator.uid, 2, ("<=50K", ">50K"))
    scored = model.transform(income)
    assert scored.columns == [*income.columns, "prediction", "probability", "rawPrediction", "guess"]
    rows = scored.collect()
    assert {(row.prediction, row.guess) for row in rows} <= {(0.0, "<=50K"), (1.0, ">50K")}
    assert model.summary.totalIterations == len(model.summary.objectiveHistory) == 2
    assert {"reading the data", "training"} <= model.summary.seconds.keys()
    accuracy = np.mean([row.guess == row.income for row in rows])
    assert model.evaluate(income)["accuracy"] == pytest.approx(accuracy)

    label_only = model.copy().setPredictionCol("").setProbabilityCol("").setRawPredictionCol("")
    assert label_only.transform(income).columns == [*income.columns, "guess"]
    assert label_only.setPredictedLabelCol("").transform(income).columns == income.columns
    forced = model.copy({model.thresholds: [1.0, 0.0]}).transform(income)
    assert {row.guess for row in forced.collect()} == {">50K"}
    with pytest.raises(ConfigError, match=r"thresholds .* \(2\); got 3"):
        model.copy({model.thresholds: [1.0] * 3}).transform(income)
    with pytest.raises(DataError, match="column 'guess' already exists"):
        model.transform(income.withColumn("guess", F.lit(1)))

    path = str(tmp_path / "model")
    model.save(path)
    with pytest.raises(ConfigError, match=r"exists. Choose another path, or save with write\(\)\.overwrite\(\)"):
        model.save(path)
    model.write().overwrite().save(f"file:{path}")
    reloaded = NeuralNetworkClassificationModel.load(path)
    assert (reloaded.uid, reloaded.getFeaturesCol(), reloaded.getPredictedLabelCol()) == (model.uid, RAW, "guess")
    assert reloaded.summary == model.summary
    assert reloaded.transform(income).collect() == rows
    with pytest.raises(ModelFormatError, match=r"holds a sparkdl\.ml\.NeuralNetworkClassificationModel, not a"):
        NeuralNetworkRegressionModel.load(path)


@pytest.mark.long
def test_regressor_warm_starts_from_initial_model(points: DataFrame, tmp_path: Path) -> None:
    """Also covers sample weights, validation rows, and arrays in place of vectors."""
    column_params: dict[str, Any] = {"labelCol": "value", "weightCol": "weight", "validationIndicatorCol": "held_out"}
    training = {"maxIter": 20, "optimizer": Adam(0.01), "callbacks": [EarlyStopping(patience=20)]}
    first = NeuralNetworkRegressor(network="mlp", numWorkers=1, **column_params, **training).fit(points)
    assert first.trained.data.valid_rows == 48
    assert "val_loss" in first.summary.history
    scored = first.transform(points)
    error = RegressionEvaluator(labelCol="value", metricName="mse", weightCol="weight").evaluate(scored)
    assert error == pytest.approx(first.evaluate(points)["mse"], rel=1e-5)
    rows = scored.collect()
    assert error < 0.5 * np.var([row.value for row in rows])
    assert first.predict(rows[0].features) == pytest.approx(rows[0].prediction)
    assert first.numFeatures == 3
    arrays = points.withColumn("features", vector_to_array("features"))
    assert [row.prediction for row in first.transform(arrays).collect()] == [row.prediction for row in rows]

    fine_tuner = NeuralNetworkRegressor(
        network="mlp", maxIter=1, stepSize=1e-12, initialModel=first, numWorkers=1, **column_params
    )
    with fine_tuner.prepare_fit(points) as arguments:
        np.testing.assert_array_equal(sparkdl.load(arguments["weights"]).params, first.trained.params)
    fine_tuner.save(str(tmp_path / "estimator"))
    with pytest.raises(ConfigError, match=r"callbacks holds .* which cannot be saved"):
        fine_tuner.copy({fine_tuner.callbacks: [Callback()]}).save(str(tmp_path / "other"))
    reloaded = NeuralNetworkRegressor.load(str(tmp_path / "estimator"))
    assert (reloaded.uid, reloaded.getStepSize()) == (fine_tuner.uid, 1e-12)
    assert reloaded.fit(points).evaluate(points)["mse"] == pytest.approx(error, rel=1e-4)
    with pytest.raises(DataError, match=r"'weight' has type double.*valid_column.*boolean"):
        fine_tuner.copy({fine_tuner.validationIndicatorCol: "weight"}).fit(points)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:unclosed running multiprocessing pool:ResourceWarning")  # Spark's own
def test_works_in_one_vs_rest_and_train_validation_split(points: DataFrame, tmp_path: Path) -> None:
    """OneVsRest compares the raw predictions of its binary models."""
    estimator = NeuralNetworkClassifier(network="mlp", maxIter=10, stepSize=0.01, numWorkers=1)
    accuracy = MulticlassClassificationEvaluator(metricName="accuracy")
    rest = OneVsRest(classifier=estimator, parallelism=2).fit(points)
    assert accuracy.evaluate(rest.transform(points)) > 0.85
    grid = ParamGridBuilder().addGrid(estimator.optimizer, ["adam"]).build()
    split = TrainValidationSplit(
        estimator=estimator, estimatorParamMaps=grid, evaluator=accuracy, trainRatio=0.7, seed=1
    )
    tuned = split.fit(points)
    assert tuned.validationMetrics[0] > 0.6
    tuned.save(str(tmp_path / "search"))
    reloaded = TrainValidationSplitModel.load(str(tmp_path / "search"))
    assert reloaded.transform(points).select("rawPrediction").collect() == (
        tuned.transform(points).select("rawPrediction").collect()
    )


@pytest.mark.long
def test_a_search_is_a_stage_of_a_pipeline(income: DataFrame, tmp_path: Path) -> None:
    """The estimator's params reach the trials, and the best model is saved with the pipeline."""
    estimator = NeuralNetworkClassifier(featuresCol=RAW, labelCol="income", network=SMALL, numWorkers=1)
    search = NeuralNetworkSearch(
        estimator=estimator, space={"optimizer.lr": [0.002, 0.02], "model.hidden": [4]}, sampler="grid"
    )
    model = Pipeline(stages=[search]).copy({estimator.maxIter: 1, search.ensemble: 1}).fit(income)
    (best,) = model.stages
    assert (best.uid, best.bestModel.uid, best.bestModel.getMaxIter()) == (search.uid, estimator.uid, 1)
    assert not estimator.isSet("maxIter")
    assert {trial["optimizer.lr"] for trial in best.trials} == {0.002, 0.02}
    assert "hidden = 4" in best.bestSettings
    scored = model.transform(income).select("prediction", "probability").collect()
    model.write().overwrite().save(str(tmp_path / "model"))
    reloaded = PipelineModel.load(str(tmp_path / "model"))
    assert reloaded.transform(income).select("prediction", "probability").collect() == scored
    assert reloaded.stages[0].trials == best.trials

    search.save(str(tmp_path / "search"))
    loaded = NeuralNetworkSearch.load(str(tmp_path / "search"))
    assert (loaded.getSpace(), loaded.estimator.getNetwork()) == (search.getSpace(), estimator.getNetwork())
    with pytest.raises(ConfigError, match=r"unknown key optimizer\.lrr; did you mean optimizer\.lr"):
        search.copy({search.space: {"optimizer.lrr": [1]}}).fit(income)
    with pytest.raises(TrainingError, match=r"max_parameters = 5 and .* max_operations = 7"):
        search.copy({search.maxParameters: 5, search.maxOperations: 7}).fit(income)
    with pytest.raises(ConfigError, match="requires both estimator and space"):
        NeuralNetworkSearch(estimator=estimator).fit(income)


def test_relative_paths_survive_a_change_of_directory(
    spark: SparkSession, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    jvm_folder = os.getcwd()
    (tmp_path / "a" / "b").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "a" / "b")
    estimator = NeuralNetworkClassifier(labelCol="y")
    estimator.save("stage")
    assert Path("stage/metadata").is_dir()
    assert NeuralNetworkClassifier.load("stage").getLabelCol() == "y"
    pipeline = os.path.relpath(tmp_path / "pipeline", jvm_folder)  # Spark resolves a pipeline's path in the JVM
    Pipeline(stages=[estimator]).save(pipeline)
    assert Pipeline.load(pipeline).getStages()[0].getLabelCol() == "y"


def test_few_rows_on_several_workers(spark: SparkSession) -> None:
    """Shards without training or validation rows, and more partitions than rows."""
    rows = [(Vectors.dense(10.0 - i, i), i % 2, i == 3) for i in range(4)]
    df = spark.createDataFrame(rows, ["features", "label", "held_out"]).repartition(7).localCheckpoint()
    estimator = NeuralNetworkClassifier(network=SMALL, maxIter=1, numWorkers=2, validationIndicatorCol="held_out")
    model = estimator.fit(df)
    assert len(model.transform(df).collect()) == 4
    assert sum(model.trained.data.train_counts) == 3
    single = NeuralNetworkClassifier(network=["flatten", {"kind": "dense", "units": 1}], loss="binary_cross_entropy")
    gathered = df.coalesce(1)
    scored = single.setMaxIter(1).setNumWorkers(1).fit(gathered).transform(gathered).collect()
    assert {(len(row.probability), row.prediction in (0.0, 1.0)) for row in scored} == {(2, True)}
    with pytest.raises(ConfigError, match="MSE is a regression loss"):
        NeuralNetworkClassifier(loss="mse").fit(df)


@pytest.mark.long
def test_tabular_preset_splits_vector_columns(points: DataFrame) -> None:
    spec = sparkdl.DataSpec(("features",), "label")
    training = sparkdl.Training(epochs=1)
    model = sparkdl.fit(points, SMALL, spec, training=training, workers=1)
    entries = {"features": ("features[0]", "features[1]", "features[2]")}
    assert model.data.spec.entries == entries
    tuned = tuning.search(points, SMALL, spec, {"optimizer.lr": [0.01]}, sampler="grid", training=training)
    assert tuned.model.data.spec.entries == entries
    rows = model.transform(points).collect()
    expected = model.predict(np.array([row.features.toArray() for row in rows]))
    np.testing.assert_allclose([row.probability for row in rows], expected, atol=1e-6)
