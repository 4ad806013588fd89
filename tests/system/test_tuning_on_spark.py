"""Hyperparameter search on Spark: shared data, killed trials and cleanup."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from pyspark.sql import SparkSession

from sparkdl import Training
from sparkdl.cli.tuning import run_tuning
from sparkdl.config import load
from sparkdl.strategies import AllReduce
from sparkdl.tuning import GridSearch, SuccessiveHalving, search
from tests.support.leaks import track_storage
from tests.support.reference import blobs
from tests.support.search_cases import SPACE, SPEC, fragile
from tests.support.spark_processes import ROOT


def test_trials_share_one_materialization_and_clean_up(spark: SparkSession, caplog: pytest.LogCaptureFixture) -> None:
    context, rows = spark.sparkContext, blobs(160)
    scratch = Path(str(context.getConf().get("spark.local.dir")))
    caplog.set_level("INFO", "sparkdl.data.spark.materialize")
    common: dict[str, Any] = {"sampler": SuccessiveHalving(5, 2, 2), "training": Training(epochs=2, seed=2)}
    with track_storage(spark) as find_leaks:
        result = search(spark.createDataFrame(rows).repartition(3), "mlp", SPEC, SPACE, **common, slots=1)
    same = search(rows, "mlp", SPEC, SPACE, **common, slots=1)  # ASHA's promotions depend on the order of completion
    assert result.best.trial.values == same.best.trial.values
    np.testing.assert_allclose(result.model.params, same.model.params, atol=1e-6)
    assert result.model.verdict.baseline == pytest.approx(same.model.verdict.baseline)
    assert caplog.text.count("validation rows to") == 1
    assert not find_leaks()
    assert not list(scratch.rglob("shard-*"))


@pytest.mark.long
def test_killed_worker_is_recorded_as_failed_trial(spark: SparkSession) -> None:
    ways = ["killed", "well", "cannot be built"]
    df = spark.createDataFrame(blobs(80))
    result = search(df, fragile, SPEC, {"model.how": ways}, sampler=GridSearch(), training=Training(epochs=1))
    errors = {record.trial.values["model.how"]: record.error for record in result.records}
    assert errors["well"] is None
    assert "Python worker exited unexpectedly" in str(errors["killed"])
    assert "there is no such network" in str(errors["cannot be built"])


@pytest.mark.long
def test_trial_may_have_several_workers(spark: SparkSession) -> None:
    rows, space = blobs(80), {"optimizer.lr": [0.01, 0.1]}
    common: dict[str, Any] = {"sampler": GridSearch(), "training": Training(epochs=1)}
    result = search(spark.createDataFrame(rows), "mlp", SPEC, space, workers=2, strategy=AllReduce(), **common)
    alone = search(rows, "mlp", SPEC, space, **common)
    scores = [record.score for record in alone.records]
    assert [record.score for record in result.records] == pytest.approx(scores, rel=1e-4)


@pytest.mark.long
def test_shipped_configuration_searches_saves_and_tests(spark: SparkSession, tmp_path: Path) -> None:
    small = {
        "training.epochs": 1,
        "tune.sampler": '{ name = "random", trials = 2 }',
        "tune.folder": tmp_path / "search",
        "output.model": tmp_path / "model",
        "tune.space.model.hidden": "[8]",
    }
    config = load(ROOT / "conf" / "income-tune.toml", [f"{key}={value}" for key, value in small.items()])
    lines: list[Any] = []
    outcome = run_tuning(config, spark, lines.append)
    assert len(lines) == 2
    report = outcome.report()
    assert ("no trial beat" in report) is (outcome.search.best.trial.number == 0)
    assert "test accuracy 0." in report
    assert f"model: {tmp_path}/model" in report
