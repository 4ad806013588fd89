"""Spark runs on a lake with rows that belong to no partition, or with a holdout in another unit."""

from __future__ import annotations

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from sparkdl.config import from_dict
from sparkdl.errors import DataError
from sparkdl.lake import retrain
from tests.support.lakes import line


def plan(spark, folder, tables, lake=None, **sections):
    for day, rows in tables.items():
        dated = rows.append_column("day", pa.array([day] * len(rows), pa.int64()))
        pq.write_to_dataset(dated, folder / "lake", partition_cols=["day"])
    sections |= {
        "data": {"features": ["x", "z", "tags"], "label": "y", "task": "regression"},
        "lake": {"path": "lake", "partition": "day", "type": "int", **(lake or {})},
        "registry": {"path": "registry", "name": "m"},
    }
    return retrain(from_dict(sections, folder=str(folder)), "6", spark=spark, dry_run=True).record


def draw(seed, factor=1):
    rows = line(seed, 40).append_column("tags", pa.array([[0.5, 1.5]] * 40))
    return rows.set_column(0, "x", [factor * rows["x"].to_numpy()])


def test_rows_without_a_partition_are_refused_until_a_query_leaves_them_out(spark, tmp_path):
    with pytest.raises(DataError, match=r"day is null in day=__HIVE_DEFAULT_PARTITION__/.*WHERE day IS NOT NULL"):
        plan(spark, tmp_path, {1: draw(1), None: draw(2)})
    with pytest.raises(DataError, match="day is null in 40 of the rows"):
        plan(spark, tmp_path, {}, {"sql": "SELECT * FROM {lake}"})
    assert plan(spark, tmp_path, {}, {"sql": "SELECT * FROM {lake} WHERE day IS NOT NULL"})["rows"] == 40


def test_an_odd_partition_is_no_holdout_of_the_first_version(spark, tmp_path):
    tables = {day: draw(day, 100 if day == 6 else 1) for day in range(1, 7)}
    record = plan(spark, tmp_path, tables, window={"policy": "holdout"})
    assert [entry["partition"] for entry in record["checks"]["quarantined"]] == ["6"]
    assert record["window"]["plan"].endswith("evaluate on partition 5")
