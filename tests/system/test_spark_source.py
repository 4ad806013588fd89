"""What a fit reads of a Spark DataFrame before it writes the shards."""

import uuid
from contextlib import contextmanager
from functools import partial
from unittest import mock

import pytest
from pyspark.sql import functions as F

import sparkdl
from sparkdl.ml import NeuralNetworkClassifier
from sparkdl.read.source.opening import open_source
from sparkdl.read.source.spark import SparkSource
from sparkdl.tuning import distill

ZONE = "spark.sql.session.timeZone"
COLUMNS = ["id % 7 / 7 x", "concat('shop ', chr(97 + id % 3)) shop", "id % 2 y", "id / 3 price"]
UNREADABLE = ["CAST(raise_error(concat('evaluated ', id)) AS STRING) failing", "make_interval(1, 2) unsupported"]


class ShardsReached(Exception):
    """Stops a fit where it would write the shards."""


@contextmanager
def count_jobs(spark):
    """Yield a list that receives the ids of the block's Spark jobs."""
    jobs = []
    group = uuid.uuid4().hex
    context = spark.sparkContext
    context.setJobGroup(group, "counted")
    try:
        yield jobs
    finally:
        context.setLocalProperty("spark.jobGroup.id", None)
    context._jsc.sc().listenerBus().waitUntilEmpty()
    jobs += context.statusTracker().getJobIdsForGroup(group)


def run_until_the_shards(call, *arguments, **options):
    """Return the spec with which a call would write its shards."""
    with (
        mock.patch.object(SparkSource, "write_shards", side_effect=ShardsReached) as write,
        pytest.raises(ShardsReached),
    ):
        call(*arguments, **options)
    return write.call_args.args[0]


def test_unused_columns_are_not_evaluated(spark):
    df = spark.range(40, numPartitions=1).selectExpr(*COLUMNS, *UNREADABLE, "array(id % 5, id % 3, 0L) tokens")
    others = ["shop", "price", "failing", "tokens"]
    assert run_until_the_shards(sparkdl.fit, df, label="y", exclude=others).features == ("x",)
    assert run_until_the_shards(sparkdl.fit, df, label="y", features=["tokens"]).features[0].startswith("tokens")
    lists = df.withColumn("tokens", F.expr("array_repeat(100 + y, 5 + CAST(price AS INT))"))
    run_until_the_shards(NeuralNetworkClassifier(featuresCol="tokens", labelCol="y").fit, lists)
    nested = df.select(F.struct("x", "failing").alias("s"), "y")
    assert run_until_the_shards(sparkdl.fit, nested, label="y", exclude="s.failing").features == ("s.x",)

    model = sparkdl.fit(df, "mlp", label="y", features=["x"], epochs=1, workers=1)
    assert "accuracy" in model.evaluate(df)
    assert sparkdl.compare([model, model], df).rows == 40
    assert distill(model, df.drop("y"), "mlp", training={"epochs": 1}, workers=1).model.classes == (0, 1)


@pytest.mark.parametrize(
    ("rows", "label", "expected"),
    [
        (100, "y", 1),  # the sample holds all rows
        (3000, "y", 3),  # the sample, and the two stages that count the rows of each label
        (3000, "price", 3),  # the sample, and the two stages that count the rows
    ],
)
def test_inference_shares_its_sample_and_its_count(spark, rows, label, expected):
    df = spark.range(rows, numPartitions=1).selectExpr(*COLUMNS)
    with count_jobs(spark) as jobs:
        spec = run_until_the_shards(sparkdl.fit, df, label=label)
    assert len(spec.features) == 3
    assert 1 <= len(jobs) <= expected  # without adaptive execution, two stages are one job


def test_the_sample_equals_the_first_rows_as_arrow_data(spark, request):
    request.addfinalizer(partial(spark.conf.set, ZONE, spark.conf.get(ZONE)))
    spark.conf.set(ZONE, "Europe/Berlin")  # where one of the local times does not exist
    values = ["true", "1Y", "1S", "1", "id", "float('NaN')", "0.1D", "1.25BD", "'é'", "X'00FF'", "NULL"]
    values += ["DATE'0001-01-01'", "TIMESTAMP'9999-12-31 23:59:59.999999'"]
    values += ["TIMESTAMP_NTZ'2024-03-31 02:30:59.000001'", "TIMESTAMP_NTZ'1500-01-01 23:59:01.5'"]
    df = spark.range(2).selectExpr(*(f"IF(id = 0, NULL, {value}) `v.{i}`" for i, value in enumerate(values)))
    sample = open_source(df).read_sample(df.columns)
    expected = df.toArrow()
    assert sample.schema.types == expected.schema.types
    assert repr(sample.to_pydict()) == repr(expected.to_pydict())


def test_the_labels_give_the_row_count_only_if_all_of_them_were_listed(spark):
    df = spark.range(50).selectExpr("CASE id WHEN 0 THEN NULL WHEN 1 THEN double('NaN') ELSE id % 4 END y")
    for most, found in ((2, 2), (10, 4)):
        source = open_source(df)
        (labels,) = source.iterate_distinct(["y"], most)
        assert len({*labels} & {0, 1, 2, 3}) == len(labels) == found
        assert source.count_rows() == 50


def test_several_ids_are_told_apart(spark):
    columns = "id", "concat('ORD-', id) AS code", "id % 1000 AS user_id", "id / 7 AS x", "id % 2 AS y"
    df = spark.range(4000, numPartitions=2).selectExpr(*columns)
    assert run_until_the_shards(sparkdl.fit, df, label="y").features == ("user_id", "x")
