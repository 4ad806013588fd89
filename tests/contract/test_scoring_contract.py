"""`transform(df)` is `df` with more columns, for random queries. `losing_queries.py` also deletes shuffle files.

The reference is the same model as a plain UDF. An order counts if the query defines one, and a partitioning if the
query asks for one.
"""

import os
import random
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pyspark.sql import DataFrame
from pyspark.sql import functions as F

import sparkdl
from sparkdl import DataSpec
from sparkdl.api.inference.row_cost import RowCost
from sparkdl.api.inference.scoring import Scorer
from sparkdl.data import Text

pytestmark = pytest.mark.versions

ROWS = 600


class Query(NamedTuple):
    """A DataFrame with a unique `id`, a `user` and a `text`, and what it promises."""

    df: DataFrame
    is_ordered: bool = True
    keeps_partitions: bool = False
    is_fixed: bool = True  # else the text differs between attempts


def join(query, hint):
    users = query.df.sparkSession.read.parquet(*query.df.inputFiles()).groupBy("user").count().where("user != 3")
    return Query(query.df.join(users.hint(hint), "user").select("id", "user", "text"), False)


def keep(change):
    return lambda query: query._replace(df=change(query.df))


STEPS = {
    "filter": keep(lambda df: df.where("id % 7 != 1")),
    "prompt": keep(lambda df: df.withColumn("text", F.concat("text", F.lit("\n+- Project card")))),
    "udf": keep(lambda df: df.withColumn("text", F.udf(str.upper)("text"))),
    "distinct": lambda q: Query(q.df.distinct(), False),
    "groupBy": lambda q: Query(q.df.groupBy("id", "user").agg(F.max("text").alias("text")), False),
    "merge": lambda q: join(q, "merge"),
    "broadcast": lambda q: join(q, "broadcast"),
    "orderBy": lambda q: Query(q.df.orderBy("user", F.desc("id"))),
    "top": lambda q: Query(q.df.orderBy(F.desc("id")).limit(400)),
    "oneFile": lambda q: Query(q.df.orderBy("user", "id").coalesce(1), True, True),
    "byUser": lambda q: Query(q.df.repartition("user"), False, True),
    "byCount": lambda q: Query(q.df.repartition(5, "user").sortWithinPartitions(F.desc("id")), True, True),
}


def compose(rows, seed):
    """Return a query of up to three steps. Its last step cycles through STEPS, and every fourth query varies."""
    rng = random.Random(seed)
    names = [*rng.choices(list(STEPS), k=rng.randrange(3)), list(STEPS)[seed % len(STEPS)]]
    query = Query(rows)
    for name in names:
        query = STEPS[name](query)
    if rng.random() < 0.25:
        vary = F.udf(lambda text: f"{text} {os.urandom(1)[0]}").asNondeterministic()
        query = query._replace(df=query.df.withColumn("text", vary("text")), is_fixed=False)
    return query


@pytest.fixture(scope="module")
def rows(spark, tmp_path_factory):
    folder = tmp_path_factory.mktemp("rows")
    ids = np.random.default_rng(0).permutation(ROWS)
    table = pa.table({"id": ids, "user": ids % 12, "text": [f"my card {row} " * (1 + row % 3) for row in ids]})
    for part in range(2):
        pq.write_table(table.slice(part * ROWS // 2, ROWS // 2), folder / f"{part}.parquet")
    return spark.read.parquet(str(folder))


@pytest.fixture(scope="module")
def model():
    table = pa.table({"text": [f"my card {row}" for row in range(40)], "y": np.arange(40.0)})
    spec = DataSpec(["text"], "y", task="regression", columns={"text": Text(hash=256, dim=4)})
    return sparkdl.fit(table, "mlp", spec, epochs=1, workers=1)


@pytest.fixture(autouse=True)
def _expensive(monkeypatch, seed):
    """Give the model the cost of a transformer, whose rows are split by length, or in turn that of a large network."""
    cost = RowCost(1e8, text_chars={"text": 1000}) if seed % 5 < 3 else RowCost(1e10)
    monkeypatch.setattr(Scorer, "row_cost", cost)


def collect(df):
    return df.select("id", "user", "text", "prediction", F.spark_partition_id().alias("part")).toPandas()


def check(query, actual, expected):
    assert sorted(actual.id) == sorted(expected.id)
    if query.is_ordered:
        assert actual.id.tolist() == expected.id.tolist()
    if query.keeps_partitions:
        assert set(actual.groupby("part").id.agg(frozenset)) == set(expected.groupby("part").id.agg(frozenset))
    if query.is_fixed:
        actual, expected = actual.sort_values("id"), expected.sort_values("id")
        assert actual.text.tolist() == expected.text.tolist()
        np.testing.assert_allclose(actual.prediction, expected.prediction, rtol=1e-3, atol=1e-3)


@pytest.mark.parametrize("seed", range(len(STEPS)))
def test_transform_equals_a_plain_udf(rows, model, seed):
    query = compose(rows, seed)
    scored = model.transform(query.df)
    assert scored.columns == [*query.df.columns, "prediction"]
    check(query, collect(scored), collect(query.df.withColumn("prediction", model.predict_udf()("text"))))
