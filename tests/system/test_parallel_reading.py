"""How many tasks read a DataFrame, and the regrouping and statistics of their shards."""

from __future__ import annotations

import os
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pyspark.sql import functions as F

import sparkdl
from sparkdl import DataSpec
from sparkdl.data import Placement, Text
from sparkdl.data.shards.local import write_local_shards
from sparkdl.data.spark.files import read_files
from sparkdl.data.spark.materialize import write_shards
from sparkdl.data.spark.parallelism import count_reading_tasks, distribute_rows, distribute_scan
from sparkdl.errors import DataError, TrainingError
from sparkdl.read.spark.parquet_scan import try_build_pyarrow_scan
from tests.support.large_statistics import check_statistics_are_merged_on_the_executors
from tests.support.pretrained import GOLDEN, make_images
from tests.support.spark_processes import ROOT

SPEC = DataSpec(("x", "name"), "y", valid_fraction=0.2)
ENCODED = replace(SPEC, columns={"name": Text(GOLDEN / "bert")})


def table(rows=600):
    """A table with many duplicate rows, which the validation split divides."""
    rng = np.random.default_rng(0)
    names = [f"name {k}" for k in rng.integers(0, 5, rows)]
    return pa.table({"x": rng.integers(0, 40, rows) * 1.0, "name": names, "y": rng.integers(0, 2, rows)})


def numbers(spark, rows, partitions=None):
    return spark.range(rows, numPartitions=partitions).selectExpr("id * 1d as x", "'a' as name", "id % 2 as y")


def summarize(shards):
    return [(h.train.rows, h.train.checksum, h.valid.rows, h.valid.checksum) for h in shards.handles], (
        shards.info.to_json()
    )


def count_jobs(spark):
    """Return the number of jobs that the session has started."""
    return spark.sparkContext._jsc.sc().dagScheduler().numTotalJobs()


@pytest.mark.versions
def test_the_plan_decides_the_reading_tasks_without_a_job(spark):
    income = read_files(spark, ROOT / "data" / "income" / "train.csv")
    small = numbers(spark, 100, 32)
    before = count_jobs(spark)
    assert count_reading_tasks(income, DataSpec(income.columns[:-1], "income"), 32) == 1
    assert count_reading_tasks(small, SPEC, 32) == 1
    assert count_reading_tasks(small, SPEC, 32, rows=10**9) == 32
    assert count_reading_tasks(small.repartition(200, "x").orderBy("y"), SPEC, 32) == 1
    assert 1 < count_reading_tasks(numbers(spark, 3 * 10**6), SPEC, 32) < 32
    assert count_reading_tasks(numbers(spark, 10**9), SPEC, 32) == 32
    assert count_reading_tasks(small, DataSpec("x", "y", image="encoded"), 32) == 32
    assert count_reading_tasks(small, ENCODED, 32) == 32
    assert count_reading_tasks(small.mapInArrow(lambda batches: batches, small.schema), SPEC, 32) == 32
    assert count_jobs(spark) == before


@pytest.mark.versions
def test_an_input_of_unknown_size_is_probed(spark):
    listed = spark.createDataFrame([(1.0, "a", 0)] * 50, "x double, name string, y int")
    assert count_reading_tasks(listed, SPEC, 32) == 1
    assert distribute_rows(listed, SPEC)[0].rdd.getNumPartitions() == 1
    assert count_reading_tasks(numbers(spark, 2000).crossJoin(spark.range(2000)), SPEC, 32) == 32


@pytest.mark.versions
@pytest.mark.parametrize("reader", ["pyarrow", "spark"])
def test_regrouping_needs_neither_the_source_nor_the_old_shards(spark, tmp_path, reader):
    source = tmp_path / "rows.parquet"
    pq.write_table(table(), source)
    df = spark.read.parquet(str(source))
    placement = Placement.from_rank_count(4, idle=1, ranges=5)
    with write_shards(df if reader == "pyarrow" else df.where("y >= 0"), SPEC, 2) as first:
        source.unlink()
        regrouped = first.reshard(placement)
    with regrouped, write_local_shards(table().to_batches(), SPEC, placement, tmp_path) as direct:
        assert summarize(regrouped) == summarize(direct)
        os.remove(regrouped.handles[1].train.path)
        regrouped.rebuild()
        assert os.path.exists(regrouped.handles[1].train.path)
        with regrouped.reshard(Placement.from_rank_count(2)) as again:
            assert summarize(again) == summarize(first)


def test_regrouped_shards_are_rebuilt_from_the_source_unless_it_has_changed(spark, tmp_path):
    source = tmp_path / "rows.parquet"
    pq.write_table(table(), source)
    with write_shards(spark.read.parquet(str(source)), SPEC, 2) as first:
        regrouped = first.reshard(Placement.from_rank_count(1))
    with regrouped:
        expected = summarize(regrouped)
        written = regrouped.kept._with_statistics  # Spark cleans no shuffle behind another persisted RDD
        written.cleanShuffleDependencies(blocking=True)  # as if all executors were lost
        regrouped.rebuild()
        assert summarize(regrouped) == expected
        pq.write_table(table(500), source)
        written.cleanShuffleDependencies(blocking=True)
        with pytest.raises(TrainingError, match="changed"):
            regrouped.reshard(Placement.from_rank_count(2))


def count_rows_per_partition(df):
    return [
        rows for _, rows in sorted(df.select(F.spark_partition_id().alias("task")).groupBy("task").count().collect())
    ]


@pytest.mark.versions
def test_one_input_file_is_split_for_an_encoder_and_small_inputs_are_gathered(spark, tmp_path):
    pq.write_table(table(), tmp_path / "rows.parquet")
    df = spark.read.parquet(str(tmp_path / "rows.parquet"))
    scan = try_build_pyarrow_scan(df, SPEC.required_columns)
    assert len(distribute_scan(df, SPEC, scan).partitions) == 1
    split = distribute_scan(df, ENCODED, scan)
    parts = [pa.Table.from_batches(split.read([pa.record_batch({"id": [task]})])) for task in range(2)]
    assert [part.num_rows for part in parts] == [300, 300]
    assert pa.concat_tables(parts).select(["x", "name", "y"]) == table()
    assert len(count_rows_per_partition(distribute_rows(df.where("y >= 0"), ENCODED)[0])) == 2
    small = numbers(spark, 100, 8)
    for gathered in (small, small.repartition(8), small.join(spark.range(2).toDF("y"), "y")):
        assert count_reading_tasks(gathered, SPEC, 8) == 1
        assert count_rows_per_partition(distribute_rows(gathered, SPEC)[0]) == [100]


@pytest.mark.parametrize("reader", ["pyarrow", "spark"])
def test_errors_name_the_position_of_a_row_before_it_was_moved(spark, tmp_path, reader):
    images = [b"not an image" if row == 7 else make_images()[0] for row in range(9)]
    pq.write_table(pa.table({"x": images, "y": [0] * 9}), tmp_path / "rows.parquet")
    df = spark.read.parquet(str(tmp_path / "rows.parquet"))
    spec = DataSpec("x", "y", image="encoded")
    with pytest.raises(DataError, match="partition 0, row 7,"):
        write_shards(df if reader == "pyarrow" else df.where("y >= 0"), spec, 1)


def test_deleting_shards_again_runs_no_job(spark):
    shards = write_shards(
        numbers(spark, 100, 1).withColumn("label", F.col("x") % 2 == 0), sparkdl.DataSpec(["x"], "label"), 2
    )
    shards.delete()
    before = count_jobs(spark)
    shards.delete()
    assert count_jobs(spark) == before


@pytest.mark.versions
def test_large_statistics_are_merged_on_the_executors(spark):
    check_statistics_are_merged_on_the_executors(spark)
