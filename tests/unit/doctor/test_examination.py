"""Cluster checks on a real Spark session."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest
from pyspark.sql import SparkSession

from sparkdl.__main__ import main
from sparkdl.comm import TransportOptions
from sparkdl.doctor import check_cluster_readiness, tasks
from sparkdl.errors import TrainingError


def test_healthy_cluster_passes(spark: SparkSession) -> None:
    results = {finding.check: finding for finding in check_cluster_readiness(spark).findings}
    required = ("Java", "Spark", "task slots", "Python", "packages", "sparkdl", "driver", "connections", "clocks")
    assert {name: results[name].status for name in required} == dict.fromkeys(required, "ok")
    assert results["task slots"].value == "2 free of 2"
    assert "within a host" in results["connections"].value
    assert f"({sys.executable}) on 1 host" in results["Python"].value


def test_the_network_test_can_use_tls(spark: SparkSession) -> None:
    results = tasks.run_network_probe(spark.sparkContext, 2, TransportOptions(tls=True, shared_memory=False))
    assert [result.separated for result in results] == ["", ""]
    assert results[0].within is not None


def test_too_few_slots_are_an_error_and_exit_code_1(spark: SparkSession, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["doctor", "--workers", "3", "--json"]) == 1
    output = json.loads(capsys.readouterr().out)
    assert not output["fit"]
    (finding,) = [f for f in output["findings"] if f["status"] == "error"]
    assert (finding["check"], finding["value"]) == ("task slots", "2 free of 2, for 3 workers")


@pytest.mark.parametrize(
    ("options", "check", "expected"),
    [(None, "Python", "no-such-python"), ("-S", "packages", "numpy, pyarrow")],  # -S: without installed packages
)
def test_broken_executor_python_is_reported(
    spark: SparkSession, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, options: str | None, check: str, expected: str
) -> None:
    python = tmp_path / "no-such-python"
    if options is not None:
        python.write_text(f'#!/bin/sh\nexec "{sys.executable}" {options} "$@"\n')
        python.chmod(0o755)
    monkeypatch.setattr(spark.sparkContext, "pythonExec", str(python))
    results = check_cluster_readiness(spark)
    assert not results.is_ready_for_training
    (finding,) = [f for f in results.findings if f.status == "error"]
    assert finding.check == check
    assert expected in finding.value
    assert "\n" not in finding.value
    assert "connections" not in [f.check for f in results.findings]


def never_ends(numbers: Iterable[int]) -> Iterator[int]:
    time.sleep(3600)
    yield from numbers


def test_hung_probe_tasks_are_cancelled(spark: SparkSession, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tasks, "JOB_S", 1.0)
    with pytest.raises(TrainingError, match="2 probe tasks did not finish within 1 s"):
        tasks.run_in_spark_tasks(spark.sparkContext, never_ends, 2)
    monkeypatch.undo()
    assert tasks.run_in_spark_tasks(spark.sparkContext, list, 2) == [0, 1]  # their slots are free again
