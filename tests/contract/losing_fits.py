"""A fit whose shuffle files are lost learns each row once, or fails with a clear error. See test_lost_shuffles.py."""

import os

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pyspark.sql import functions as F

from sparkdl import DataSpec
from sparkdl.backends.spark.errors import translate_spark_errors
from sparkdl.data import Placement
from sparkdl.data.spark import _writing, parallelism
from sparkdl.data.spark.materialize import write_shards
from sparkdl.errors import TrainingError
from tests.support.lost_shuffles import RETRY_CHECK, ShuffleLoss, delete_shuffle_files

ROWS = 800
SHARDS = 6
SPEC = DataSpec(["x"], "id", task="regression")


@pytest.fixture(scope="module")
def rows(spark, tmp_path_factory):
    path = tmp_path_factory.mktemp("rows") / "rows.parquet"
    pq.write_table(
        pa.table({"id": np.arange(ROWS, dtype=float), "x": np.random.default_rng(0).normal(size=ROWS)}), path
    )
    return spark.read.parquet(str(path)).where("id >= 0")


@pytest.fixture(params=["true", "false"], ids=["checked-retries", "unchecked-retries"])
def _retries(spark, request):
    spark.conf.set(RETRY_CHECK, request.param)
    yield
    spark.conf.unset(RETRY_CHECK)


def lose_files_in(name, spark, monkeypatch, folder, **options):
    """Delete the shuffle files during the stage that runs the function `name` of the writing job."""
    loss = ShuffleLoss(spark, folder / "loss", **options)

    def run_and_lose(*arguments):
        from sparkdl.data.spark import _writing

        return loss(getattr(_writing, name)(*arguments))

    monkeypatch.setattr(_writing, name, run_and_lose)
    return loss


def vary(rows):
    return rows.withColumn("x", F.udf(lambda x: x + os.urandom(1)[0], "double").asNondeterministic()("x"))


def read_ids(shards):
    paths = [file.path for handle in shards.handles for file in (handle.train, handle.valid) if file.rows]
    labels = (pa.ipc.open_file(path).read_all()["y"].to_numpy() for path in paths)
    return sorted(np.concatenate(list(labels)).tolist())


@pytest.mark.usefixtures("_retries")
@pytest.mark.parametrize("query", [lambda df: df, vary], ids=["fixed", "varying"])
def test_each_row_is_written_once(spark, rows, query, monkeypatch, tmp_path, caplog):
    loss = lose_files_in("_write_shard", spark, monkeypatch, tmp_path)
    with write_shards(query(rows), SPEC, SHARDS) as shards:
        assert read_ids(shards) == list(range(ROWS))
    assert loss.count == 1
    assert query is vary or "writing all shards again" not in caplog.text


@pytest.mark.usefixtures("_retries")
def test_rows_that_were_spread_for_encoding_are_written_once(spark, rows, monkeypatch, tmp_path):
    monkeypatch.setattr(parallelism, "has_expensive_rows", lambda _: True)
    monkeypatch.setattr(parallelism, "count_reading_slots", lambda _: SHARDS)
    loss = lose_files_in("_encode_partition", spark, monkeypatch, tmp_path)
    with write_shards(vary(rows), SPEC, 2) as shards:
        assert read_ids(shards) == list(range(ROWS))
    assert loss.count == 1


def test_repeated_losses_of_a_varying_query_end_with_advice(spark, rows, monkeypatch, tmp_path):
    monkeypatch.setattr("sparkdl.data.spark.materialize.WRITE_ATTEMPTS", 1)
    lose_files_in("_write_shard", spark, monkeypatch, tmp_path)
    with pytest.raises(TrainingError, match="train on that copy"):
        write_shards(vary(rows), SPEC, SHARDS)


@pytest.mark.usefixtures("_retries")
def test_shards_are_rebuilt_and_regrouped_after_a_loss(spark, rows):
    with write_shards(rows.distinct(), SPEC, 3) as shards:
        delete_shuffle_files(spark.conf.get("spark.local.dir"))
        shards.rebuild()
        delete_shuffle_files(spark.conf.get("spark.local.dir"))
        with shards.reshard(Placement.from_rank_count(2)) as regrouped:
            assert read_ids(shards) == read_ids(regrouped) == list(range(ROWS))


def test_spreading_copies_notices_a_changed_source(spark, rows):
    with write_shards(vary(rows), DataSpec(["x"], "id", task="regression", valid_fraction=0.0), 2) as shards:
        delete_shuffle_files(spark.conf.get("spark.local.dir"))
        with pytest.raises(TrainingError, match="has changed"), translate_spark_errors():
            shards.reshard(Placement((0, 1), spreads_copies=True))
