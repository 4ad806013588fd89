"""Functions over groups of rows give the same results on Arrow tables and on Spark."""

import os
import re
import uuid

import numpy as np
import pyarrow as pa
import pytest
from pyspark import TaskContext

from sparkdl._base.versions import create_dataframe
from sparkdl.data.spark.snapshots import hold_snapshot
from sparkdl.errors import DataError
from sparkdl.read.spark.input_plan import explain
from sparkdl.tasks import groups
from sparkdl.tasks.groups import collect, concat_marked, count_values, map_groups

SCHEMA = pa.schema({"id": pa.string(), "values": pa.list_(pa.int64())})
SIZES = {"a": 1, "b": 23, "c": 2, "d": 4, "e": 4, "f": 1}


def make_rows():
    rows = pa.Table.from_pylist([{"the.id": k, "t": i // 2, "v": i} for k, n in SIZES.items() for i in range(n)])
    return rows.take(np.random.default_rng(0).permutation(len(rows)))


def list_values(frame):
    def gather(rows, starts):
        values = pa.ListArray.from_arrays(starts, rows["v"].chunk(0))
        return pa.table({"id": rows["the.id"].take(starts[:-1]), "values": values})

    result = collect(map_groups(frame, gather, SCHEMA, group="the.id", order="t", columns=["v"]))
    return sorted((row["id"], row["values"]) for row in result.to_pylist())


@pytest.mark.parametrize("chunk_rows", [1, 2, 3, 4, 8, 1000])
def test_groups_arrive_whole_and_sorted(chunk_rows, monkeypatch):
    monkeypatch.setattr(groups, "CHUNK_ROWS", chunk_rows)
    assert list_values(make_rows()) == [(key, list(range(size))) for key, size in SIZES.items()]
    assert list_values(make_rows()[:0]) == []


def test_a_null_time_names_its_group():
    with pytest.raises(DataError, match=r"'t'.*null for the\.id 'b'"):
        list_values(pa.table({"the.id": ["a", "b"], "t": [1, None], "v": [1, 2]}))


def test_spark_agrees_with_arrow(spark):
    rows = make_rows()
    df = create_dataframe(spark, rows)
    assert list_values(df) == list_values(rows)
    assert count_values(df, "the.id", 2).to_pydict() == {"value": ["b", "d"], "count": [23, 4]}
    assert count_values(rows, "the.id", 2).to_pydict() == {"value": ["b", "d"], "count": [23, 4]}
    marked = collect(concat_marked(df, df.limit(2), ["the.id"], "new"))
    assert marked["new"].to_pylist() == concat_marked(rows, rows[:2], ["the.id"], "new")["new"].to_pylist()
    with pytest.raises(DataError, match=r"^column 'the\.id' must have a value"):
        list_values(create_dataframe(spark, pa.table({"the.id": ["a", None], "t": [1, 2], "v": [1, 2]})))


def list_tasks(frame):
    def name_task(rows, starts):
        return pa.table({"id": [TaskContext.get().partitionId()] * (len(starts) - 1)})

    return map_groups(frame, name_task, pa.schema({"id": pa.int64()}), group="id", order=None, columns=())


def test_a_large_input_gets_more_tasks_than_the_shuffle_setting(spark):
    assert spark.conf.get("spark.sql.shuffle.partitions") == "3"
    plan = explain(list_tasks(spark.range(10**9)))
    assert int(re.search(r"RepartitionByExpression \[.*\], (\d+)", plan)[1]) == 60  # 7.5 GiB in splits of 128 MiB
    with hold_snapshot(spark.range(100, numPartitions=6)) as rows:
        assert len(collect(list_tasks(rows))["id"].unique()) == 6
    assert len(collect(list_tasks(spark.range(100, numPartitions=6)))["id"].unique()) == 1


def test_a_worker_unpickles_a_large_function_once(spark):
    class Large:
        def __init__(self):
            self.weights = np.zeros(groups.MIN_SHARED_BYTES, np.uint8)

        def __setstate__(self, state):
            self.copy = str(uuid.uuid4())

        def __call__(self, rows, starts):
            return pa.table({"process": [str(os.getpid())], "copy": [self.copy]})

    schema = pa.schema({"process": pa.string(), "copy": pa.string()})
    with hold_snapshot(spark.range(100, numPartitions=8)) as rows:
        calls = [collect(map_groups(rows, Large(), schema, group="id", order=None, columns=())) for _ in range(2)]
    both = pa.concat_tables(calls)
    assert len(both["copy"].unique()) == len(both["process"].unique()) < len(both)
