"""Default fits on two real tables of three million rows, against boosted trees.

python -m bench.tables.large_tables [--json FILE] [--tables flights soccer] [--parts spark trees growth]

spark: test log loss and seconds against default `xgboost.spark`, from a DataFrame in the same session. The time to
reach XGBoost's loss is that of the first epoch whose weights do so on the test rows, which are scored after the fit.
trees: test log loss of LightGBM with 400 trees of 255 leaves. growth: test log loss with 0.1, 0.3
and 1 million training rows. The test rows are the flights of June, and other matches of soccer.

`python -m bench.data large` prepares the data. Needs xgboost and lightgbm.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from pyspark.ml import Pipeline, PipelineModel
from pyspark.ml.feature import SQLTransformer, StringIndexer, VectorAssembler
from pyspark.ml.functions import vector_to_array
from pyspark.sql import DataFrame, SparkSession

import sparkdl
from bench.data.folder import require_all
from bench.support.epochs import EpochRecorder
from bench.support.report import Row, arguments, report
from sparkdl.train.step import allocator

FIRST_TEST_DAY = "2001-06-01"
PARTS = ("spark", "trees", "growth")
SIZES = (100_000, 300_000, 1_000_000)
WARM_UP_ROWS = 20_000


def fit_network(train: Any, **options: Any) -> sparkdl.TrainedModel:
    """Fit the default model on all columns."""
    spec = sparkdl.DataSpec([name for name in train.columns if name != "y"], "y")
    return sparkdl.fit(train, "tabular", spec, **{"training": {"dashboard": False}, **options})


def fit_xgboost(train: DataFrame) -> PipelineModel:
    """Fit default `xgboost.spark`, on indexed strings and on the hour, the weekday and the day of each time."""
    from xgboost.spark import SparkXGBClassifier

    types = {name: kind for name, kind in train.dtypes if name != "y"}
    strings = [name for name, kind in types.items() if kind == "string"]
    times = [name for name, kind in types.items() if kind.startswith("timestamp")]
    numbers = [f"nvl(double({name}), -1)" for name in types if name not in strings + times]
    for name in times:
        numbers += [f"hour({name}) + minute({name}) / 60", f"dayofweek({name})", f"dayofyear({name})"]
    selected = ", ".join(f"{expression} AS n{i}" for i, expression in enumerate(numbers))
    indices = [f"{name}_index" for name in strings]
    stages: list[Any] = [
        SQLTransformer(statement=f"SELECT *, int(y) AS label, {selected} FROM __THIS__"),
        StringIndexer(inputCols=strings, outputCols=indices, handleInvalid="keep"),
        VectorAssembler(inputCols=indices + [f"n{i}" for i in range(len(numbers))], outputCol="features"),
        SparkXGBClassifier(num_workers=train.sparkSession.sparkContext.defaultParallelism, verbosity=0),
    ]
    return Pipeline(stages=stages).fit(train)


def score_lightgbm(train: pd.DataFrame, test: pd.DataFrame, **options: Any) -> float:
    """Return LightGBM's test log loss, with categorical strings and the same parts of times as XGBoost's."""
    from lightgbm import LGBMClassifier

    x = pd.concat([train, test]).drop(columns="y")
    for name in x.select_dtypes("datetime"):
        times = x.pop(name).dt
        x = x.assign(hour=times.hour + times.minute / 60, weekday=times.day_of_week, yearday=times.day_of_year)
    x = x.astype(dict.fromkeys(x.select_dtypes("object"), "category"))
    trees = LGBMClassifier(verbose=-1, **options).fit(x[: len(train)], train["y"])
    return compute_log_loss(test["y"], trees.predict_proba(x[len(train) :])[:, 1])


def score_network(model: sparkdl.TrainedModel, test: pd.DataFrame) -> float:
    """Return a model's test log loss."""
    return compute_log_loss(test["y"], model.predict(test)[:, 1])


def compute_log_loss(y: Any, p: Any) -> float:
    """Return the mean log loss of the probabilities p (N,) of the Boolean labels y (N,)."""
    return float(-np.log(np.where(y, p, 1 - p).clip(1e-9)).mean())


def compare_on_spark(spark: SparkSession, path: Path, test: pd.DataFrame) -> Iterator[Row]:
    """Fit both sides from a DataFrame, each after a small fit that starts its Python workers."""
    table = spark.read.parquet(str(path))
    if "date" in table.columns:
        table = table.withColumn("_test", table["date"] >= FIRST_TEST_DAY)
    train = table.where("NOT _test").drop("_test")
    fit_xgboost(train.limit(WARM_UP_ROWS))
    start = time.perf_counter()
    trees = fit_xgboost(train)
    rival_s = time.perf_counter() - start
    scored = trees.transform(table.where("_test")).select("y", vector_to_array("probability")[1].alias("p")).toPandas()
    rival = compute_log_loss(scored["y"], scored["p"])

    fit_network(train.limit(WARM_UP_ROWS), training={"dashboard": False, "epochs": 1})
    recorder = EpochRecorder()
    start = time.perf_counter()
    model = fit_network(train, callbacks=[recorder])
    fit_s = time.perf_counter() - start
    losses = [(end - start, score_network(replace(model, params=params), test)) for end, params in recorder.epochs]
    print(path.stem, "seconds and test loss by epoch:", [(round(s, 1), round(loss, 4)) for s, loss in losses])
    reached_s = next((seconds for seconds, loss in losses if loss <= rival), math.inf)
    yield Row.less_is_better(f"{path.stem}, against xgboost.spark", score_network(model, test), rival, "log loss")
    yield Row.less_is_better(f"{path.stem}, to reach its loss", reached_s, rival_s, "s")
    yield Row.less_is_better(f"{path.stem}, whole fit", fit_s, rival_s, "s")


def compare_locally(name: str, table: pd.DataFrame, is_test: pd.Series, parts: list[str]) -> None:
    """Run the parts that need no Spark."""
    train = table[~is_test]
    test = table[is_test]
    if "trees" in parts:
        print(name, "LightGBM:", round(score_lightgbm(train, test, n_estimators=400, num_leaves=255), 4))
    if "growth" in parts:
        shuffled = train.sample(frac=1, random_state=0)
        losses = {size: round(score_network(fit_network(shuffled[:size]), test), 4) for size in SIZES}
        print(name, "test loss by training rows:", losses)


def main() -> None:
    """Measure the chosen parts and print."""
    parser = arguments(__doc__ or "")
    parser.add_argument("--tables", nargs="+", default=["flights", "soccer"])
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--master", default="local[2]")
    args = parser.parse_args()
    paths = require_all(*(f"large/{name}.parquet" for name in args.tables))
    builder = SparkSession.builder.master(args.master).config("spark.driver.memory", "4g")
    builder = builder.config("spark.ui.enabled", "false").config("spark.ui.showConsoleProgress", "false")
    # XGBoost's workers get the allocator settings that sparkdl's set for themselves.
    builder = builder.config("spark.executorEnv.MALLOC_MMAP_THRESHOLD_", allocator.LARGEST_IN_HEAP)
    builder = builder.config("spark.executorEnv.MALLOC_TRIM_THRESHOLD_", allocator.TRAINING_TRIM_BYTES)
    rows = list[Row]()
    for name, path in zip(args.tables, paths, strict=True):
        table = pd.read_parquet(path)
        is_test = table.pop("_test")
        if "date" in table:
            is_test = table["date"] >= FIRST_TEST_DAY
        if "spark" in args.parts:
            with builder.getOrCreate() as spark:
                spark.sparkContext.setLogLevel("OFF")
                rows += compare_on_spark(spark, path, table[is_test])
        compare_locally(name, table, is_test, args.parts)
    if rows:
        report(rows, args.json)


if __name__ == "__main__":
    main()
