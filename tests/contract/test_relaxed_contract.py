"""Invariants of strategies with per-worker weights."""

from __future__ import annotations

import pickle
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from test_averaging_contract import Interrupted, train

from sparkdl import CheckpointPlan
from sparkdl.comm.compress import TopK
from sparkdl.comm.gossip import Exponential, Full, OnePeerExponential, RandomOut, Ring
from sparkdl.errors import ConfigError
from sparkdl.optim import Adam
from sparkdl.strategies import Gossip, ModelAveraging
from tests.catalogue import RELAXED, StrategyCase
from tests.contract.rotation import in_rotation
from tests.support.reference import blobs

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

CASES = [pytest.param(c, id=c.id) for c in RELAXED]


@in_rotation(case=CASES, workers=[3, 2, 5])
def test_converges_with_any_worker_count(case: StrategyCase, workers: int) -> None:
    for count in (1, workers):
        model = train(blobs(200), case.strategy, count, optimizer=Adam(0.02), training={"epochs": 8})
        losses = model.history["loss"]
        assert losses[-1] < 0.6 * losses[0]
        assert model.history["accuracy"][-1] > 0.75
        assert sum(model.data.train_counts) == 200


@pytest.mark.parametrize("case", CASES)
def test_deterministic_with_an_empty_shard(case: StrategyCase) -> None:
    first, second = (train(blobs(5), case.strategy, 6) for _ in range(2))
    assert 0 in first.data.train_counts
    assert np.array_equal(first.params, second.params)


@pytest.mark.parametrize("case", CASES)
def test_resume_is_bitwise_identical(case: StrategyCase, tmp_path: Path) -> None:
    given: dict[str, Any] = {"optimizer": Adam(0.01), "training": {"epochs": 4, "dtype": "float32"}}
    whole = train(blobs(90), case.strategy, **given)
    plan = CheckpointPlan(str(tmp_path))
    train(blobs(90), case.strategy, checkpoints=plan, callbacks=[Interrupted(2)], **given)
    assert np.array_equal(train(blobs(90), case.strategy, checkpoints=plan, **given).params, whole.params)


@pytest.mark.parametrize("case", CASES)
def test_resume_with_another_worker_count(case: StrategyCase, tmp_path: Path) -> None:
    plan = CheckpointPlan(str(tmp_path))
    stopped = train(blobs(90), case.strategy, checkpoints=plan, callbacks=[Interrupted(1)])
    resumed = train(blobs(90), case.strategy, 2, checkpoints=plan)
    assert resumed.history["loss"][0] == stopped.history["loss"][0]
    assert resumed.history["loss"][1] < stopped.history["loss"][0]


@pytest.mark.parametrize("case", CASES)
def test_pickles_and_compares(case: StrategyCase) -> None:
    assert pickle.loads(pickle.dumps(case.strategy)) == case.strategy


def test_consensus_distance_is_zero_only_on_a_full_graph() -> None:
    assert train(blobs(100), Gossip(Full())).history["consensus_distance"][-1] < 1e-14
    assert train(blobs(100), Gossip(Ring()), 5).history["consensus_distance"][-1] > 1e-4


def test_a_longer_period_sends_less() -> None:
    often, seldom = (train(blobs(112), Gossip(Exponential(), period=p)) for p in (1, 7))
    assert seldom.history["sent_mb"][0] == pytest.approx(often.history["sent_mb"][0] / 7)


def test_invalid_topology_is_rejected_before_launch() -> None:
    with pytest.raises(ConfigError, match=r"strategy\.topology.*push-sum"):
        train(blobs(40), Gossip(RandomOut()), 4)
    with pytest.raises(ConfigError, match=r"compressor with a time-varying topology"):
        Gossip(OnePeerExponential(), compressor=TopK(0.1))


def test_averaging_with_period_one_and_a_full_graph_agree_where_shards_are_equal() -> None:
    """Gossip weights workers equally and averaging by row count, so they agree at one row per worker."""
    table = blobs(90)
    gossip, averaged = train(table, Gossip(Full()), 1), train(table, ModelAveraging(1), 1)
    np.testing.assert_allclose(gossip.params, averaged.params, rtol=0, atol=1e-13)
