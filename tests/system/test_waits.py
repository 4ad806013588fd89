"""Waits for Spark end or explain themselves. The cases that need a cluster are in the tests of that cluster."""

from __future__ import annotations

import pytest
from pyspark.sql import SparkSession

from sparkdl.backends.spark.classic.backend import SparkBackend
from sparkdl.data.spark import _waits
from sparkdl.errors import TrainingError
from sparkdl.versions import create_dataframe
from tests.support.reference import blobs
from tests.support.waits import BusySlots, impatient_monitor, train, wait_until


@pytest.mark.parametrize(
    ("strategy", "held", "purpose"),
    [
        pytest.param("allreduce", 1, "start the workers", marks=pytest.mark.versions),
        ("tree_aggregate", 2, "run a job over the data shards"),
    ],
)
def test_fit_behind_another_job_warns_and_goes_on(spark: SparkSession, strategy: str, held: int, purpose: str) -> None:
    with BusySlots(spark, purpose) as busy:
        model = train(
            create_dataframe(spark, blobs(64)), strategy=strategy, workers=2, on_start=lambda _: busy.hold(held)
        )
    assert model.updates == 2
    assert f"hold {held} of 2 task slots (job " in busy.warnings[1]


def test_only_the_innermost_wait_is_reported(spark: SparkSession, caplog: pytest.LogCaptureFixture) -> None:
    with BusySlots(spark, "run a task") as busy, _waits.watch_jobs(spark, "do everything", long_tasks=True):
        busy.hold(2)
        assert SparkBackend(spark).run_tasks(abs, 1) == [0]
    assert len(busy.warnings) > 1
    assert "do everything" not in caplog.text


def test_job_with_a_limit_is_cancelled(spark: SparkSession) -> None:
    with BusySlots(spark, "never logged") as busy:
        busy.hold(2)
        with (
            pytest.raises(TrainingError, match=r"to count within 0\.2 s"),
            _waits.watch_jobs(spark, "count", limit_s=0.2),
        ):
            spark.range(1).count()
    assert not [tag for tag in spark.sparkContext.getJobTags() if "callbacks" not in tag]


def test_stuck_task_is_reported(spark: SparkSession, tmp_path, caplog, monkeypatch) -> None:
    release = tmp_path / "release"

    def release_on_warning(record) -> bool:
        if "no task has ended" in record.getMessage():
            release.touch()
        return True

    monkeypatch.setattr(_waits, "SLOW_S", 0.3)
    monkeypatch.setattr(_waits.log, "filters", [release_on_warning])
    with impatient_monitor(), _waits.watch_jobs(spark, "read"):
        spark.sparkContext.parallelize([0], 1).foreach(lambda _: wait_until(release.exists))
    assert "to read: no task has ended" in caplog.text
