"""Parquet types that pandas writes and Spark rejects, in lakes and in plain folders."""

from __future__ import annotations

import json
from datetime import datetime, time
from decimal import Decimal
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from sparkdl.__main__ import main
from sparkdl._base.spark_settings import override_setting
from sparkdl.config.retraining import LakeConfig
from sparkdl.data.spark.files import read_files
from sparkdl.errors import DataError
from sparkdl.lake.sources.factory import open_source
from sparkdl.read.spark import parquet_types

if TYPE_CHECKING:
    from pyspark.sql import DataFrame, SparkSession

SKIPPED_HOUR = datetime(2024, 3, 10, 2, 30, 0, 123456)  # does not exist in New York
TIMES = [SKIPPED_HOUR, datetime(1969, 12, 31, 23, 59, 59, 999999), None]
UNREADABLE = {
    "half": pa.array(np.ones(1, np.float16)),
    "huge": pa.array([Decimal(1)], pa.decimal256(50, 0)),
    "clocks": pa.array([{"at": [time(10)], "n": 1}]),
}


def put(path: Path, columns: dict[str, Any], **options: Any) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    pq.write_table(pa.table(columns), path, **options)


def read_lake(spark: SparkSession, path: Path, wanted: set[str] | None = None, sql: str | None = None) -> DataFrame:
    source = open_source(spark, LakeConfig("day", path=str(path), type="int", sql=sql), wanted)
    try:
        seen = source.list_partitions("9")
        return source.read(seen, seen.partition_values)
    finally:
        source.close()


def make_columns(unit: str) -> dict[str, Any]:
    """Return timestamps at every depth, beside the types for which Spark and Arrow have different names."""
    local = pa.timestamp(unit)
    instant = pa.timestamp(unit, "Europe/Berlin")
    struct = pa.struct([("a.b", local), ("n", pa.uint8()), ("all", pa.list_(instant))])
    return {
        "id": [0, 1, 2],
        "local.time": pa.array(TIMES, local),
        "instant": pa.array(TIMES, instant),
        "struct": pa.array([{"a.b": SKIPPED_HOUR, "n": 200, "all": TIMES}, {}, None], struct),
        "list": pa.array([TIMES, [], None], pa.list_(local)),
        "map": pa.array([[(SKIPPED_HOUR, SKIPPED_HOUR)], [], None], pa.map_(local, instant)),
        "unsigned": pa.array([2**64 - 1, 0, None], pa.uint64()),
        "duration": pa.array([1, 2, None], pa.duration("ns")),
        "category": pa.array(["a", "b", None]).dictionary_encode(),
        "date": pa.array([0, 86_400_000, None], pa.date64()),
        "price": pa.array([Decimal("1.5"), None, None]),
        "nothing": pa.nulls(3),
    }


def to_json_rows(df: DataFrame) -> list[str]:
    return sorted(row[0] for row in df.selectExpr("to_json(struct(*))").collect())


def test_nanoseconds_read_as_spark_reads_microseconds(spark: SparkSession, tmp_path: Path) -> None:
    for day, unit in enumerate(("ns", "us", "ns")):
        put(tmp_path / f"mixed [1]/day={day}/p.parquet", make_columns(unit))
        put(tmp_path / f"micro/day={day}/p.parquet", make_columns("us"))
    (tmp_path / "mixed [1]/README.md").write_text("Three days.")
    with override_setting(spark, "spark.sql.session.timeZone", "America/New_York"):
        settings = spark.sql("SET").collect()
        expected = spark.read.parquet(str(tmp_path / "micro"))
        rows = to_json_rows(expected)
        for df in (
            read_lake(spark, tmp_path / "mixed [1]"),
            read_lake(spark, tmp_path / "mixed [1]", sql="SELECT * FROM {lake}"),
            read_files(spark, str(tmp_path / "mixed*")),
        ):
            assert df.drop("day").dtypes == expected.drop("day").dtypes
            assert to_json_rows(df) == rows
        assert spark.sql("SET").collect() == settings


def test_nanoseconds_are_truncated_and_may_be_absent(spark: SparkSession, tmp_path: Path) -> None:
    put(tmp_path / "day=1/p.parquet", {"x": [1], "t": pa.array([1_704_103_200_123_456_999], pa.timestamp("ns"))})
    put(tmp_path / "day=2/p.parquet", {"x": [2]})
    put(tmp_path / "day=3/p.parquet", {"x": [3], "t": [None]})
    df = read_lake(spark, tmp_path).orderBy("x")
    assert [row.t for row in df.collect()] == [datetime(2024, 1, 1, 10, 0, 0, 123456), None, None]


def test_unreadable_columns_are_skipped_unless_required(
    spark: SparkSession, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    others = {"uuid": pa.array([b"u" * 16], pa.uuid()), "int96": pa.array([1000], pa.timestamp("ns"))}
    others["clock"] = pa.array([time(10)])
    put(tmp_path / "day=1/p.parquet", {**UNREADABLE, **others}, use_deprecated_int96_timestamps=True)
    put(tmp_path / "day=2/p.parquet", {"half": [1.0]})  # must not become a column that is null on the first day
    for df in (read_lake(spark, tmp_path, {"uuid"}), read_files(spark, str(tmp_path), _unused=lambda _: UNREADABLE)):
        assert sorted(df.columns) == ["clock", "day", "int96", "uuid"]
        assert df.where("day = 1").first().clock == "10:00:00.000000"
        assert tuple(df.where("day = 1").selectExpr("uuid", "unix_micros(int96)").first()) == (b"u" * 16, 1)
    assert all(f"Skipping the unused column {name!r}" in caplog.text for name in UNREADABLE)
    with pytest.raises(DataError, match=r"'half' is needed.*halffloat in .*day=1/p.parquet"):
        read_lake(spark, tmp_path, {"half"})
    with pytest.raises(DataError, match="exclude"):
        read_files(spark, str(tmp_path))


def test_a_small_file_with_float16_is_read_on_the_driver(spark: SparkSession, tmp_path: Path) -> None:
    put(tmp_path / "a.parquet", {"half": UNREADABLE["half"]})
    assert read_files(spark, str(tmp_path / "a.parquet")).first().half == 1


def test_corrupt_file_beside_nanoseconds_is_named(spark: SparkSession, tmp_path: Path) -> None:
    put(tmp_path / "day=1/p.parquet", make_columns("ns"))
    put(tmp_path / "day=2/p.parquet", make_columns("ns"))
    (tmp_path / "day=2/p.parquet").write_bytes(b"\xff\xff\xff\xffPAR1")
    with pytest.raises(DataError, match=r"day=2/p\.parquet"):
        read_lake(spark, tmp_path)


def test_footers_for_spark_connect_equal_those_of_the_driver(spark: SparkSession, tmp_path: Path) -> None:
    put(tmp_path / "a b/day=1/p.parquet", make_columns("ns"))
    put(tmp_path / "a b/day=2/p.parquet", UNREADABLE)
    paths = [f"{tmp_path}/a b/day=1/p.parquet", f"file://{tmp_path}/a b/day=2/p.parquet"]
    footers = dict(parquet_types._read_footers(spark, paths))
    assert list(footers) == paths
    assert dict(parquet_types._read_footers_on_executors(spark, paths)) == footers


@pytest.mark.usefixtures("spark")
def test_lake_commands_use_nanoseconds_as_feature_key_and_slice(tmp_path: Path) -> None:
    rng = np.random.default_rng(0)
    for day in range(1, 6):
        start = pd.Timestamp(2024, 1, day).as_unit("ns")
        rows = pd.DataFrame({"x": rng.normal(size=200), "clock": time(10), "shift": start.replace(day=1)})
        rows["created"] = start + pd.to_timedelta(np.arange(200) * 60_000_000_007)
        rows["paid"] = rows.created.dt.tz_localize("Europe/Berlin")
        rows["y"] = 2 * rows.x + 0.1 * rng.normal(size=200)
        folder = tmp_path / f"lake/day=2024-01-0{day}"
        folder.mkdir(parents=True)
        rows.to_parquet(
            folder / "p.parquet", coerce_timestamps="us" if day == 2 else None, allow_truncated_timestamps=True
        )
    config = tmp_path / "job.toml"
    config.write_text(
        '[data]\nfeatures = ["x", "paid"]\nlabel = "y"\nkey = ["created"]\n[loss]\nname = "mse"\n'
        '[model]\nname = "tabular"\nbags = 1\n[training]\nepochs = 1\n[evaluation]\nslices = ["shift"]\n'
        '[lake]\npath = "lake"\npartition = "day"\n[registry]\npath = "registry"\nname = "m"\n'
        '[monitor]\npath = "scored"\nkey = ["created"]\n'
    )
    registry = ["--registry", str(tmp_path / "registry"), "--name", "m"]
    result = tmp_path / "monitor.json"
    assert main(["retrain", str(config), "--as-of", "2024-01-04"]) == 0
    assert main(["predict", *registry, "--as-of", "2024-01-05", str(tmp_path / "scored")]) == 0
    assert main(["monitor", str(config), "--as-of", "2024-01-05", "--json", str(result)]) == 0
    assert main(["replay", str(config), "--from", "2024-01-04", "--to", "2024-01-05"]) == 0
    scored = pd.read_parquet(tmp_path / "scored")
    assert sorted(scored.created) == list(rows.created.dt.floor("us"))
    observations = json.loads(result.read_text())["observations"]
    assert {each["slice"]: each["labeled"] for each in observations} == {"": 200, "shift = 2024-01-01 00:00:00": 200}
