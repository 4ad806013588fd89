"""Retraining and scoring on the flights data with Spark, from Python and the command line."""

from __future__ import annotations

import json
import os
import shutil
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

import pyarrow.dataset
import pyarrow.parquet as pq
import pytest

from sparkdl.__main__ import main
from sparkdl.config import Config, load
from sparkdl.errors import DataError
from sparkdl.lake import Registry, RetrainResult, ServedModel, retrain, retrain_range, score_partition
from tests.support.spark_processes import ROOT

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

CONF = ROOT / "conf" / "retrain-flights.toml"
# After one epoch on one day, a version is no better than a constant, so the rules must let it pass.
LENIENT = ("evaluation.confidence=0.001", "evaluation.margin=0.1")
SMALL = ("lake.since=2013-01-28", "training.epochs=1", "window.first=2", *LENIENT)
MOST_JOBS = 26  # Spark jobs per run; each costs at least 0.1 s
SNAPSHOT_JOBS = 3  # until two partitions are learned, a run also tests whether they are snapshots of the same rows


@pytest.fixture(scope="module")
def trained(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder of the registry that `runs` fills."""
    return tmp_path_factory.mktemp("registry")


@pytest.fixture(scope="module")
def runs(spark: SparkSession, trained: Path) -> tuple[list[RetrainResult], int]:
    """Run retraining twice, and count the Spark jobs of the second run."""
    config = load(CONF, [*SMALL, f"registry.path={trained}"])
    first = retrain(config, "2013-01-30", spark=spark)
    tracker = spark.sparkContext.statusTracker()
    before = len(tracker.getJobIdsForGroup())
    return [first, retrain(config, "2013-01-31", spark=spark)], len(tracker.getJobIdsForGroup()) - before


@pytest.fixture
def config(runs: tuple[list[RetrainResult], int], trained: Path, tmp_path: Path) -> Config:
    """The configuration with a copy of the registry, which a test may change."""
    shutil.copytree(trained, tmp_path / "registry")
    return load(CONF, [*SMALL, f"registry.path={tmp_path / 'registry'}"])


@pytest.fixture
def registry(config: Config) -> Registry:
    assert config.registry is not None
    return Registry.at(config.registry.path, "flights")


@pytest.mark.long
def test_runs_train_on_each_row_once(
    runs: tuple[list[RetrainResult], int], registry: Registry, config: Config, spark: SparkSession
) -> None:
    results, jobs = runs
    rows = {day: len_of(day) for day in ("2013-01-28", "2013-01-29")}
    assert [(result.decision, result.record["rows"]) for result in results] == [("promoted", n) for n in rows.values()]
    latest = registry.get_production_version()
    assert latest is not None
    manifest = json.loads(Path(latest.folder, "manifest.json").read_text())
    assert {partition[0]: partition[5] for partition in manifest["partitions"]} == rows
    assert jobs <= MOST_JOBS + SNAPSHOT_JOBS
    assert Path(registry.root, "index.html").exists()
    too_early, *again = retrain_range(config, "2013-01-29", "2013-01-31", spark=spark, force=False)
    assert "as of 2013-01-31, later than 2013-01-29" in str(too_early)
    assert [isinstance(result, RetrainResult) and result.repeated for result in again] == [True, True]


def len_of(day: str) -> int:
    """The rows of a day, as another reader counts them."""
    return int(pyarrow.dataset.dataset(ROOT / "data/flights" / f"day={day}").count_rows())


@pytest.mark.long
def test_delta_scoring_is_idempotent(spark: SparkSession, registry: Registry, tmp_path: Path) -> None:
    deltalake = pytest.importorskip("deltalake")
    served, out = ServedModel(registry), str(tmp_path / "scored")
    results = [score_partition(served, "2013-02-02", out, form="delta", spark=spark) for _ in range(2)]
    assert results == [("000002", len_of("2013-02-02")), ("000002", None)]
    assert deltalake.DeltaTable(out).version() == 0  # the repeated call is no transaction


@pytest.mark.versions
def test_rescoring_replaces_only_its_partition(
    spark: SparkSession, registry: Registry, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    served, out = ServedModel(registry), str(tmp_path / "scored")
    for day in ("2013-02-02", "2013-02-03", "2013-02-02"):
        assert score_partition(served, day, out, spark=spark) == ("000002", len_of(day))
    registry.rollback()
    where, name = os.path.split(registry.root)
    options = ["--registry", where, "--name", name, "--as-of", "2013-02-03", "--lake", str(ROOT / "data/flights"), out]
    assert main(["predict", *options]) == 0
    assert "version 000001" in capsys.readouterr().out
    results = spark.read.parquet(out).groupBy("day", "model_version").count().collect()
    expected = {("2013-02-02", "000002"): len_of("2013-02-02"), ("2013-02-03", "000001"): len_of("2013-02-03")}
    assert {(str(day), version): count for day, version, count in results} == expected
    with pytest.raises(DataError, match=r"has no partition 2014-01-01\. The latest before it is 2013-03-31"):
        score_partition(served, "2014-01-01", out, spark=spark)


@pytest.mark.long
def test_stream_switches_to_a_new_production_version(spark: SparkSession, registry: Registry, tmp_path: Path) -> None:
    served, incoming, out = ServedModel(registry), tmp_path / "in", str(tmp_path / "out")
    incoming.mkdir()
    day = ROOT / "data/flights/day=2013-02-02"
    schema = spark.read.parquet(str(day)).schema
    stream = (
        spark.readStream.schema(schema)
        .parquet(str(incoming))
        .writeStream.foreachBatch(lambda rows, _: served.transform(rows).write.mode("append").parquet(out))
        .option("checkpointLocation", str(tmp_path / "checkpoint"))
        .start()
    )
    try:
        for number, version in enumerate(("000002", "000001")):
            pq.write_table(pq.read_table(day, partitioning=None)[:10], tmp_path / "new.parquet")
            (tmp_path / "new.parquet").rename(incoming / f"{number}.parquet")
            until(lambda: Path(out).exists() and len([*Path(out).glob("*.parquet")]) > number)  # noqa: B023
            stream.processAllAvailable()
            assert pq.read_table(out)["model_version"].to_pylist().count(version) == 10
            registry.rollback("1")
    finally:
        stream.stop()


def test_command_writes_the_last_run_record(spark: SparkSession, config: Config, tmp_path: Path) -> None:
    """A scheduler reads it, whether the night was stopped, or had been done before."""
    assert config.registry is not None
    path = tmp_path / "run.json"
    settings = [*SMALL, f"registry.path={config.registry.path}", "checks.min_rows=1000000"]

    def run(*options: str) -> int:
        return main(
            ["retrain", str(CONF), "--json", str(path), *(f"--set={setting}" for setting in settings), *options]
        )

    def read_record() -> tuple[str, str]:
        record = json.loads(path.read_text())
        return record["as_of"], record["decision"]

    assert run("--from", "2013-01-31", "--to", "2013-02-01") == DataError.exit_code
    assert read_record() == ("2013-02-01", "stopped")
    assert run("--as-of", "2013-01-31") == 0
    assert read_record() == ("2013-01-31", "promoted")
    assert run("--as-of", "2013-02-01") == DataError.exit_code
    assert read_record() == ("2013-02-01", "stopped")


def until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 600
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.1)
