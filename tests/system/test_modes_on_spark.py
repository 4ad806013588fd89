"""The other peer strategies on local Spark, and training with fewer workers after an executor is lost."""

from __future__ import annotations

import logging
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pyspark.sql import DataFrame, SparkSession
from test_allreduce import QUICK, SPEC, Saboteur, assert_same, net_with, train

import sparkdl
from sparkdl import Callback, nn
from sparkdl._base.versions import create_dataframe
from sparkdl.backends import TaskSlots
from sparkdl.backends.spark.classic.backend import SparkBackend
from sparkdl.data import Placement
from sparkdl.data.spark.materialize import write_shards
from sparkdl.errors import TrainingError
from sparkdl.optim import SGD, Adam
from sparkdl.strategies import (
    AllReduce,
    ModelAveraging,
    ModelParallel,
    ParameterServer,
    PeerStrategy,
    TreeAggregate,
)
from sparkdl.train import TrainState
from tests.catalogue import FREE, RELAXED, STRATEGIES, StrategyCase
from tests.support.reference import blobs

# One configuration for each way of placing ranks and moving state. The contract tests cover the others on threads.
ON_SPARK = {"model_averaging-4", "model_averaging-driver", "gossip-push_sum", "model_parallel-asynchronous"}
ON_SPARK |= {"parameter_server-dedicated", "parameter_server-window"}
ON_SPARK |= {"multi_site", "distbelief-bsp"}
ON_SPARK |= {"gossip-asynchronous", "hogwild", "parameter_server-group-async", "parameter_server-dedicated-async"}
MODES = [case for case in (*STRATEGIES, *RELAXED) if case.id in ON_SPARK]


@pytest.fixture(scope="module")
def df(spark: SparkSession) -> DataFrame:
    return create_dataframe(spark, blobs(80))


@pytest.mark.long
@pytest.mark.parametrize("case", [pytest.param(c, id=c.id) for c in MODES])
def test_spark_matches_threads_bitwise(case: StrategyCase, df: DataFrame) -> None:
    here = train(blobs(80), strategy=case.strategy)
    there = train(df, strategy=case.strategy)
    assert np.array_equal(here.params, there.params)
    assert here.history["loss"] == there.history["loss"]


@pytest.mark.long
@pytest.mark.parametrize("case", [pytest.param(c, id=c.id) for c in FREE if c.id in ON_SPARK])
def test_asynchronous_strategies_reduce_the_loss(case: StrategyCase, df: DataFrame) -> None:
    model = train(df, strategy=case.strategy, optimizer=Adam(0.02), training={"epochs": 6})
    assert model.history["step"] == [4 * e for e in range(1, 7)]
    assert model.history["loss"][-1] < model.history["loss"][0]


def test_redundant_workers_on_spark_equal_allreduce_on_threads(df: DataFrame) -> None:
    there = train(df, strategy=ParameterServer("bsp", redundant=True), training={"virtual_workers": 6})
    here = train(blobs(80), strategy=AllReduce(), training={"virtual_workers": 6})
    assert np.array_equal(here.params, there.params)


def test_automatic_pipeline_depth_follows_the_memory_limit(df: DataFrame) -> None:
    """The rows are read again, for the workers of the first stage alone; the model is that of a given number."""
    auto = train(df, strategy=ModelParallel("auto", memory_gb=2.2e-6))
    given = train(blobs(80), strategy=ModelParallel(2, memory_gb=2.2e-6))
    assert np.array_equal(auto.params, given.params)
    assert len(auto.history["idle_share"][-1]) == 2


def test_shards_of_dedicated_servers_stay_empty(df: DataFrame) -> None:
    """Also where shards are written anew, or more of them."""
    with write_shards(df, SPEC, Placement.from_rank_count(3, idle=1)) as shards:
        counts = [h.train.rows for h in shards.handles]
        assert (counts[0], sum(shards.info.train_counts)) == (0, sum(counts))
        assert min(counts[1:]) > 0
        shards.rebuild()
        assert [h.train.rows for h in shards.handles] == counts
        with shards.reshard(Placement.from_rank_count(4, idle=1)) as more:
            assert more.info.train_counts[0] == 0
            assert min(more.info.train_counts[1:]) > 0
            assert more.info.train_rows == sum(counts)


@pytest.mark.long
@pytest.mark.parametrize(
    ("strategy", "kept"),
    [
        (ParameterServer("async", network=QUICK), False),
        (ParameterServer("bsp", replicate=True, network=QUICK), True),
    ],
    ids=["async", "replicated"],
)
def test_a_worker_that_dies_is_replaced(
    strategy: PeerStrategy, kept: bool, df: DataFrame, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Where the others hold all that matters, training goes on from that."""
    net = plain(Saboteur("SIGKILL", 7, str(tmp_path / "mark")))
    with caplog.at_level(logging.WARNING, "sparkdl"):
        model = train(df, net, strategy=strategy, optimizer=Adam(0.02), training={"epochs": 6})
    assert model.history["step"] == [4 * e for e in range(1, 7)]
    assert model.history["loss"][-1] < model.history["loss"][0]
    assert kept == any("the surviving workers' state" in r.getMessage() for r in caplog.records)


IMPATIENT = replace(QUICK, start_timeout_s=3.0)


def plain(layer: nn.Layer) -> nn.Sequential:
    """A net in which nothing depends on how a minibatch is split."""
    return nn.Sequential((layer, nn.Dense(8), nn.Tanh(), nn.Dense(3)))


@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "rank"), [({}, 1), ({"min_workers": 1}, 0), ({"on_insufficient_slots": "tree_aggregate"}, 1)], ids=str
)
def test_min_workers_decides_whether_a_fit_continues_on_fewer_slots(
    options: dict[str, Any],
    rank: int,
    df: DataFrame,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """After the loss one slot is left: where that may do, the rows go to one worker, and the result is the same."""
    slots = iter([TaskSlots(2)])
    monkeypatch.setattr(SparkBackend, "slots", lambda self: next(slots, TaskSlots(1)))
    given: dict[str, Any] = {"optimizer": SGD(0.05), "training": {"dtype": "float64"}}
    strategy = AllReduce(network=IMPATIENT, **options)
    mark = tmp_path / "mark"
    net = plain(Saboteur("SIGKILL", 6, str(mark), rank))
    if not options:
        with pytest.raises(TrainingError) as caught:
            train(df, net, strategy=strategy, **given)
        assert re.search(rf"rank {rank} \(host \S+, process {mark.read_text()}\) was lost: \S", str(caught.value))
        return
    with caplog.at_level(logging.WARNING, "sparkdl"):
        model = train(df, net, strategy=strategy, **given)
    assert any("continuing with 1 workers instead of 2" in r.getMessage() for r in caplog.records)
    alone = train(blobs(80), plain(Saboteur()), 1, **given)
    np.testing.assert_allclose(model.params, alone.params, rtol=0, atol=1e-12)


class Count(Callback):
    """Keeps the number of epochs that have ended."""

    epochs = 0

    def epoch_end(self, run: TrainState, record: Any) -> None:
        self.epochs = run.epoch


def test_virtual_workers_make_tree_aggregation_equal_one_thread(df: DataFrame) -> None:
    given: dict[str, Any] = {"strategy": TreeAggregate(), "training": {"virtual_workers": 5, "epochs": 1}}
    assert_same(train(df, **given), train(blobs(80), workers=1, **given))


@pytest.mark.long
def test_virtual_workers_keep_weights_identical_when_the_worker_count_changes(
    df: DataFrame, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """One thread, and a barrier stage of two workers, of which one is away for an epoch."""
    given: dict[str, Any] = {"training": {"virtual_workers": 5}}
    alone = train(blobs(80), workers=1, strategy=TreeAggregate(), **given)
    mark, count = tmp_path / "mark", Count()
    monkeypatch.setattr(SparkBackend, "slots", lambda self: TaskSlots(1 if mark.exists() and count.epochs < 2 else 2))
    net, strategy = net_with(Saboteur("SIGKILL", 11, str(mark))), AllReduce(network=IMPATIENT, min_workers=1)
    with caplog.at_level(logging.WARNING, "sparkdl"):
        model = train(df, net, strategy=strategy, callbacks=[count], **given)
    said = [r.getMessage() for r in caplog.records if "workers instead of" in r.getMessage()]
    assert said == ["continuing with 1 workers instead of 2", "continuing with 2 workers instead of 1"]
    assert_same(model, alone)


@pytest.mark.parametrize("is_file", [False, True], ids=["frame", "parquet"])
def test_spread_copies_and_sparse_rounds_match_threads_after_lost_shards(
    is_file: bool, spark: SparkSession, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Executors read a Parquet file without Spark SQL, so their shuffles are those of RDDs."""
    words = np.random.default_rng(0).integers(12, size=(120, 1))
    rows = pa.table({"text": [f"word{i} again" for (i,) in words], "label": words[:, 0] % 3})
    pq.write_table(rows, tmp_path / "rows.parquet")
    frame = spark.read.parquet(str(tmp_path / "rows.parquet")) if is_file else create_dataframe(spark, rows)
    spec = {"features": ["text"], "label": "label", "columns": {"text": "text"}, "valid_fraction": 0.2}
    options: dict[str, Any] = {"training": {"epochs": 2, "batch_size": 32}, "workers": 2}
    options["strategy"] = {"name": "model_averaging", "through": "driver"}
    here = sparkdl.fit(rows, "tabular", spec, **options)
    train_rounds = ModelAveraging.train

    def rebuild_and_train(self: ModelAveraging, loop: Any, shards: Any, backend: Any) -> None:
        assert loop.task.sparse_embeddings is not None
        shards.rebuild()
        with shards.reshard(Placement.from_rank_count(3)) as more:
            assert min(more.info.train_counts) > 20
        train_rounds(self, loop, shards, backend)

    monkeypatch.setattr(ModelAveraging, "train", rebuild_and_train)
    there = sparkdl.fit(frame, "tabular", spec, **options)
    assert there.data.train_counts == here.data.train_counts
    assert np.array_equal(there.params, here.params)
