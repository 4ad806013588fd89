"""A forecaster in a Pipeline, and forecasts from a registry whose lake is partitioned by the time column."""

from __future__ import annotations

import datetime as dt
import shutil

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
import pytest
from deltalake import DeltaTable
from pyspark.ml import Pipeline, PipelineModel

from sparkdl.config import from_dict
from sparkdl.errors import ConfigError
from sparkdl.lake import Registry, ServedModel, retrain, score_partition
from sparkdl.ml import NeuralNetworkForecaster, NeuralNetworkRegressor
from tests.support.commands import require_success

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

DAYS = [dt.date(2024, 1, 1) + dt.timedelta(i) for i in range(27)]
ROWS = [
    {"store": store, "day": day, "offer": float(i % 5 == 0), "sales": 10.0 * k + i % 4 + 5 * (i % 5 == 0)}
    for k, store in enumerate(("07", "7", "b"), 1)
    for i, day in enumerate(DAYS)
]
PAST = pa.Table.from_pylist([row for row in ROWS if row["day"] < DAYS[-3]])
FUTURE = pa.Table.from_pylist([row for row in ROWS if row["day"] >= DAYS[-3]]).drop_columns("sales")


def test_the_estimator_is_fitted_saved_and_forecasts(spark, tmp_path):
    past = spark.createDataFrame(PAST.to_pylist())
    columns = {"seriesCol": "store", "timeCol": "day", "labelCol": "sales", "futureCols": ["offer"]}
    estimator = NeuralNetworkForecaster(**columns, quantiles=[0.9], predictionCol="expected", maxIter=2, numWorkers=1)
    with pytest.raises(ConfigError, match="Set horizon"):
        estimator.fit(past)
    estimator.setHorizon(3).save(tmp_path / "estimator")
    Pipeline(stages=[NeuralNetworkForecaster.load(tmp_path / "estimator")]).fit(past).save(str(tmp_path / "fitted"))
    fitted = PipelineModel.load(str(tmp_path / "fitted"))
    rows = past.unionByName(spark.createDataFrame(FUTURE.to_pylist()), allowMissingColumns=True)
    actual = fitted.transform(rows).orderBy("store", "day").toPandas()
    expected = fitted.stages[0].trained.forecast(PAST, quantiles=[0.9], future=FUTURE)
    assert list(actual) == ["store", "day", "expected", "p90"]
    assert actual["expected"].tolist() == pytest.approx(expected["prediction"].to_pylist(), rel=1e-5)
    assert fitted.stages[0].setPredictionCol("").transform(rows).columns == ["store", "day", "p90"]
    assert fitted.stages[0].summary.totalIterations == 2
    with pytest.raises(ConfigError, match="NeuralNetworkForecaster"):
        NeuralNetworkRegressor(featuresCol=["store", "day"], labelCol="sales", network="forecaster").fit(past)


def test_forecasts_are_partitioned_by_their_origin_and_follow_their_inputs(spark, tmp_path):
    pq.write_to_dataset(PAST, tmp_path / "lake", partition_cols=["day"])
    excluded = tmp_path / "lake" / f"day={DAYS[5]}"
    shutil.copy(next(excluded.iterdir()), excluded / "duplicates.parquet")
    pq.write_table(FUTURE, tmp_path / "future.parquet")
    sections = {
        "timeseries": {"series": "store", "time": "day", "target": "sales", "horizon": 3, "future": ["offer"]},
        "training": {"epochs": 2, "workers": 1},
        "lake": {"path": "lake", "partition": "day"},
        "checks": {"exclude": [str(DAYS[5])]},
        "evaluation": {"holdout": 3},
        "registry": {"path": "registry", "name": "sales"},
    }
    as_of = str(DAYS[-4])
    assert retrain(from_dict(sections, folder=str(tmp_path)), as_of, spark=spark).decision == "promoted"
    out = str(tmp_path / "out")
    source = ("--registry", tmp_path / "registry", "--name", "sales", "--as-of", as_of, "--output-format", "delta")
    require_success("predict", *source, "--quantiles", "0.9", "--future", tmp_path / "future.parquet", out)
    served = ServedModel(Registry.at(tmp_path / "registry", "sales"), quantiles=[0.9])
    history = PAST.filter(pc.field("day") != DAYS[5])
    expected = served.load_production_model()[1].forecast(history, quantiles=[0.9], future=FUTURE)
    written = pa.table(DeltaTable(out).scan()).to_pandas().sort_values(["store", "day"])
    assert DeltaTable(out).metadata().partition_columns == ["as_of"]
    assert written["as_of"].tolist() == [DAYS[-4]] * 9
    assert written["day"].tolist() == DAYS[-3:] * 3
    assert written["p90"].tolist() == pytest.approx(expected["p90"].to_pylist(), rel=1e-5)

    future = spark.read.parquet(str(tmp_path / "future.parquet"))
    assert score_partition(served, as_of, out, spark=spark, future=future)[1] is None
    future = future.withColumn("offer", 1 - future.offer)
    assert score_partition(served, as_of, out, spark=spark, future=future)[1] == 9
    (first,) = (tmp_path / "lake" / f"day={DAYS[0]}").iterdir()
    pq.write_table(pq.read_table(first, partitioning=None)[:2], first)
    assert score_partition(served, as_of, out, spark=spark, future=future)[1] == 9
