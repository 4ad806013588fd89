"""Functions over groups of rows give the same results on Arrow tables and on Spark."""

import numpy as np
import pyarrow as pa
import pytest

from sparkdl.errors import DataError
from sparkdl.tasks import groups
from sparkdl.tasks.groups import collect, concat_marked, count_values, map_groups
from sparkdl.versions import create_dataframe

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
