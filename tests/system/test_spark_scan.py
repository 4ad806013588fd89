"""Direct Parquet reads in tasks give the same rows as Spark's reader."""

from __future__ import annotations

import json
from contextlib import contextmanager
from datetime import datetime

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pyspark.sql import functions as F

from sparkdl import DataSpec
from sparkdl.data.spark.materialize import write_shards
from sparkdl.read.io.files import BATCH_BYTES, read_parquet_batches
from sparkdl.read.spark import parquet_scan as spark_scan
from sparkdl.read.spark.columns import prepare_arrow_transfer
from sparkdl.read.spark.parquet_scan import try_build_pyarrow_scan

NAMES = ["text", "whole", "odd . name", "part"]
SPEC = DataSpec(("whole", "text", "odd . name"), "part", columns={"whole": "category"}, valid_fraction=0.2)


def table(rows: int = 900) -> pa.Table:
    rng = np.random.default_rng(0)
    return pa.table(
        {
            "part": pa.array(rng.integers(0, 2, rows)).cast(pa.int8()),
            "whole": pa.array(rng.integers(0, 50, rows), mask=rng.random(rows) < 0.1),
            "odd . name": pa.array(rng.random(rows), pa.float32()),
            "text": pa.array([f"t{i}" for i in rng.integers(0, 20, rows)]).dictionary_encode(),
        }
    )


@pytest.fixture(scope="module")
def path(tmp_path_factory):
    """Two files with row groups of unequal size."""
    folder = tmp_path_factory.mktemp("my table, 100%")
    pq.write_table(table().slice(0, 700), folder / "a b.parquet", row_group_size=130)
    pq.write_table(table().slice(700), folder / "b.parquet", row_group_size=17)
    return str(folder)


def read_directly(df, names):
    """Return a DataFrame of partition IDs, and the function that reads the rows of those partitions."""
    scan = try_build_pyarrow_scan(df, names)
    count = len(scan.partitions)
    return df.sparkSession.range(0, count, 1, count), scan.read


def partitions(given):
    """The rows of each partition, as a task gets them."""
    df, read = given

    def task(batches):
        for batch in read(batches):
            yield pa.RecordBatch.from_arrays([pa.array([json.dumps(batch.to_pylist())])], ["rows"])

    rows = df.mapInArrow(task, "rows string").select(F.spark_partition_id().alias("part"), "rows").collect()
    actual = {row.part: [] for row in rows}
    for row in rows:
        actual[row.part] += json.loads(row.rows)
    return actual


def test_tasks_read_what_spark_would_give_them(spark, path):
    """Partitions that end in the midst of files have the same rows in the same order."""
    spark.conf.set("spark.sql.files.maxPartitionBytes", "3000")
    try:
        df = spark.read.parquet(path)
        ours, theirs = partitions(read_directly(df, NAMES)), partitions(prepare_arrow_transfer(df, NAMES))
    finally:
        spark.conf.unset("spark.sql.files.maxPartitionBytes")
    assert len(ours) > 3
    assert ours == theirs
    assert sum(map(len, ours.values())) == 900


def test_only_plain_scans_are_read_by_tasks(spark, path, tmp_path):
    df = spark.read.parquet(path)
    pq.write_to_dataset(table(), tmp_path / "folders", partition_cols=["part"])
    df.write.orc(str(tmp_path / "orc"))
    cases = {
        "filter": df.filter("whole > 3"),
        "limit": df.limit(5),
        "sample": df.sample(0.5),
        "computed": df.withColumn("whole", F.col("whole") + 1),
        "renamed": df.select(*(F.col(f"`{a}`").alias(b) for a, b in zip(NAMES, NAMES[1:] + NAMES[:1], strict=True))),
        "union": df.union(df),
        "shuffled": df.repartition(2),
        "other letters": df.select("text", F.col("WHOLE"), "`odd . name`", "part"),
        "folders": spark.read.parquet(str(tmp_path / "folders")),
        "another type": spark.read.schema("text string, whole double, `odd . name` float, part byte").parquet(path),
        "absent": spark.read.schema("text string, whole long, `odd . name` double, part byte").parquet(path),
        "other format": spark.read.orc(str(tmp_path / "orc")),
        "rows in memory": spark.createDataFrame(df.toPandas()),
    }
    assert [name for name, case in cases.items() if try_build_pyarrow_scan(case, case.columns) is not None] == []
    assert try_build_pyarrow_scan(df, NAMES) is not None
    df.cache()
    try:
        assert try_build_pyarrow_scan(df, NAMES) is None
    finally:
        df.unpersist()


def test_spark_reads_what_a_task_cannot(spark, path, monkeypatch):
    """Spark fills the columns that a file lacks with nulls."""
    df = spark.read.schema("text string, whole long, more double, part byte").parquet(path)
    spec = DataSpec(("whole", "text", "more"), "part", columns={"whole": "category"}, valid_fraction=0.2)
    with write_shards(df, spec, 2) as shards:
        expected = [h[:1] + h.train[1:] + h.valid[1:] for h in shards.handles], shards.info.to_json()
    tried = []
    monkeypatch.setattr(spark_scan, "_file_matches_schema", lambda *_: tried.append(1) or True)
    with write_shards(df, spec, 2) as shards:
        assert ([h[:1] + h.train[1:] + h.valid[1:] for h in shards.handles], shards.info.to_json()) == expected
    assert tried


@pytest.mark.parametrize("writer", ["pyarrow", "spark", "legacy spark"])
def test_tasks_read_array_columns_like_spark(spark, tmp_path, writer):
    columns = {
        "pixels": pa.array([[1, None], [], None], pa.list_(pa.int16())),
        "fixed": pa.array([[1, 2], [3, 4], [5, 6]], pa.list_(pa.field("item", pa.float32(), nullable=False), 2)),
        "nested": pa.array([[["a"], None], [[]], None], pa.large_list(pa.list_(pa.string()))),
    }
    pq.write_table(pa.table(columns), tmp_path / "pyarrow")
    if writer != "pyarrow":
        spark.conf.set("spark.sql.parquet.writeLegacyFormat", writer == "legacy spark")
        try:
            spark.read.parquet(str(tmp_path / "pyarrow")).write.parquet(str(tmp_path / writer))
        finally:
            spark.conf.unset("spark.sql.parquet.writeLegacyFormat")
    df = spark.read.parquet(str(tmp_path / writer))
    assert partitions(read_directly(df, df.columns)) == partitions(prepare_arrow_transfer(df, df.columns))


MOMENTS = [datetime(1000, 3, 1, 1, 2, 3), datetime(1899, 5, 6), datetime(2024, 3, 31, 1, 30, 0, 123000), None]
LITERAL_TIMES = {f"spark.sql.parquet.{key}": value for key, value in spark_scan.LITERAL_TIMES.items()}


@contextmanager
def configure(spark, settings):
    old = {key: spark.conf.get(key) for key in settings}
    try:
        for key, value in settings.items():
            spark.conf.set(key, value)
        yield
    finally:
        for key, value in old.items():
            spark.conf.set(key, value)


def write_times(spark, folder, settings=None):
    """Write dates and times with PyArrow, and with these settings also with Spark. Return the last file's frame."""
    kinds = {"day": pa.date32(), "naive": pa.timestamp("us"), "zoned": pa.timestamp("ms", "Asia/Tokyo")}
    pq.write_table(
        pa.table({name: pa.array(MOMENTS).cast(kind, safe=False) for name, kind in kinds.items()}), folder / "a"
    )
    if settings is None:
        return spark.read.parquet(str(folder / "a"))
    with configure(spark, {f"spark.sql.parquet.{key}": value for key, value in settings.items()}):
        spark.read.parquet(str(folder / "a")).write.parquet(str(folder / "b"))
    return spark.read.parquet(str(folder / "b"))


@pytest.mark.parametrize("stored", [None, "INT96", "TIMESTAMP_MILLIS"])
def test_tasks_read_dates_and_times_like_spark(spark, tmp_path, stored):
    modes = {"datetimeRebaseModeInWrite": "corrected", "int96RebaseModeInWrite": "corrected"}

    def describe(given):
        df, read = given

        def task(batches):
            for batch in read(batches):
                columns = [
                    f"{each.type} {each.view(f'int{each.type.bit_width}').to_pylist()}" for each in batch.columns
                ]
                yield pa.record_batch({"column": columns})

        return df.mapInArrow(task, "column string").collect()

    with configure(spark, LITERAL_TIMES | {"spark.sql.session.timeZone": "Europe/Berlin"}):
        df = write_times(spark, tmp_path, stored and modes | {"outputTimestampType": stored})
        ours = describe(read_directly(df, df.columns))
        assert len(ours) == 3
        assert ours == describe(prepare_arrow_transfer(df, df.columns))


def test_spark_reads_the_times_that_it_converts(spark, tmp_path):
    with configure(spark, LITERAL_TIMES):
        legacy = write_times(
            spark, tmp_path, {"datetimeRebaseModeInWrite": "legacy", "int96RebaseModeInWrite": "legacy"}
        )
        assert try_build_pyarrow_scan(legacy, ["day"]) is None
        with_option = spark.read.option("datetimeRebaseMode", "LEGACY").parquet(str(tmp_path / "a"))
        assert try_build_pyarrow_scan(with_option, ["day"]) is None
        df = spark.read.parquet(str(tmp_path / "a"))
        assert try_build_pyarrow_scan(df, ["day"]) is not None
        with configure(spark, {"spark.sql.parquet.datetimeRebaseModeInRead": "legacy"}):
            assert try_build_pyarrow_scan(df, ["day"]) is None


def test_run_length_encoded_arrays_are_read_in_bounded_batches(tmp_path):
    pq.write_table(pa.table({"x": list(np.zeros((100, 50_000), np.float32))}), tmp_path / "zeros")
    assert max(batch.nbytes for batch in read_parquet_batches(str(tmp_path / "zeros"), ["x"])) <= BATCH_BYTES


def test_shards_do_not_depend_on_who_reads_the_files(spark, path):
    direct = spark.read.parquet(path)
    filtered, results = direct.filter("part >= 0"), []
    for train, valid in ((direct, direct), (direct, filtered), (filtered, filtered)):
        with write_shards(train, DataSpec(("whole", "text"), "part"), 2, valid_df=valid) as shards:
            assert (b"FileScanRDD" not in shards.kept.rdd.toDebugString()) == (valid is direct)
            shards.rebuild()
            results.append(([(h.train.checksum, h.valid.checksum) for h in shards.handles], shards.info.to_json()))
    assert results[0] == results[1] == results[2]
