"""Row selection and data checks on the flights data, compared with counts from Arrow."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.dataset as ds
import pyarrow.parquet as pq
import pytest

from sparkdl import fit
from sparkdl.config import Config, from_dict, load
from sparkdl.errors import DataError
from sparkdl.lake import Registry, ServedModel, add_version, retrain, score_partition
from sparkdl.lake.partitions.dataset import LakeTable
from sparkdl.lake.partitions.manifest import Manifest
from sparkdl.lake.partitions.window import plan_training_window

if TYPE_CHECKING:
    from pyspark.sql import DataFrame, SparkSession

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture(scope="module")
def flights() -> dict[str, tuple[int, int]]:
    """Rows of each day, and those of cancelled flights, as Arrow counts them."""
    table = ds.dataset(ROOT / "data" / "flights", partitioning="hive").to_table(columns=["day", "late"])
    counted = table.group_by("day").aggregate([("late", "count", None), ([], "count_all")]).to_pylist()
    return {row["day"]: (row["count_all"], row["count_all"] - row["late_count"]) for row in counted}


def config(*changes: str) -> Config:
    return load(ROOT / "conf" / "retrain-flights.toml", changes)


def keys(df: DataFrame) -> set[tuple[Any, ...]]:
    """Flight numbers by day: there are no two alike."""
    return {tuple(row) for row in df.select("day", "carrier", "flight", "origin", "dest", "hour").collect()}


@pytest.mark.long
def test_training_replay_and_holdout_rows_have_the_configured_sizes(
    spark: SparkSession, flights: dict[str, tuple[int, int]]
) -> None:
    def total(days: Iterable[str], what: int = 0) -> int:
        return sum(flights[day][what] for day in days)

    settings = config(
        'evaluation.slices=["flight"]', "evaluation.holdout_fraction=0.1", "window.replay=0.2", "window.first=6"
    )
    lake = LakeTable(settings, spark)
    seen = lake.list_partitions("2013-02-09")
    assert len(seen.partitions) == 40
    first = plan_training_window(settings.window, settings.evaluation, seen, None)
    champion = Manifest(seen.kind, seen.type).with_partitions(seen, first.train)
    later = lake.list_partitions("2013-02-12")
    window = plan_training_window(settings.window, settings.evaluation, later, champion)
    assert window.train == ("2013-02-08", "2013-02-09", "2013-02-10")
    assert window.holdout == ("2013-02-11", "2013-02-12")

    rows = lake.read_training_window(later, window)
    first_rows = lake.read_training_window(seen, first)
    reference = lake.check_data_quality(first_rows, first, None).statistics
    report = lake.check_data_quality(rows, window, reference)
    assert report.rows == {day: total([day]) for day in window.train}
    assert rows.holdout.count() == total(window.holdout)
    now, before = (total(days, 1) / total(days) for days in (window.train, first.train))
    assert f"late is missing in {now:.1%} of the rows, up from {before:.1%}." in report.warnings  # the blizzard

    train, older = keys(rows.train), keys(rows.older)  # type: ignore[arg-type]
    new = {key for key in train if str(key[0]) in window.train}
    assert len(new) / total(window.train) == pytest.approx(0.9, abs=0.02)
    assert len(train - new) / total(window.replay) == pytest.approx(0.9 * 0.2, abs=0.02)
    assert len(older) / total(window.older) == pytest.approx(0.1, abs=0.02)
    assert not older & train
    assert not older & keys(first_rows.train)


def test_workers_run_this_interpreter_from_the_first_job_on(
    spark: SparkSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In a session that nobody has prepared, the shell's `python3` would look at the rows."""
    monkeypatch.delenv("PYSPARK_PYTHON", raising=False)
    monkeypatch.setattr(spark.sparkContext, "pythonExec", "/no/such/python")
    LakeTable(config(), spark)
    assert spark.sparkContext.pythonExec == sys.executable


def write_days(folder, days):
    """Write a lake of 100 rows a day, and return the sections that retrain on it."""
    for day, columns in days.items():
        x = np.random.default_rng(day).normal(size=100)
        (folder / f"lake/day={day}").mkdir(parents=True)
        pq.write_table(pa.table({"x": x, "y": 2 * x} | columns), folder / f"lake/day={day}/rows.parquet")
    return {
        "data": {"features": ["x"], "label": "y", "task": "regression"},
        "model": {"name": "mlp"},
        "training": {"epochs": 1, "workers": 1},
        "window": {"policy": "holdout"},
        "lake": {"path": str(folder / "lake"), "partition": "day", "type": "int"},
        "registry": {"path": str(folder / "registry"), "name": "m"},
    }


def test_checks_cover_the_holdout(spark, tmp_path):
    sections = write_days(tmp_path, {1: {}, 2: {"x": pa.nulls(100, pa.float64())}})
    missing = "in the holdout, x is missing in 100.0% of the rows"
    assert missing in str(retrain(from_dict(sections), "2", spark=spark, dry_run=True))
    with pytest.raises(DataError, match=missing):
        retrain(from_dict(sections | {"checks": {"nulls": {"stop": 0.5}}}), "2", spark=spark)


def test_partition_without_labels_is_scored_but_not_trained_on(spark, tmp_path):
    unknown = {"y": pa.nulls(100, pa.float64())}
    sections = write_days(tmp_path, {1: {}, 2: {}, 3: {}, 4: unknown, 5: unknown})
    sections["lake"]["label_delay"] = 2
    result = retrain(from_dict(sections), "5", spark=spark)
    assert result.record["window"]["plan"] == "train on partition 1, evaluate on partition 3"
    served = ServedModel(Registry.at(tmp_path / "registry", "m"))
    assert score_partition(served, "5", str(tmp_path / "out"), spark=spark) == ("000001", 100)
    with pytest.raises(DataError, match=r"no partition 5.*--lake-sql.*label_delay"):
        score_partition(served, "5", str(tmp_path / "out"), lake_sql="SELECT * FROM {lake} WHERE day < 4", spark=spark)


@pytest.mark.parametrize("file_format", ["parquet", "csv"])
def test_a_scored_partition_needs_the_features_in_each_file(spark, tmp_path, monkeypatch, file_format):
    monkeypatch.setattr("sparkdl.read.spark.scored_files.MAX_FOOTERS", 1)
    rows = pd.DataFrame({"x": np.arange(40) + 0.5, "y": np.arange(40) / 7})
    (folder := tmp_path / "lake/day=1").mkdir(parents=True)
    for name, part in {"a": rows, "b": rows.rename(columns={"x": "x_cm"}), "c": rows}.items():
        getattr(part, f"to_{file_format}")(folder / f"{name}.{file_format}", index=False)
    sections = write_days(tmp_path, {})
    sections["lake"]["format"] = file_format
    add_version(from_dict(sections), fit(rows, "mlp", sections["data"], epochs=1, workers=1), spark=spark)
    with pytest.raises(DataError, match=rf"day=1/b\.{file_format} has no column 'x'"):
        score_partition(ServedModel(Registry.at(tmp_path / "registry", "m")), "1", str(tmp_path / "out"), spark=spark)
    assert not (tmp_path / "out").exists()


def test_stream_is_refused_with_a_pointer_to_retraining(spark, tmp_path):
    sections = write_days(tmp_path, {1: {}})
    path = str(tmp_path / "lake/day=1")
    batch = spark.read.parquet(path)
    stream = spark.readStream.schema(batch.schema).parquet(path)
    model = fit(pq.read_table(path), "mlp", sections["data"], training={"epochs": 1}, workers=1)
    for call in (
        lambda: fit(stream, "tabular", sections["data"]),
        lambda: fit(batch, "mlp", sections["data"], valid=stream),
        lambda: model.evaluate(stream),
    ):
        with pytest.raises(DataError, match="need a batch DataFrame"):
            call()


@pytest.mark.long
def test_a_relative_lake_and_output_follow_the_working_directory(
    spark: SparkSession, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    rows = pa.table({"x": range(60), "y": [0] * 30 + [1] * 30, "day": [1, 2, 3] * 20})
    for folder in ("lake", "other"):
        pq.write_to_dataset(rows, folder, partition_cols=["day"])
    sections = {
        "data": {"features": ["x"], "label": "y"},
        "model": {"name": "mlp", "hidden": [4]},
        "lake": {"path": "lake", "partition": "day", "type": "int"},
        "training": {"epochs": 1, "workers": 1},
        "registry": {"path": "registry", "name": "demo"},
    }
    retrain(from_dict(sections, folder=str(tmp_path)), "3", spark=spark)
    score_partition(ServedModel(Registry.at("registry", "demo")), "3", "scored", spark=spark, lake="other")
    assert pq.read_table(tmp_path / "scored").num_rows == 20
