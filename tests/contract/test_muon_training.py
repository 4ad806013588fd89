"""Muon gives the same model with every synchronous strategy, with sparse embeddings and after resuming."""

from __future__ import annotations

from functools import partial
from types import SimpleNamespace

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import Callback, nn
from sparkdl.optim import Muon, muon
from sparkdl.strategies import AllReduce, ModelParallel, ParameterServer, TreeAggregate, tree_aggregate
from sparkdl.train import divided_muon
from sparkdl.train.matrices import bind_to_model
from sparkdl.train.sparse import working_set

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

NET = nn.Sequential((nn.Embedding(13_000, 8), nn.Flatten(), nn.Dense(8), nn.Tanh(), nn.Dense(8), nn.Dense(3)))
IDS = np.random.default_rng(0).integers(0, 60, (120, 2))
ROWS = pa.table({"ids": list(IDS.astype(float)), "label": IDS[:, 0] % 3})


def fit(strategy=None, workers=1, *, updates="sparse", epochs=2, dtype="float64", **options):
    training = sparkdl.Training(epochs, 30, dtype=dtype, dashboard=False, embedding_updates=updates)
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


@pytest.fixture
def orthogonalized(monkeypatch):
    """Divide matrices of any size among the ranks, and record whether each orthogonalization was exact."""
    calls = []
    orthogonalize = muon._orthogonalize

    def record(matrix, eps, exact, iterations):
        calls.append(exact)
        return orthogonalize(matrix, eps, exact, iterations)

    monkeypatch.setattr(divided_muon, "COST_PER_ROUND", 0)
    monkeypatch.setattr(muon, "_orthogonalize", record)
    return calls


@pytest.mark.parametrize(
    ("strategy", "workers", "updates", "max_gathered"),
    [
        (AllReduce(), 3, "dense", 1 << 20),
        (AllReduce(), 3, "sparse", 1 << 20),
        (AllReduce(), 3, "sparse", 0),
        (AllReduce(shard_tables=True), 3, "sparse", 1 << 20),
        (AllReduce(), 8, "sparse", 0),
    ],
    ids=["dense", "sparse", "in-place", "shard-tables", "owned-rows"],
)
def test_each_matrix_is_orthogonalized_by_one_rank(
    strategy, workers, updates, max_gathered, orthogonalized, monkeypatch
):
    monkeypatch.setattr(working_set, "MAX_GATHERED", max_gathered)
    model = fit(strategy, workers, updates=updates, dtype="float32")
    assert orthogonalized == [False] * 2 * model.updates
    np.testing.assert_allclose(model.params, fit(updates=updates, dtype="float32").params, atol=1e-4)


@pytest.mark.parametrize(("hidden_layers", "is_divided"), [(47, False), (48, True)])
def test_many_small_matrices_are_divided_among_many_ranks(hidden_layers, is_divided):
    net = nn.Sequential([nn.Dense(2)] * (hidden_layers + 1))
    model = nn.Model(net, nn.SoftmaxCrossEntropy(), (2,))
    task = SimpleNamespace(
        model=model, optimizer=bind_to_model(Muon(), model), training=sparkdl.Training().fill_omitted()
    )
    assert divided_muon.is_orthogonalization_divided(task, 64) == is_divided


def test_virtual_workers_orthogonalize_exactly(orthogonalized):
    training = sparkdl.Training(1, 30, dashboard=False, virtual_workers=4)
    spec = sparkdl.DataSpec(("ids",), "label")
    models = [
        sparkdl.fit(ROWS, NET, spec, training=training, optimizer=Muon(0.02), strategy=strategy, workers=workers)
        for strategy, workers in ((TreeAggregate(), 1), (AllReduce(), 2))
    ]
    assert set(orthogonalized) == {True}
    np.testing.assert_array_equal(models[0].params, models[1].params)


@pytest.mark.parametrize(("updates", "max_gathered"), [("dense", 1 << 20), ("sparse", 1 << 20), ("sparse", 0)])
def test_a_failed_exchange_of_matrices_leaves_the_state_unchanged(updates, max_gathered, monkeypatch):
    """The other ranks continue from their state when a rank fails, so an update must be all or nothing."""
    monkeypatch.setattr(working_set, "MAX_GATHERED", max_gathered)
    snapshots = []

    class Snapshots(Callback):
        def step_end(self, run, logs):
            snapshots.append((run, run.params.copy(), {name: vec.copy() for name, vec in run.opt_state.items()}))

    def allreduce(vec):
        if len(snapshots) == 2:
            raise ConnectionError("a rank is lost")

    divide = partial(divided_muon.divide_orthogonalization, ranks=muon.Ranks(0, 1, allreduce))
    monkeypatch.setattr(tree_aggregate, "divide_orthogonalization", divide)
    training = sparkdl.Training(1, 30, dashboard=False, embedding_updates=updates, ema_decay=0.9)
    options = {"optimizer": Muon(0.02), "strategy": TreeAggregate(), "callbacks": [Snapshots()], "workers": 1}
    with pytest.raises(ConnectionError):
        sparkdl.fit(ROWS, NET, sparkdl.DataSpec(("ids",), "label"), training=training, **options)
    run, params, state = snapshots[-1]
    np.testing.assert_array_equal(run.params, params)
    np.testing.assert_equal(dict(run.opt_state), state)
