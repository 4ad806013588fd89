"""Sparse embedding updates use only the looked-up rows and match dense updates."""

from __future__ import annotations

import shutil
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import Callback, DataSpec, Training
from sparkdl._base.inputs import Input, Inputs
from sparkdl.data import Category
from sparkdl.errors import ConfigError
from sparkdl.nn import Ctx, Dense, Embedding, Flatten, Model, ReLU, Sequential, SoftmaxCrossEntropy, freeze
from sparkdl.nn.zoo import ZOO
from sparkdl.optim import SGD, AdaGrad, Adam, Clip, Optimizer
from sparkdl.strategies import AllReduce, ModelAveraging, ParameterServer, Strategy, TreeAggregate
from sparkdl.train import FitSpec, TrainState
from sparkdl.train.sparse import embedding_tables as tables
from sparkdl.train.sparse.embedding_tables import SparseEmbeddings
from sparkdl.train.sparse.working_set import EmbeddingWorkingSet
from tests.contract.shortcuts import untimed_allreduce as untimed_allreduce
from tests.support.callbacks import Does

pytestmark = pytest.mark.usefixtures("one_core", "untimed_allreduce")

SPEC = DataSpec(("shop", "day", "x"), "y", min_category_count=1)
VALUES = 900
NET = {"name": "dcn_v2", "crosses": 1, "hidden": [8]}


@pytest.fixture(autouse=True)
def small_tables_are_large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tables, "LEAST", 1000)
    monkeypatch.setattr(tables, "SHARE", 0.01)


@pytest.fixture(scope="module")
def rows() -> pa.Table:
    rng = np.random.default_rng(0)
    shop, x = rng.integers(0, VALUES, 1200), rng.normal(size=1200)
    return pa.table(
        {"shop": [f"s{i}" for i in shop], "day": [f"d{i % 7}" for i in range(1200)], "x": x, "y": shop % 3 == 0}
    )


def fit(rows: pa.Table, optimizer: Optimizer, strategy: Strategy | None = None, workers: int = 1, **more: Any) -> Any:
    """Train a model. Return it and whether the fit used sparse embeddings."""
    known: list[bool] = []
    training = Training(epochs=2, batch_size=50, dtype="float64", dashboard=False)
    settings = {"strategy": strategy or TreeAggregate(), "workers": workers, "training": training, **more}
    model = sparkdl.fit(
        rows,
        NET,
        settings.pop("spec", SPEC),
        optimizer=optimizer,
        on_start=lambda task: known.append(task.sparse_embeddings is not None),
        **settings,
    )
    return model, known[0]


@pytest.mark.parametrize(("optimizer", "workers"), [(SGD(0.05), 1), (AdaGrad(0.05), 3)], ids=["sgd", "adagrad"])
@pytest.mark.long
def test_sparse_sgd_equals_dense_sgd(
    rows: pa.Table, optimizer: Optimizer, workers: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rows = rows.slice(0, 400)
    strategies = (TreeAggregate(), AllReduce(), AllReduce(shard_tables=True), ParameterServer("bsp"))
    actual = [fit(rows, optimizer, strategy, workers) for strategy in strategies]
    monkeypatch.setattr(tables, "SHARE", 2.0)
    expected, apart = fit(rows, optimizer)
    assert not apart
    for model, apart in actual:
        assert apart
        np.testing.assert_allclose(model.params, expected.params, rtol=0, atol=1e-12)


@pytest.mark.long
@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"optimizer_state": "average"},
        {"optimizer_state": "reset"},
        {"start_step": 20},
        {"start_step": 9, "optimizer_state": "reset"},
    ],
    ids=["keep", "average", "reset", "post-local", "post-local-reset"],
)
def test_rounds_average_modified_rows(
    rows: pa.Table, settings: dict[str, Any], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """The result matches dense averaging, even after a stop in the middle of a round."""
    strategy = ModelAveraging(**{"period": 7} | settings)

    def trained(folder: str, *epochs: int) -> Any:
        for count in epochs:
            training = Training(epochs=count, batch_size=50, dtype="float64", dashboard=False)
            plan = sparkdl.CheckpointPlan(str(tmp_path / folder))
            model, apart = fit(rows, AdaGrad(0.05), strategy, 3, training=training, checkpoints=plan, spec=spec)
        return model, apart

    spec = replace(SPEC, valid_fraction=0.2)
    actual, apart = trained("parts", 1, 2)
    assert apart
    monkeypatch.setattr(tables, "SHARE", 2.0)
    expected, apart = trained("whole", 2)
    assert not apart
    np.testing.assert_allclose(actual.params, expected.params, rtol=0, atol=1e-12)
    np.testing.assert_allclose(actual.history["val_loss"], expected.history["val_loss"], rtol=1e-9)


class Changes(Callback):
    """How many rows of the table each update changes."""

    def __init__(self) -> None:
        self.table: slice = slice(0)
        self.shape = (0,)
        self.before: Any = None
        self.counts: list[int] = []

    def find(self, task: FitSpec) -> None:
        (segment,) = (s for s in task.model.layout.segments if s.name == "x0/shop/E")
        self.table, self.shape = slice(segment.start, segment.stop), segment.shape

    def step_end(self, run: TrainState, logs: Mapping[str, Any]) -> None:
        now = run.params[self.table].reshape(self.shape).copy()
        if self.before is not None:
            self.counts.append(int((now != self.before).any(axis=1).sum()))
        self.before = now


def test_unused_rows_do_not_change(rows: pa.Table) -> None:
    """With dense updates, Adam's momentum and weight decay would move every row seen so far."""
    changes = Changes()
    training = Training(epochs=1, batch_size=50, dashboard=False)
    sparkdl.fit(
        rows,
        NET,
        SPEC,
        optimizer=Adam(0.01, weight_decay=0.1),
        workers=2,
        training=training,
        callbacks=[changes],
        on_start=changes.find,
    )
    assert len(changes.counts) > 20
    assert 10 < max(changes.counts) <= 51  # a minibatch's, and row 0
    assert changes.shape[0] > 600


@pytest.mark.long
def test_any_number_of_workers_leaves_the_same_rows(rows: pa.Table) -> None:
    rows = rows.slice(0, 400)
    adam = Adam(0.001, weight_decay=0.1)
    expected = fit(rows, adam)[0].params
    for strategy in (TreeAggregate(), AllReduce(), AllReduce(shard_tables=True), ParameterServer("bsp", servers=2)):
        np.testing.assert_allclose(fit(rows, adam, strategy, 3)[0].params, expected, rtol=0, atol=1e-9)


@pytest.mark.long
@pytest.mark.parametrize(
    "strategy",
    [TreeAggregate(), AllReduce(), AllReduce(shard_tables=True), ParameterServer("bsp")],
    ids=["tree", "allreduce", "sharded", "servers"],
)
def test_workers_may_have_no_row_of_a_minibatch(rows: pa.Table, strategy: Strategy) -> None:
    training = Training(epochs=1, batch_size=3, steps_per_epoch=30, dtype="float64", dashboard=False)
    alone = fit(rows, SGD(0.05), training=training)[0].params
    np.testing.assert_allclose(fit(rows, SGD(0.05), strategy, 4, training=training)[0].params, alone, atol=1e-12)


def test_resume_is_bitwise_identical(rows: pa.Table, tmp_path: Path) -> None:
    def trained(epochs: int, folder: str) -> Any:
        training = Training(epochs=epochs, batch_size=50, steps_per_epoch=4, dashboard=False)
        return fit(rows, Adam(), training=training, checkpoints=sparkdl.CheckpointPlan(str(tmp_path / folder)))[0]

    whole = trained(2, "whole")
    trained(1, "halves")
    assert np.array_equal(trained(2, "halves").params, whole.params)


def test_sharded_tables_clip_evaluate_and_resume_like_replicated_tables(rows: pa.Table, tmp_path: Path) -> None:
    """Train on three sharded workers, resume on two replicated ones, and compare with a single worker."""

    def trained(epochs: int, strategy: Strategy, workers: int, folder: str) -> Any:
        training = Training(
            epochs=epochs, batch_size=50, steps_per_epoch=4, dtype="float64", clip=Clip(norm=0.05), dashboard=False
        )
        plan = sparkdl.CheckpointPlan(str(tmp_path / folder))
        return fit(rows, AdaGrad(0.05), strategy, workers, training=training, checkpoints=plan, spec=spec)[0]

    spec = replace(SPEC, valid_fraction=0.2)
    expected = trained(2, TreeAggregate(), 1, "whole")
    trained(1, AllReduce(shard_tables=True), 3, "parts")
    actual = trained(2, AllReduce(), 2, "parts")
    np.testing.assert_allclose(actual.params, expected.params, rtol=0, atol=1e-12)
    for name in ("loss", "val_loss"):
        np.testing.assert_allclose(actual.history[name], expected.history[name], rtol=1e-9)


@pytest.mark.long
@pytest.mark.parametrize("ema_decay", [None, 0.9])
def test_owned_rows_clip_evaluate_and_resume_like_one_worker(
    rows: pa.Table, tmp_path: Path, ema_decay: float | None
) -> None:
    """Nine workers each update their own rows. Two others resume from their last checkpoint within an epoch."""

    def trained(workers: int, folder: str) -> Any:
        training = Training(
            epochs=2, batch_size=100, dtype="float64", clip=Clip(norm=0.05), ema_decay=ema_decay, dashboard=False
        )
        plan = sparkdl.CheckpointPlan(str(tmp_path / folder), every_steps=3, keep_last=99)
        model, sparse = fit(rows, Adam(), AllReduce(), workers, training=training, checkpoints=plan, spec=spec)
        assert sparse
        return model

    spec = replace(SPEC, valid_fraction=0.2)
    expected = trained(1, "one")
    nine = trained(9, "nine")
    for folder in sorted((tmp_path / "nine").glob("step-*"))[-2:]:
        shutil.rmtree(folder)
    for actual in (nine, trained(2, "nine")):
        np.testing.assert_allclose(actual.params, expected.params, rtol=0, atol=1e-9)
        np.testing.assert_allclose(actual.history["val_loss"], expected.history["val_loss"], rtol=1e-9)


@pytest.mark.long
def test_sharded_tables_survive_a_worker_failure(rows: pa.Table, caplog: pytest.LogCaptureFixture) -> None:
    count = [0]

    def fall(ctx: Ctx) -> None:
        count[0] += ctx.train
        if count[0] == 100:
            raise OSError("disk")

    net = Sequential([Does(fall), Dense(8), ReLU(), Dense(2)])
    settings: dict[str, Any] = {"strategy": AllReduce(shard_tables=True), "workers": 3, "optimizer": Adam()}
    settings["training"] = Training(epochs=3, batch_size=50, dashboard=False)
    model = sparkdl.fit(rows, net, SPEC, **settings)
    assert "failed: OSError: disk; resuming from epoch 1" in caplog.text
    assert model.params.tobytes() == sparkdl.fit(rows, net, SPEC, **settings).params.tobytes()


def fit_with_sgd(rows: pa.Table, epochs: int, strategy: Strategy, workers: int, **more: Any) -> Any:
    training = Training(epochs=epochs, batch_size=100, dtype="float64", dashboard=False)
    return fit(rows, SGD(0.05), strategy, workers, training=training, spec=replace(SPEC, valid_fraction=0.2), **more)


@pytest.fixture(scope="module")
def dense_sgd(rows: pa.Table) -> Any:
    """The model after two epochs on one worker, with dense updates."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tables, "SHARE", 2.0)
        model, apart = fit_with_sgd(rows, 2, TreeAggregate(), 1)
    assert not apart
    return model


@pytest.mark.long
@pytest.mark.parametrize(
    ("workers", "settings"),
    [
        (3, {"servers": 2}),
        (5, {"group": 2}),
        (4, {"servers": 2, "dedicated": True}),
        (3, {"update_on": "workers"}),
        (1, {"update_on": "workers", "window": 7}),
        (5, {"update_on": "workers", "group": 2}),
        (1, {"consistency": "ssp"}),
        (1, {"consistency": "async", "update_on": "workers", "window": 3}),
    ],
    ids=str,
)
def test_servers_update_the_rows_that_they_are_sent(
    rows: pa.Table, workers: int, settings: dict[str, Any], tmp_path: Path, dense_sgd: Any
) -> None:
    """With plain SGD, the mean of the workers' updates equals the joint update."""
    servers = ParameterServer(**{"consistency": "bsp"} | settings)
    plan = sparkdl.CheckpointPlan(str(tmp_path))
    fit_with_sgd(rows, 1, servers, workers, checkpoints=plan)
    actual, apart = fit_with_sgd(rows, 2, servers, workers, checkpoints=plan)
    assert apart
    np.testing.assert_allclose(actual.params, dense_sgd.params, rtol=0, atol=1e-12)
    np.testing.assert_allclose(actual.history["val_loss"], dense_sgd.history["val_loss"], rtol=1e-9)


def test_servers_transfer_only_the_rows_in_use(rows: pa.Table, monkeypatch: pytest.MonkeyPatch) -> None:
    """At most the vector of each sample's shop, and that of row 0, among a thousand."""
    net = Sequential([Dense(2)])
    training = Training(epochs=1, batch_size=30, steps_per_epoch=6, dtype="float64", dashboard=False)
    spec = replace(SPEC, features=("shop",), columns={"shop": Category(dim=50)})
    settings: dict[str, Any] = {"training": training, "spec": spec}
    actual = {}
    for share in (0.01, 2.0):
        monkeypatch.setattr(tables, "SHARE", share)
        servers = ParameterServer("async", factors=False)
        known: list[bool] = []
        settings["on_start"] = lambda task, known=known: known.append(task.sparse_embeddings is not None)
        model = sparkdl.fit(rows, net, optimizer=Adam(), strategy=servers, workers=2, **settings)
        actual[known[0]] = model.history["sent_mb"][-1]
    assert actual[True] < actual[False] / 10


def test_shard_tables_requires_sparse_embeddings(caplog: pytest.LogCaptureFixture) -> None:
    """Embedding sizes depend on the data, so small tables must not fail a scheduled job."""
    table, spread = pa.table({"x": [0.0, 1.0] * 20, "y": [0, 1] * 20}), AllReduce(shard_tables=True)
    options: dict[str, Any] = {"spec": DataSpec(("x",), "y"), "workers": 2, "training": {"epochs": 1}}
    models = [sparkdl.fit(table, [Dense(2)], strategy=strategy, **options) for strategy in (spread, AllReduce())]
    assert np.array_equal(models[0].params, models[1].params)
    assert "shard_tables has no effect" in caplog.text
    with pytest.raises(ConfigError, match="shard_tables with a layer-wise optimizer"):
        sparkdl.fit(table, [Dense(2)], strategy=spread, optimizer="lamb", **options)
    with pytest.raises(ValueError, match="shard_optimizer with shard_tables"):
        AllReduce(shard_tables=True, shard_optimizer=True)


def embedding(size: int = 1000, dim: int = 4) -> Model:
    return Model(id_net(size, dim), SoftmaxCrossEntropy(), (2,))


def id_net(size: int, dim: int) -> Sequential:
    return Sequential([Embedding(size, dim), Flatten(), Dense(2)])


def test_sparse_partial_results_add_up() -> None:
    model = embedding()
    known = SparseEmbeddings.find_in_model(model, batch_size=100)
    assert known is not None
    samples = [np.array([[3, 5], [5, 9]]), np.array([[9, 2]])]
    sets = [EmbeddingWorkingSet.from_samples(model, known, [x]) for x in samples]
    assert [s.rows.tolist() for s in sets] == [[0, 3, 5, 9], [0, 2, 9]]
    both = sets[0].union_with_rows([s.rows for s in sets])
    assert both.rows.tolist() == [0, 2, 3, 5, 9]
    assert both.remap_sample_indices(samples[0]).tolist() == [[2, 3], [3, 4]]
    params = model.init(np.random.default_rng(0), np.float64)
    x = np.concatenate(samples)
    assert np.array_equal(
        both.reduced_model.predict_raw(both.gather_from_full_vector(params), both.remap_sample_indices(x)),
        model.predict_raw(params, x),
    )
    changed = params.copy()
    both.scatter_into_full_vector(both.gather_from_full_vector(params) + 1, changed)
    moved = (changed != params)[: 4 * 1000].reshape(1000, 4).all(axis=1)
    assert np.flatnonzero(moved).tolist() == [0, 2, 3, 5, 9]


@pytest.mark.parametrize("wrong", [-1.0, 1000.0, 2.5, np.nan])
def test_invalid_index_is_reported(wrong: float) -> None:
    known = SparseEmbeddings.find_in_model(embedding(), batch_size=100)
    assert known is not None
    with pytest.raises(ValueError, match=rf"embedding_0/E has rows 0\.\.999; got index {wrong:g}"):
        known.find_used_rows([np.array([[1.0, 2.0], [3.0, wrong]])])


def test_only_large_tables_are_updated_sparsely(monkeypatch: pytest.MonkeyPatch) -> None:
    model = embedding()
    assert SparseEmbeddings.find_in_model(model, batch_size=125) is not None
    assert SparseEmbeddings.find_in_model(model, batch_size=126) is None  # 252 lookups in 1,000 rows
    assert SparseEmbeddings.find_in_model(embedding(size=200), batch_size=1) is None  # too small
    params = model.init(np.random.default_rng(0))
    assert SparseEmbeddings.find_in_model(freeze(model, params, ["embedding_*"])[0], batch_size=10) is None
    monkeypatch.setattr(tables, "SHARE", 1.0)
    assert SparseEmbeddings.find_in_model(model, batch_size=10) is None


def test_out_of_range_index_error_names_the_table() -> None:
    data = pa.table({"ids": [[1, 2]] * 50 + [[1, 1000]], "y": [0, 1, 0] * 17})
    with pytest.raises(ValueError, match=r"embedding_0/E has rows 0\.\.999; got index 1000"):
        sparkdl.fit(data, id_net(1000, 4), DataSpec(("ids",), "y"), workers=1, training=Training(batch_size=10))


def test_every_tabular_network_supports_sparse_updates() -> None:
    shape = Inputs([Input("n"), Input("city", size=5000)])
    for name in ("wide_deep", "deepfm", "dcn_v2", "dlrm"):
        actual = SparseEmbeddings.find_in_model(
            Model(ZOO[name](shape, 2), SoftmaxCrossEntropy(), shape), batch_size=100
        )
        assert actual is not None, name
        assert actual.tables[0].size == 5000
