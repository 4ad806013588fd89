"""Muon gives the same model with every synchronous strategy, with sparse embeddings and after resuming."""

from __future__ import annotations

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import nn
from sparkdl.optim import Muon
from sparkdl.strategies import AllReduce, ModelParallel, ParameterServer, TreeAggregate
from sparkdl.train.sparse import working_set

pytestmark = pytest.mark.long

NET = nn.Sequential((nn.Embedding(13_000, 8), nn.Flatten(), nn.Dense(8), nn.Tanh(), nn.Dense(8), nn.Dense(3)))
IDS = np.random.default_rng(0).integers(0, 60, (120, 2))
ROWS = pa.table({"ids": list(IDS.astype(float)), "label": IDS[:, 0] % 3})


def fit(strategy=None, workers=1, *, updates="sparse", epochs=2, **options):
    training = sparkdl.Training(epochs, 30, dtype="float64", dashboard=False, embedding_updates=updates)
    options = {"optimizer": Muon(0.02), "strategy": strategy or TreeAggregate()} | options
    return sparkdl.fit(ROWS, NET, sparkdl.DataSpec(("ids",), "label"), training=training, workers=workers, **options)


@pytest.mark.parametrize(
    ("strategy", "updates"),
    [
        (AllReduce(), "sparse"),
        (AllReduce(shard_tables=True), "sparse"),
        (AllReduce(shard_optimizer=True), "dense"),
        (ParameterServer("bsp"), "dense"),
        (ModelParallel(pipeline=3), "dense"),
    ],
    ids=["allreduce", "shard-tables", "shard-optimizer", "servers", "pipeline"],
)
def test_three_workers_equal_one(strategy, updates):
    np.testing.assert_allclose(fit(strategy, 3, updates=updates).params, fit(updates=updates).params, atol=1e-9)


def test_sparse_updates_leave_unused_rows_alone(monkeypatch):
    short, long = fit(epochs=1), fit()
    changed = (short.params != long.params)[: 13_000 * 8].reshape(-1, 8).any(axis=1)
    assert np.flatnonzero(changed).tolist() == np.union1d(IDS, [0]).tolist()
    monkeypatch.setattr(working_set, "MAX_GATHERED", 0)
    np.testing.assert_array_equal(fit().params, long.params)


def test_servers_fall_back_to_dense_updates(caplog):
    model = fit(ParameterServer("bsp"), 2, updates="auto")
    assert "ParameterServer with Muon updates every row" in caplog.text
    np.testing.assert_array_equal(model.params, fit(ParameterServer("bsp"), 2, updates="dense").params)


def test_resume_with_frozen_layer_is_bitwise_identical(tmp_path):
    options = {"optimizer": {"name": "muon", "lr": 0.02, "matrices": ["dense_[24]/W"]}, "freeze": ["dense_2"]}
    fit(AllReduce(), 2, epochs=1, checkpoints=tmp_path, **options)
    resumed = fit(AllReduce(), 2, checkpoints=tmp_path, **options)
    assert resumed.updates == 4
    np.testing.assert_array_equal(resumed.params, fit(AllReduce(), 2, **options).params)
