"""Retraining and monitoring of networks for images, sequences and texts, on real lakes."""

import shutil

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from sparkdl.config import from_dict
from sparkdl.errors import DataError
from sparkdl.lake import Registry, monitor, retrain
from sparkdl.lake.partitions.rows import PARTITION, repeat_partitions
from sparkdl.lake.registry.run_records import read_all_run_records
from tests.support.pictures import encode

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

CNN = {"name": "cnn", "filters": [4], "hidden": 8}


def configure(folder, model, data=(), lake=(), **sections):
    table = {
        "data": {"features": ["x"], "label": "y", **dict(data)},
        "model": model,
        "training": {"epochs": 1, "workers": 1},
        "lake": {"path": "lake", "partition": "day", "type": "int", **dict(lake)},
        "registry": {"path": "registry", "name": "m"},
    }
    return from_dict(table | sections, folder=str(folder))


def write(folder, day, rows, name="part-0"):
    (folder / f"day={day}").mkdir(parents=True, exist_ok=True)
    pq.write_table(pa.table(rows), folder / f"day={day}" / f"{name}.parquet")


def draw_images(seed, light=1.0, count=60):
    rng = np.random.default_rng(seed)
    y = rng.integers(0, 2, count)
    pixels = rng.integers(0, 200, (count, 8, 8, 3)) + 40 * y[:, None, None, None]
    return {"x": [encode((light * each).astype(np.uint8)) for each in pixels], "y": y}


def draw_damaged_images(seed):
    rows = draw_images(seed)
    rows["x"][7] = rows["x"][7][:100]
    return rows


@pytest.mark.parametrize(
    ("first_run", "sections"),
    [
        (2, {}),
        (None, {}),
        (2, {"window": {"policy": "holdout"}}),  # the row is in the holdout
    ],
    ids=["update", "first fit", "evaluation"],
)
def test_a_damaged_image_names_its_partition_file_and_row(spark, tmp_path, first_run, sections):
    for day in range(1, 6):
        write(tmp_path / "lake", day, draw_damaged_images(day) if day == 3 else draw_images(day))
    for number in (1, 2):
        write(tmp_path / "lake", 5, draw_damaged_images(9) if number == 1 else draw_images(8), f"part-{number}")
    config = configure(tmp_path, CNN, checks={"exclude": [3]}, **sections)
    if first_run:
        retrain(config, str(first_run), spark=spark)
    with pytest.raises(
        DataError, match=r"partition 5, file day=5/part-1\.parquet, row 7, column 'x': 100 bytes"
    ) as error:
        retrain(config, "5", spark=spark)
    assert read_all_run_records(Registry.at(tmp_path / "registry", "m"))[-1]["reason"] == str(error.value)


@pytest.mark.parametrize("source", ["files", "delta", "sql"])
def test_a_vector_of_another_length_is_located_in_each_kind_of_lake(spark, tmp_path, source):
    for day in (1, 2, 3):
        rows = {"x": np.ones((20, 2 if day == 2 else 3)).tolist(), "y": np.arange(20) % 2}
        if source == "delta":
            table = pa.table(rows | {"day": [day] * 20})
            pytest.importorskip("deltalake").write_deltalake(
                tmp_path / "lake", table, partition_by="day", mode="append"
            )
        else:
            write(tmp_path / "lake", day, rows)
    lake = {"files": {}, "delta": {"format": "delta"}, "sql": {"sql": "SELECT * FROM {lake}"}}[source]
    place = "partition 2" if source == "sql" else r"partition 2, file \S*day=2/\S+\.parquet, row 0"
    with pytest.raises(DataError, match=f"{place}, column 'x': 2 elements") as error:
        retrain(configure(tmp_path, {"name": "mlp"}, lake=lake), "3", spark=spark)
    assert "partition 0" not in str(error.value)


def test_the_checks_and_the_monitor_see_darker_images(spark, tmp_path):
    for day in range(1, 9):
        rows = draw_images(day, light=0.4 if day == 8 else 1.0)
        write(tmp_path / "lake", day, rows)
        if day > 6:
            write(tmp_path / "scored", day, rows | {"probability": [[0.5, 0.5]] * 60, "model_version": ["000001"] * 60})
    # After one epoch, the network is worse than a constant.
    config = configure(tmp_path, CNN, monitor={"path": "scored"}, evaluation={"margin": 1.0})
    retrain(config, "6", spark=spark)
    found = {day: {alert.column for alert in monitor(config, day, spark=spark).alerts} for day in ("7", "8")}
    assert found == {"7": set(), "8": {"x (brightness)", "x (contrast)"}}
    drifted = [retrain(config, day, spark=spark, dry_run=True).record["checks"]["drifted"] for day in ("7", "8")]
    assert drifted == [[], ["x (brightness)", "x (contrast)"]]

    shutil.rmtree(tmp_path / "scored" / "day=8")
    logged = {"x": ["image"] * 60, "probability": [[0.5, 0.5]] * 60, "model_version": ["000001"] * 60}
    write(tmp_path / "scored", 8, logged)  # as the request log holds images
    assert not monitor(config, "8", spark=spark).alerts


def test_the_checks_see_shorter_texts_and_louder_sequences_in_a_table(spark, tmp_path):
    for day in (1, 2):
        rng = np.random.default_rng(day)
        texts = [" ".join(f"w{i}" for i in rng.integers(999, size=rng.integers(5, 9) * (3 - day))) for _ in range(200)]
        write(
            tmp_path / "lake", day, {"x": texts, "z": rng.normal(0, day**2, (200, 9)).tolist(), "y": np.arange(200) % 2}
        )
    columns = {"x": {"kind": "text", "hash": 256}, "z": {"kind": "sequence", "length": 9}}
    data = {"features": ["x", "z"], "columns": columns}
    config = configure(tmp_path, {"name": "mlp"}, data, checks={"outside": {"warn": 0.0, "stop": 0.01}})
    retrain(config, "1", spark=spark)
    checks = retrain(config, "2", spark=spark, dry_run=True).record["checks"]
    assert checks["drifted"] == ["x (length)", "z (mean)", "z (spread)"]


def test_partitions_are_repeated_alike_on_spark_and_on_the_driver(spark):
    rows = pa.table({"x": np.arange(1600), PARTITION: np.repeat(["1", "2", "3", "4"], 400)})
    copies = {"2": 0.5, "3": 1, "4": 3}
    frame = spark.createDataFrame(rows.to_pylist())
    for result in (repeat_partitions(rows, copies, "s"), repeat_partitions(frame, copies, "s").toArrow()):
        counts = np.bincount(result["x"], minlength=1600).reshape(4, 400)
        assert [{*each} for each in counts] == [{0}, {0, 1}, {1}, {3}]
        assert 150 < counts[1].sum() < 250
