"""The shortcuts that reduce the fixed cost of a Spark job."""

import socket
import sys
from unittest import mock

import pyarrow as pa
import pytest

from sparkdl import DataSpec
from sparkdl.backends.spark.classic.backend import SparkBackend
from sparkdl.backends.spark.classic.task_input import avoid_task_input_delay
from sparkdl.data.spark.materialize import write_shards
from sparkdl.data.spark.shuffle import shuffle_batches

pytestmark = pytest.mark.versions


def test_a_task_acknowledges_its_header(spark):
    def count_acknowledgments(items):
        with mock.patch.object(socket.socket, "setsockopt") as set_option:
            return [(list(avoid_task_input_delay(items)), set_option.call_count)]

    results = spark.sparkContext.parallelize([5], 1).mapPartitions(count_acknowledgments).collect()
    assert results == [([5], int(sys.platform == "linux"))]
    assert count_acknowledgments([5]) == [([5], 0)]  # outside a Spark worker


def test_the_backend_reads_settings_without_copying_them(spark, monkeypatch):
    monkeypatch.delenv("PYSPARK_PYTHON", raising=False)
    monkeypatch.setattr(spark.sparkContext, "getConf", None)
    backend = SparkBackend(spark)
    assert backend.driver_host == spark.conf.get("spark.driver.host")
    assert backend.max_result_bytes == 1 << 30


def test_a_shuffle_of_one_source_occupies_every_slot(spark):
    batch = pa.record_batch({"part": [1, 0, 1], "text": ["a", "b", "c"]})
    shuffled = shuffle_batches(spark.sparkContext, [lambda: iter([batch])], 2, "part")
    assert shuffled.map(lambda row: row["text"].to_pylist()).glom().collect() == [[["b"]], [["a"], ["c"]]]
    assert b"(2) PairwiseRDD" in shuffled.toDebugString()


@pytest.mark.parametrize("shards", [1, 2])
def test_one_python_worker_writes_a_shard(spark, shards):
    """Each further worker in a task would import the package again, and stay in the executor's memory."""
    df = spark.range(100).selectExpr("rand(1) as x", "id % 2 as y")
    with write_shards(df, DataSpec(["x"], "y"), shards) as written:
        last_stage = written.kept.rdd.toDebugString().decode().partition("+-")[0]
        assert last_stage.count("PythonRDD[") == 1
        assert "SQLExecutionRDD" in last_stage
        assert written.info.train_rows == 100
