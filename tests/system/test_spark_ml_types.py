"""Spark ML's evaluators accept the columns added by `transform`."""

from __future__ import annotations

import numpy as np
import pyarrow as pa
import pytest
from pyspark.ml.evaluation import BinaryClassificationEvaluator, MulticlassClassificationEvaluator, RegressionEvaluator
from pyspark.sql import SparkSession

import sparkdl
from sparkdl import DataSpec, Training
from sparkdl._base.versions import create_dataframe
from sparkdl.nn import MSE, Dense


@pytest.mark.versions
def test_spark_evaluators_agree_with_evaluate(spark: SparkSession) -> None:
    rng = np.random.default_rng(0)
    x = rng.normal(size=200)
    label = (x + rng.normal(size=200) > 0).astype(int)
    table = pa.table({"x": pa.array([None, *x[1:]]), "label": label, "value": 2 * x})
    df = create_dataframe(spark, table).coalesce(1)
    spec = DataSpec(("x",), "label", handle_invalid="skip")
    model = sparkdl.fit(table, Dense(2), spec, training=Training(epochs=2), workers=1)
    scored = model.transform(df, raw="rawPrediction").cache()
    assert scored.where("prediction is null and probability is null and rawPrediction is null").count() == 1
    valid, metrics = scored.dropna(), model.evaluate(table)
    accuracy, loss = (MulticlassClassificationEvaluator(metricName=name) for name in ("accuracy", "logLoss"))
    assert accuracy.evaluate(valid) == pytest.approx(metrics["accuracy"])
    assert loss.evaluate(valid) == pytest.approx(metrics["loss"])
    raw = np.array([row.rawPrediction[1] - row.rawPrediction[0] for row in valid.select("rawPrediction").collect()])
    pairs = raw[label[1:] == 1][:, None] - raw[label[1:] == 0]
    assert BinaryClassificationEvaluator().evaluate(valid) == pytest.approx(np.mean(pairs > 0), abs=1e-6)
    scored.unpersist()
    spec = DataSpec(("x",), "value", handle_invalid="skip")
    regression = sparkdl.fit(table, Dense(1), spec, loss=MSE(), training=Training(epochs=2), workers=1)
    mse = RegressionEvaluator(labelCol="value", metricName="mse").evaluate(regression.transform(df).dropna())
    assert mse == pytest.approx(regression.evaluate(table)["mse"])
