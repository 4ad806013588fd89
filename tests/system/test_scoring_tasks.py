"""An expensive model's rows are divided by their work after a known query, and each row is scored once."""

import gzip
import heapq
import logging
import os
import re
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pyspark.sql import functions as F

import sparkdl
from sparkdl import DataSpec
from sparkdl._base.spark_settings import override_setting
from sparkdl.api.inference import scoring_tasks
from sparkdl.api.inference.row_cost import RowCost
from sparkdl.api.inference.scoring_tasks import split_for_scoring
from sparkdl.cli._output import PredictionOutputOptions
from sparkdl.cli.predicting import write_predictions
from sparkdl.data import Text
from sparkdl.data.spark.files import read_files
from sparkdl.read.spark.input_plan import explain
from tests.support.pretrained import GOLDEN
from tests.support.scoring_ledger import read_ledger, record_batches

ROWS = 2000
SLOTS = 16
TEXTS = RowCost(1e8, is_pretrained=True, text_chars={"prompt": 10_000})
WIDE = [f"id + {i}" for i in range(30)]
QUERIES = {
    "scan": lambda df: df,
    "distinct": lambda df: df.distinct(),
    "join": lambda df: df.join(df.select("id").hint("merge"), "id"),
    "groupBy": lambda df: df.groupBy("prompt").agg(F.min("id").alias("id")),
    "sample": lambda df: df.sample(0.9),
    "prompt": lambda df: df.withColumn("prompt", F.concat(F.lit("Q:\n"), F.trim("prompt"), F.lit("\nA: "))),
    "wide": lambda df: df.select("*", *(F.lit(i).alias(f"c{i}") for i in range(30))).distinct(),
}
ORDERED = ("scan", "sample", "prompt")
# Queries that keep their partitions, with the call that the warning names.
CHECKPOINT = "localCheckpoint().repartition(64)"
UNSPLIT = {
    "orderBy": (lambda df: df.orderBy(F.desc("id")), "repartitionByRange(64, *keys).sortWithinPartitions(*keys)"),
    "by a column": (lambda df: df.repartition("id"), "repartition(64, *keys)"),
    "coalesce": (lambda df: df.orderBy("id").limit(100).coalesce(1), "repartition(64"),
    "coalesce of fewer": (lambda df: df.coalesce(SLOTS), "repartition(64"),
    "rebalance": (lambda df: df.hint("rebalance"), "repartition(64)"),
    "sortWithinPartitions": (lambda df: df.sortWithinPartitions("prompt"), CHECKPOINT),
    "udf": (lambda df: df.withColumn("id", F.udf(lambda x: x, "long")("id")), CHECKPOINT),
    "limit": (lambda df: df.limit(ROWS - 1), CHECKPOINT),
    "collect_list": (lambda df: df.groupBy("id").agg(F.collect_list("prompt")[0].alias("prompt")), CHECKPOINT),
    "dropDuplicates": (lambda df: df.dropDuplicates(["id"]), CHECKPOINT),
    "sum": (lambda df: df.groupBy("prompt").agg(F.sum(F.col("id") / 3)), CHECKPOINT),
    "sampled bag": (lambda df: df.distinct().sample(0.5), CHECKPOINT),
    "broadcast": (lambda df: df.join(F.broadcast(df.select("id")), "id"), CHECKPOINT),
    "union with a bag": (lambda df: df.union(df.distinct()), CHECKPOINT),
    "after a line break": (lambda df: df.where("concat(prompt, '\n', uuid()) > 'r'"), CHECKPOINT),
    "column 33": (lambda df: df.distinct().select("*", *map(F.expr, WIDE), F.expr("uuid()")), CHECKPOINT),
    "argument 31": (lambda df: df.distinct().select("*", F.array(*map(F.expr, WIDE), F.rand())), CHECKPOINT),
    "heading": (lambda df: df.repartition("id").select("*", F.lit("== Physical Plan ==")), "repartition(64"),
    "many on the small side": (lambda df: df.join(F.broadcast(df.select("id").repartition(16)), "id"), CHECKPOINT),
}


@pytest.fixture(scope="module")
def prompts(spark, tmp_path_factory):
    """Prompts of which the last tenth is twenty times as long."""
    path = tmp_path_factory.mktemp("prompts") / "rows.parquet"
    texts = [f"row {row:04} " * (20 if row >= 0.9 * ROWS else 1) for row in range(ROWS)]
    pq.write_table(pa.table({"id": range(ROWS), "prompt": texts}), path)
    return spark.read.parquet(str(path))


@pytest.fixture(scope="module")
def model():
    return sparkdl.from_pretrained(GOLDEN / "llama", "prompt").with_generation(max_new_tokens=1)


@pytest.fixture
def network(monkeypatch):
    """A classifier of the ids that counts as expensive, and needs no tokenizer."""
    monkeypatch.setattr("sparkdl.api.inference.row_cost.EXPENSIVE_OPERATIONS", 0)
    rows = pa.table({"id": np.arange(40.0), "y": ["a", "b"] * 20})
    return sparkdl.fit(rows, "mlp", DataSpec(["id"], "y"), epochs=1, workers=1)


@pytest.fixture
def many_slots(monkeypatch):
    monkeypatch.setattr(scoring_tasks, "count_slots", lambda _: SLOTS)


def count_jobs(spark):
    return spark.sparkContext._jsc.sc().dagScheduler().numTotalJobs()


def collect_tasks(df, cost=TEXTS):
    split = split_for_scoring(df, ["prompt"], cost)
    assert split.schema == df.schema
    return split.withColumn("task", F.spark_partition_id()).toPandas()


def compute_busy_share(rows):
    """Return the share of the slots' time that is work, if each task goes to the slot that is free first."""
    work = (rows.prompt.str.len() + TEXTS.fixed_chars).groupby(rows.task).sum()
    ends = [0] * SLOTS
    for chars in work:
        heapq.heapreplace(ends, ends[0] + chars)
    return work.sum() / SLOTS / max(ends)


@pytest.mark.versions
@pytest.mark.parametrize("name", QUERIES)
def test_tasks_have_equal_work_after_a_known_query(prompts, many_slots, name):
    df = QUERIES[name](prompts)
    rows = collect_tasks(df)
    expected = df.toPandas().id.tolist()
    assert (rows.id.tolist() if name in ORDERED else sorted(rows.id)) == (
        expected if name in ORDERED else sorted(expected)
    )
    assert compute_busy_share(rows) > 0.9


@pytest.mark.parametrize("name", ["scan", "distinct"])
def test_a_large_input_gets_short_tasks(prompts, monkeypatch, name):
    monkeypatch.setattr(scoring_tasks, "MIN_TASK_LIMIT", 0)
    monkeypatch.setattr(scoring_tasks, "MAX_SUMMED_WORK", 0)
    df = QUERIES[name](prompts.union(prompts.selectExpr(f"id + {ROWS} as id", "prompt")))
    rows = collect_tasks(df, RowCost(1e12, is_pretrained=True))
    assert rows.task.nunique() == 2 * scoring_tasks.MAX_WAVES
    assert sorted(rows.id) == list(range(2 * ROWS))
    assert name not in ORDERED or rows.id.tolist() == df.toPandas().id.tolist()


@pytest.mark.versions
@pytest.mark.parametrize("name", UNSPLIT)
def test_any_other_query_keeps_its_partitions_and_gets_advice(prompts, many_slots, name, caplog):
    query, advice = UNSPLIT[name]
    df = query(prompts)
    assert split_for_scoring(df, ["prompt"], TEXTS) is df
    assert advice in caplog.text


def test_the_advice_for_a_sort_keeps_the_order_in_many_tasks(prompts, many_slots, caplog):
    rows = collect_tasks(prompts.repartitionByRange(64, F.desc("id")).sortWithinPartitions(F.desc("id")))
    assert rows.id.tolist() == list(reversed(range(ROWS)))
    assert rows.task.nunique() == 64
    assert not caplog.text


@pytest.mark.versions
def test_a_cached_query_is_split_only_if_it_is_a_scan(prompts):
    for query, is_split in [("id % 2 = 0", True), ("uuid() < '8'", False)]:
        df = prompts.where(query).cache()
        assert (split_for_scoring(df, ["prompt"], TEXTS) is not df) == is_split
        df.unpersist()


@pytest.mark.versions
def test_a_scan_with_unknown_expressions_is_split_by_position_alone(prompts, many_slots):
    df = prompts.withColumn("prompt", F.expr("concat('Answer(s): ', prompt, uuid())"))
    assert "Window" not in explain(split_for_scoring(df, ["prompt"], replace(TEXTS, is_sampled=True)))
    rows = collect_tasks(df)
    assert (rows.id.tolist(), rows.task.nunique()) == (list(range(ROWS)), 64)


def test_a_plan_that_spark_cuts_off_is_not_split(spark, prompts, many_slots):
    df = prompts.repartition(2, "id").withColumn("long", F.concat(F.lit("Classify this. " * 80), "prompt"))
    with override_setting(spark, "spark.sql.maxPlanStringLength", "1024"):
        assert split_for_scoring(df, ["prompt"], TEXTS) is df


def test_partitions_that_an_aggregation_reuses_get_no_warning(prompts, many_slots, caplog):
    df = prompts.repartition(SLOTS, "id").groupBy("id").agg(F.first("prompt").alias("prompt"))
    assert split_for_scoring(df, ["prompt"], TEXTS) is df
    assert not caplog.text


def test_a_bucketed_table_keeps_its_partitions(spark, prompts):
    prompts.write.bucketBy(2, "id").saveAsTable("bucketed_prompts")
    df = spark.table("bucketed_prompts")
    assert split_for_scoring(df, ["prompt"], TEXTS) is df
    spark.sql("drop table bucketed_prompts")


def test_the_default_parallelism_is_not_the_number_of_slots(spark, prompts, monkeypatch, caplog):
    monkeypatch.setattr(type(spark.sparkContext), "defaultParallelism", 200)
    assert "RepartitionByExpression" in (plan := explain(split_for_scoring(prompts, ["prompt"], TEXTS)))
    assert re.search(r"RepartitionByExpression \[.*\], (\d+)", plan)[1] == "8"
    split_for_scoring(prompts.repartition(8), ["prompt"], TEXTS)
    assert not caplog.text


def test_few_rows_stay_together_in_batches(prompts):
    assert collect_tasks(prompts.where("id < 100")).groupby("task").size().tolist() == [50, 50]


def test_chosen_partitions_stay_and_too_few_get_a_warning(spark, prompts, caplog):
    cached = prompts.repartition(5).cache()
    for df in (prompts.repartition(3), prompts.repartition(3, "id").sortWithinPartitions("id"), cached):
        assert split_for_scoring(df, ["prompt"], TEXTS) is df
    cached.unpersist()
    assert not caplog.text
    stream = spark.readStream.format("rate").load().selectExpr("string(value) as prompt")
    for df in (prompts.repartition(1), stream):
        caplog.clear()
        assert split_for_scoring(df, ["prompt"], TEXTS) is df
        assert "repartition" in caplog.text
    caplog.clear()
    split_for_scoring(stream.repartition(2), ["prompt"], TEXTS)
    assert not caplog.text


def test_a_later_filter_still_prunes_a_partitioned_lake(spark, prompts, tmp_path):
    prompts.withColumn("day", F.col("id") % 4).write.partitionBy("day").parquet(str(tmp_path / "lake"))
    lake = spark.read.parquet(str(tmp_path / "lake"))
    assert split_for_scoring(lake, ["prompt"], TEXTS) is lake
    assert collect_tasks(lake.where("day < 3")).task.nunique() == 8


@pytest.mark.parametrize("query", ["scan", "distinct"])
def test_copies_of_a_prompt_are_spread_and_get_the_answers_of_one_process(prompts, model, query):
    copies = QUERIES[query](prompts.where("id < 200").withColumn("prompt", F.concat(F.lit("a "), F.col("id") % 2)))
    sampler = model.with_generation(temperature=5.0, max_new_tokens=6)
    answers = sampler.transform(copies).withColumn("task", F.spark_partition_id()).toPandas()
    assert answers.columns.tolist() == ["id", "prompt", "prediction", "task"]
    assert answers.groupby("prompt").task.nunique().tolist() == [2, 2]
    assert answers.prediction.nunique() > 190
    assert sorted(answers.prediction) == sorted(sampler.predict_labels(answers[["prompt"]]))


def test_the_rows_of_a_cross_join_do_not_pass_through_one_task(prompts):
    pairs = split_for_scoring(prompts.crossJoin(prompts.select(F.col("id").alias("other"))), ["prompt"], TEXTS)
    assert "Window" not in explain(pairs)
    assert "hashpartitioning(_sparkdl_position" in explain(pairs)


@pytest.mark.versions
def test_a_limit_before_transform_scores_a_few_rows(prompts, network, tmp_path, caplog):
    with record_batches(tmp_path / "ledger"):
        scored = network.transform(prompts.limit(3))
        scored.show()
    assert read_ledger(tmp_path / "ledger").rows.tolist() == [3]
    assert "Join" not in explain(scored)
    assert "task slots" not in caplog.text


@pytest.mark.versions
def test_filters_never_repeat_the_model(prompts, network, tmp_path):
    filters = ["prediction = 'a'", "prediction is not null", "length(prediction) > 0 or id = 0"]
    for number, condition in enumerate([*filters, F.udf(lambda text: len(text) > 0, "boolean")("prediction")]):
        with record_batches(tmp_path / str(number)):
            network.transform(prompts).where(condition).where("id < 100").collect()
        assert read_ledger(tmp_path / str(number)).rows.sum() == 100


def test_a_second_model_keeps_the_tasks_and_the_order(prompts, model):
    twice = model.transform(model.transform(prompts.where("id < 300")), prediction="again").toPandas()
    assert twice.columns.tolist() == ["id", "prompt", "prediction", "again"]
    assert twice.id.tolist() == list(range(300))
    assert twice.prediction.tolist() == twice.again.tolist()


def test_only_an_expensive_sql_function_warns(spark, model, caplog):
    caplog.set_level(logging.WARNING)
    sparkdl.fit(np.eye(4), [0, 1, 0, 1], "mlp", epochs=1, workers=1).predict_udf()
    assert "REPARTITION" not in caplog.text
    model.predict_udf()
    assert "REPARTITION(8)" in caplog.text


def test_scoring_one_file_uses_every_slot_and_keeps_the_order(spark, tmp_path):
    table = pa.table({"x": np.arange(40.0), "name": [f"name {row % 5}" for row in range(40)], "y": np.arange(40) % 2})
    spec = DataSpec(("x", "name"), "y", columns={"name": Text(GOLDEN / "bert")})
    model = sparkdl.fit(table, "mlp", spec, training={"epochs": 1}, workers=1)
    lines = "".join(f"{row},name {row % 5}\n" for row in range(200))
    (tmp_path / "rows.csv.gz").write_bytes(gzip.compress(f"x,name\n{lines}".encode()))
    df = read_files(spark, tmp_path / "rows.csv.gz", info=model.data)
    before = count_jobs(spark)
    scored = model.transform(df, probability="").withColumn("task", F.spark_partition_id())
    assert count_jobs(spark) == before
    write_predictions(scored, df.columns, PredictionOutputOptions(str(tmp_path / "out.parquet"), single_file=True))
    written = pq.read_table(tmp_path / "out.parquet")
    assert written.column_names == ["x", "name", "prediction", "task"]
    assert written["x"].to_pylist() == list(range(200))
    assert set(written["task"].to_pylist()) == {0, 1}


@pytest.mark.versions
def test_cheap_scoring_splits_only_what_pays_and_can_be_read_twice(spark, tmp_path):
    def numbers(files):
        path = str(tmp_path / str(files))
        spark.range(100_000, numPartitions=files).selectExpr("rand(0) as x").write.parquet(path)
        return spark.read.parquet(path)

    one, two = numbers(1), numbers(2)
    assert split_for_scoring(one, ["x"], RowCost(1e7)) is not one
    assert split_for_scoring(one, ["x"], RowCost(1e4)) is one
    for df in (
        two,
        spark.range(100_000, numPartitions=1).selectExpr("id * 1d as x"),
        one.repartition(1),
        two.coalesce(1),
        one.distinct(),
        one.withColumn("z", F.udf(lambda x: x)("x")),
        one.observe("rows", F.count("*")),
        one.localCheckpoint(eager=False),
        spark.readStream.format("rate").load().toDF("time", "x"),
    ):
        assert split_for_scoring(df, ["x"], RowCost(1e7, decodes_image=True)) is df


def test_cheap_scoring_of_a_wide_file_keeps_its_partitions(spark, tmp_path, many_slots):
    padding = pa.array([os.urandom(20_000) for _ in range(1000)])
    pq.write_table(pa.table({"x": range(1000), "padding": padding}), tmp_path / "rows.parquet")
    df = spark.read.parquet(str(tmp_path / "rows.parquet"))
    assert split_for_scoring(df, ["x"], RowCost(100)) is df
