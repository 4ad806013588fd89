"""Waits for Spark end or explain themselves. The cases that need a cluster are in the tests of that cluster."""

from __future__ import annotations

from argparse import Namespace
from pathlib import Path

import pytest
from pyspark.sql import SparkSession

import sparkdl
from sparkdl._base.versions import create_dataframe
from sparkdl.backends.spark.classic.backend import SparkBackend
from sparkdl.cli.command import run_command_reporting_errors, start_session
from sparkdl.data.spark import handles
from sparkdl.data.spark.materialize import write_shards
from sparkdl.errors import TrainingError
from sparkdl.spark import waits as _waits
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


def test_cleanup_does_not_wait_for_other_jobs(spark: SparkSession, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handles, "CLEANUP_S", 0.2)
    shards = write_shards(create_dataframe(spark, blobs(8)), sparkdl.DataSpec(("features",), "label"), 1)
    with shards, BusySlots(spark, "never logged") as busy:
        busy.hold(2)
        with pytest.raises(TrainingError, match=r"to delete the data shards within 0\.2 s"):
            shards.kept.foreach(str)
    assert not [tag for tag in spark.sparkContext.getJobTags() if "callbacks" not in tag]


def test_cleanup_does_not_rewrite_lost_shards(spark: SparkSession) -> None:
    shards = write_shards(create_dataframe(spark, blobs(8)), sparkdl.DataSpec(("features",), "label"), 2)
    folder = Path(shards.handles[0].train.path).parent
    for file in folder.glob("shard-*"):
        file.unlink()
    shards.kept.invalidate_cache()
    shards.kept.foreach(str)
    assert not list(folder.glob("shard-*"))
    shards.handles = ()  # as if the driver could not see the executors' disks
    shards.delete()
    assert not folder.exists()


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


def test_fit_warns_from_its_first_job(spark: SparkSession) -> None:
    rows = spark.range(8).selectExpr("string(id % 3) c", "id % 2 y")
    with BusySlots(spark, "sample the data") as busy:
        busy.hold(2)
        sparkdl.fit(rows, "mlp", sparkdl.DataSpec(("c",), "y"), training={"epochs": 1}, workers=1)
    assert "hold 2 of 2 task slots" in busy.warnings[1]


def test_command_warns_of_any_queued_job(spark: SparkSession, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spark.sparkContext, "setLogLevel", lambda _: None)
    with BusySlots(spark, "run a job of demo") as busy:
        busy.hold(2)
        assert (
            run_command_reporting_errors(lambda _: start_session("demo").range(7).count(), Namespace(verbose=False))
            == 7
        )
    assert len(busy.warnings) > 1
