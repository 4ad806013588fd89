"""Model averaging and gossip with copies of rows, sparse embeddings, Muon and averaged weights."""

from __future__ import annotations

import logging
import math
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import Callback, nn, optim
from sparkdl._base.codec.location import ConfigLocation
from sparkdl.backends import LocalBackend
from sparkdl.comm import in_process_group
from sparkdl.comm.gossip import Full, Ring
from sparkdl.comm.transport.in_process import InProcessTransport
from sparkdl.config.choices import SCHEMA
from sparkdl.core.gossip import Peers
from sparkdl.data import ShardReader
from sparkdl.errors import ConfigError, TrainingError
from sparkdl.strategies import AllReduce, Gossip, Hogwild, ModelAveraging, MultiSite, ParameterServer, Strategy
from sparkdl.strategies._local_steps import adapt_to_replicas, derive_period
from sparkdl.strategies.gossip._replica import Replica
from sparkdl.train import TrainState
from sparkdl.train.sparse import embedding_tables
from tests.support.reference import blobs

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

THROUGH_DRIVER = ModelAveraging(through="driver")
SMALL = {"name": "dcn_v2", "crosses": 1, "hidden": [8]}
EXACT = {"epochs": 2, "batch_size": 48, "dtype": "float64", "dashboard": False}


def make_clicks(count=3000):
    """Return rows with two categories and a rare label, so that all rows have many copies."""
    rng = np.random.default_rng(0)
    device = rng.choice(3, count, p=[0.7, 0.25, 0.05])
    slot = rng.choice(4, count, p=[0.6, 0.25, 0.1, 0.05])
    click = rng.random(count) < np.array([0.05, 0.1, 0.2])[device] * (1 + slot / 2)
    return pa.table({"device": np.array(["phone", "pc", "tv"])[device], "slot": slot.astype(str), "click": click * 1})


def make_shops(count=480, shops=900):
    rng = np.random.default_rng(0)
    shop = rng.integers(shops, size=count)
    return pa.table({"shop": [f"s{i}" for i in shop], "x": rng.normal(size=count), "y": shop % 3 == 0})


CLICKS = make_clicks()
SHOPS = make_shops()


def fit_shops(strategy, workers=4, optimizer=None, training=None, **options):
    spec = {"features": ["shop", "x"], "label": "y", "valid_fraction": 0.2, "min_category_count": 1}
    training = EXACT | (training or {})
    optimizer = optimizer or optim.SGD(0.1)
    return sparkdl.fit(
        SHOPS, SMALL, spec, optimizer=optimizer, training=training, strategy=strategy, workers=workers, **options
    )


def fit_blobs(strategy, workers=4, training=None, **options):
    spec = {"features": ["features"], "label": "label"} | options.pop("spec", {})
    net = [nn.Dense(8), nn.Tanh(), nn.Dense(3)]
    return sparkdl.fit(
        blobs(192), net, spec, training=EXACT | (training or {}), strategy=strategy, workers=workers, **options
    )


class AfterEpoch(Callback):
    """Calls a function with the training state."""

    def __init__(self, act):
        self.act = act

    def epoch_end(self, run, logs):
        self.act(run)


def list_warnings(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.fixture
def sparse_tables(monkeypatch):
    """Let small embedding tables be updated sparsely, and check that the test's first fit does so."""
    monkeypatch.setattr(embedding_tables, "LEAST", 1000)
    monkeypatch.setattr(embedding_tables, "SHARE", 0.01)
    found = []
    find = embedding_tables.SparseEmbeddings.find_in_model
    monkeypatch.setattr(
        embedding_tables.SparseEmbeddings,
        "find_in_model",
        lambda *args, **options: found.append(find(*args, **options)) or found[-1],
    )
    yield
    assert found[0] is not None


class ShardsSeen(Exception):
    """Carries each shard's training labels and validation checksum out of a fit."""


def read_shards(strategy, monkeypatch, **spec):
    def train(self, loop, shards, backend):
        labels = []
        for handle in shards.handles:
            reader = ShardReader(handle, shards.info)
            labels.append(np.concatenate([[], *(y for _, y, _ in reader.iter_training_batches(10**6))]))
            reader.close()
        raise ShardsSeen(labels, [handle.valid.checksum for handle in shards.handles], shards.info.checksum)

    monkeypatch.setattr(type(strategy), "train", train)
    spec = {"features": ["device", "slot"], "label": "click", "valid_fraction": 0.2} | spec
    with pytest.raises(ShardsSeen) as seen:
        sparkdl.fit(
            CLICKS.append_column("page", pa.array(np.arange(3000) % 6)), SMALL, spec, strategy=strategy, workers=4
        )
    return seen.value.args


@pytest.mark.parametrize(
    "strategy",
    [
        ModelAveraging(),
        THROUGH_DRIVER,
        Gossip(),
        Hogwild(),
        MultiSite(),
        ParameterServer(),
        ParameterServer("bsp", update_on="workers"),
        ParameterServer("async", elastic=True),
    ],
    ids=["averaging", "driver", "gossip", "hogwild", "sites", "ssp", "downpour", "elastic"],
)
@pytest.mark.parametrize("spec", [{}, {"key": ["page"]}], ids=["copies", "keys"])
def test_every_worker_gets_a_random_sample_and_the_split_stays(strategy, spec, monkeypatch, caplog):
    labels, *split = read_shards(strategy, monkeypatch, **spec)
    assert [message for message in list_warnings(caplog) if "go to the same shard" in message] == []
    clustered, *expected = read_shards(AllReduce(), monkeypatch, **spec)
    assert split == expected
    rows = sum(map(len, clustered))
    assert sum(map(len, labels)) == rows
    assert max(map(len, clustered)) > 1.3 * rows / 4
    rate = np.concatenate(clustered).mean()
    for own in labels:
        assert abs(len(own) - rows / 4) < 4 * math.sqrt(rows / 4)
        assert abs(own.mean() - rate) < 4 * math.sqrt(rate / len(own))


@pytest.mark.parametrize("strategy", ["model_averaging", "gossip"])
def test_the_click_rate_is_learned_from_repeated_rows(strategy):
    spec = {"features": ["device", "slot"], "label": "click", "valid_fraction": 0.0}
    training = {"epochs": 3, "batch_size": 200, "dashboard": False}
    options = {"optimizer": optim.Adam(0.05), "schedule": "cosine", "training": training}
    model = sparkdl.fit(CLICKS, SMALL, spec, strategy=strategy, workers=4, **options)
    assert model.predict(CLICKS)[:, 1].mean() == pytest.approx(np.mean(CLICKS["click"]), rel=0.1)


@pytest.mark.parametrize(
    ("strategy", "workers"),
    [(Gossip(), 4), (Gossip(order="combine_then_adapt", period=2), 4), (Gossip(Full()), 3), (THROUGH_DRIVER, 3)],
    ids=["gossip", "combine", "full", "driver"],
)
def test_exchanging_only_changed_rows_equals_exchanging_whole_tables(strategy, workers, sparse_tables):
    sparse = fit_shops(strategy, workers, training={"ema_decay": 0.8})
    dense = fit_shops(strategy, workers, training={"ema_decay": 0.8, "embedding_updates": "dense"})
    np.testing.assert_allclose(sparse.params, dense.params, rtol=0, atol=1e-12)
    assert sparse.history["val_loss"] == pytest.approx(dense.history["val_loss"], rel=1e-12)
    if isinstance(strategy, Gossip):
        assert sparse.history["consensus_distance"] == pytest.approx(dense.history["consensus_distance"], abs=1e-12)
        assert sum(sparse.history["sent_mb"]) < 0.6 * sum(dense.history["sent_mb"])


def test_changed_rows_spread_on_a_graph_that_never_reaches_the_exact_mean(sparse_tables):
    def measure_distance(strategy, updates):
        model = fit_shops(strategy, 5, training={"embedding_updates": updates}, freeze=["weights1", "logits/*"])
        return model.history["consensus_distance"][-1]

    sparse = measure_distance(Gossip(Ring()), "sparse")
    assert sparse < 1.5 * measure_distance(Gossip(Ring()), "dense")
    assert sparse < 0.3 * measure_distance(Gossip(Ring(), period=10**6), "sparse")


def test_the_driver_gets_the_model_that_asynchronous_sparse_gossip_validated(sparse_tables):
    training = EXACT | {"epochs": 4, "steps_per_epoch": 2, "ema_decay": 0.8}
    options = {"strategy": Gossip(asynchronous=True), "workers": 4, "optimizer": optim.Muon(0.02), "valid": SHOPS}
    spec = {"features": ["shop", "x"], "label": "y", "min_category_count": 1}
    model = sparkdl.fit(SHOPS, SMALL, spec, training=training, **options)
    assert model.evaluate(SHOPS)["loss"] == pytest.approx(model.history["val_loss"][-1], rel=1e-9)


def test_a_slow_exchange_keeps_second_moments_positive_and_the_sum_of_the_weights(task):
    """One rank trains between sending its vectors and receiving the other's."""
    task = replace(task, optimizer=optim.Muon())
    size = task.model.layout.size
    runs = [TrainState(np.full(size, value), {"m": np.zeros(size), "v": np.full(size, value)}) for value in (8.0, 0.0)]

    def mix(transport):
        run = runs[transport.rank]
        receive = transport.recv

        def train_and_receive(*args):
            run.params += 1
            run.opt_state["v"] *= 0.1
            receive(*args)

        transport.recv = train_and_receive
        replica = Replica(SimpleNamespace(run=run, task=task, comm=transport), None, True, None, is_asynchronous=True)
        replica.mix(transport, Peers([1 - transport.rank], {1 - transport.rank: 0.5}))

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(mix, in_process_group(2)))
    assert [run.params[0] for run in runs] == [5, 5]
    assert [run.opt_state["v"][0] for run in runs] == pytest.approx([0.4, 4])


def test_peers_resume_from_what_the_driver_has_trained(tmp_path):
    def train(through, epochs, folder):
        strategy = ModelAveraging(2, through=through)
        return fit_blobs(strategy, training={"epochs": epochs}, optimizer=optim.SGD(0.1), checkpoints=tmp_path / folder)

    for epochs, through in enumerate(("peers", "driver", "peers"), 1):
        switched = train(through, epochs, "switched")
    np.testing.assert_allclose(switched.params, train("peers", 3, "whole").params, rtol=0, atol=1e-12)


def test_rounds_through_the_driver_equal_those_among_peers(sparse_tables):
    options = {"optimizer": optim.Muon(0.02), "training": {"ema_decay": 0.8, "steps_per_epoch": 5}}
    through_driver = fit_shops(ModelAveraging(3, through="driver"), **options)
    among_peers = fit_shops(ModelAveraging(3), **options)
    np.testing.assert_allclose(through_driver.params, among_peers.params, rtol=0, atol=1e-7)
    assert through_driver.history["rounds"] == among_peers.history["rounds"] == [2, 2]


class RepeatsTasks(LocalBackend):
    """Runs every job twice, as Spark does with a lost or speculative task, and counts the broadcast values."""

    def __init__(self):
        super().__init__()
        self.shared_sizes = []

    def share(self, value):
        self.shared_sizes.append(getattr(value, "size", 0))
        return super().share(value)

    def tree_aggregate(self, *args):
        super().tree_aggregate(*args)
        return super().tree_aggregate(*args)


def test_a_round_broadcasts_only_its_rows_and_can_be_repeated(sparse_tables):
    backend = RepeatsTasks()
    options = {"optimizer": optim.Adam(0.01), "training": {"batch_size": 16, "epochs": 1}}
    repeated = fit_shops(THROUGH_DRIVER, backend=backend, **options)
    assert np.array_equal(repeated.params, fit_shops(THROUGH_DRIVER, **options).params)
    assert np.median(backend.shared_sizes) < 0.3 * 3 * repeated.params.size


@pytest.mark.parametrize(
    "strategy",
    [ModelAveraging(3), Gossip(period=2), ModelAveraging(3, through="driver")],
    ids=["averaging", "gossip", "driver"],
)
def test_resuming_with_muon_sparse_tables_and_averaged_weights_is_bitwise(strategy, sparse_tables, tmp_path):
    options = {"optimizer": optim.Muon(0.02), "training": {"ema_decay": 0.8, "epochs": 3, "dtype": "float32"}}
    whole = fit_shops(strategy, **options)
    stop = AfterEpoch(lambda run: run.epoch == 2 and run.stop("interrupted"))
    assert len(fit_shops(strategy, checkpoints=tmp_path, callbacks=[stop], **options).history) == 2
    assert np.array_equal(fit_shops(strategy, checkpoints=tmp_path, **options).params, whole.params)


@pytest.mark.parametrize("strategy", [ModelAveraging(1), ModelAveraging(1, through="driver")], ids=["peers", "driver"])
def test_the_moving_average_of_single_step_rounds_is_that_of_allreduce(strategy, sparse_tables):
    expected = fit_shops(AllReduce(), training={"ema_decay": 0.8})
    model = fit_shops(strategy, training={"ema_decay": 0.8})
    np.testing.assert_allclose(model.params, expected.params, rtol=0, atol=1e-12)
    assert model.history["val_loss"] == pytest.approx(expected.history["val_loss"], rel=1e-12)


@pytest.mark.parametrize(("strategy", "period"), [(Gossip(), 1), (ModelAveraging(2), 2)], ids=["gossip", "averaging"])
def test_the_moving_average_follows_the_mean_of_the_replicas(strategy, period, tmp_path):
    """Each epoch is one exchange, after which the driver has the mean of the replicas."""
    means = []
    record = AfterEpoch(lambda run: means.append(run.params.copy()))
    training = {"epochs": 8, "steps_per_epoch": period, "ema_decay": 0.7}
    model = fit_blobs(strategy, training=training, optimizer=optim.Adam(0.05), callbacks=[record])
    expected = 0.0
    for epoch, mean in enumerate(means):
        decay = math.prod(min(0.7, (1 - 1 / t) ** 4) for t in range(epoch * period + 1, (epoch + 1) * period + 1))
        expected = decay * expected + (1 - decay) * mean
    np.testing.assert_allclose(model.params, expected, rtol=0, atol=1e-12)
    assert np.abs(model.params - means[-1]).max() > 1e-3


def test_the_workers_of_one_host_train_one_replica_synchronously(sparse_tables):
    model = fit_shops(ModelAveraging(replicas="hosts"), optimizer=optim.Adam(0.01))
    expected = fit_shops(AllReduce(), optimizer=optim.Adam(0.01))
    np.testing.assert_allclose(model.params, expected.params, rtol=0, atol=1e-9)
    assert model.history["replicas"] == [1, 1]


def test_several_hosts_get_one_replica_each(monkeypatch):
    expected = fit_blobs(ModelAveraging(2), 2, optimizer=optim.Adam(0.01))
    assert fit_blobs(ModelAveraging(2)).history["replicas"] == [4, 4]
    elastic = ModelAveraging(2, elastic=optim.Elastic())
    expected_center = fit_blobs(elastic, 2)
    initialize = InProcessTransport.__init__

    def place_on_two_hosts(self, *args, **options):
        initialize(self, *args, **options)
        self.hosts = ("a", "a", "b", "b")

    monkeypatch.setattr(InProcessTransport, "__init__", place_on_two_hosts)
    model = fit_blobs(ModelAveraging(2), optimizer=optim.Adam(0.01))
    np.testing.assert_allclose(model.params, expected.params, rtol=0, atol=1e-10)
    np.testing.assert_allclose(fit_blobs(elastic).params, expected_center.params, rtol=0, atol=1e-10)
    assert fit_blobs(ModelAveraging(2, replicas="workers")).history["replicas"] == [4, 4]


@pytest.fixture(scope="module")
def task():
    """A fit of 300 updates with the default optimizer of a user's layers, Adam."""
    tasks = []
    spec = {"features": ["shop", "x"], "label": "y"}
    layers = [nn.Dense(8), nn.ReLU(), nn.Dense(2)]
    sparkdl.fit(SHOPS, layers, spec, training={"epochs": 1, "batch_size": 48}, workers=1, on_start=tasks.append)
    return replace(tasks[0], training=replace(tasks[0].training, epochs=30))


def test_the_period_shrinks_with_more_replicas_and_fewer_updates(task):
    long = replace(task, training=replace(task.training, epochs=3000))
    assert [derive_period(task, replicas) for replicas in (1, 4, 16, 64)] == [8, 5, 2, 2]
    assert [derive_period(long, replicas) for replicas in (1, 4, 16, 64)] == [8, 8, 4, 2]


def test_the_default_adam_shares_its_state_among_many_replicas(task):
    assert [ModelAveraging()._resolve(task, replicas).optimizer_state for replicas in (4, 5)] == ["keep", "average"]
    assert ModelAveraging()._resolve(replace(task, has_default_optimizer=False), 5).optimizer_state == "keep"


def test_only_omitted_options_of_a_new_model_are_derived():
    assert fit_blobs(ModelAveraging()).history["period"] == [2, 2]
    assert fit_blobs(ModelAveraging(8)).history["period"] == [8, 8]
    assert fit_blobs(Gossip(), 2).history["period"] == [2, 2]
    assert fit_blobs(Gossip(), 2, optimizer="adam").history["period"] == [1, 1]
    assert fit_blobs(Gossip(), 2, optimizer="muon").history["period"] == [2, 2]
    assert fit_blobs(Gossip(period=1), 2, optimizer="muon").history["period"] == [1, 1]


def test_omitted_options_stay_omitted_in_a_stored_configuration(task):
    def store(strategy):
        return SCHEMA.convert(Strategy, SCHEMA.dump(strategy, Strategy), ConfigLocation("test"))

    derived = store(ModelAveraging(outer=optim.DiLoCo(), through="driver"))._resolve(task, 16)
    assert (derived.period, derived.optimizer_state) == (2, "average")
    assert (derived.outer.lr, derived.outer.momentum) == (1.0, pytest.approx(1 - 16 ** (-1 / 8)))
    given = ModelAveraging(8, optim.DiLoCo(0.7, 0.9), optimizer_state="keep")
    assert store(given)._resolve(task, 16)[:4] == (8, given.outer, None, "keep")


def test_a_checkpoint_tells_an_omitted_period_from_its_plain_default(tmp_path):
    fit_blobs(ModelAveraging(), checkpoints=tmp_path)
    with pytest.raises(ConfigError, match=r"another run: strategy\.omitted"):
        fit_blobs(ModelAveraging(8), checkpoints=tmp_path)


def test_a_subclass_may_have_its_own_constructor():
    class EveryThirdStep(ModelAveraging):
        def __init__(self):
            super().__init__(period=3)

    assert fit_blobs(EveryThirdStep()).history["period"] == [3, 3]


@pytest.mark.parametrize("outer", [optim.SlowMo(), optim.BMUF(), optim.DiLoCo()], ids=str)
def test_outer_momentum_is_derived_only_for_the_default_optimizer(outer, task):
    assert ModelAveraging(100, outer)._resolve(task, 16).outer.get_momentum(16) == 0  # three rounds
    assert 0.2 < ModelAveraging(2, outer)._resolve(task, 16).outer.get_momentum(16) < 0.4
    assert ModelAveraging(2, outer)._resolve(replace(task, has_default_optimizer=False), 16).outer == outer


def test_only_the_default_optimizer_gets_higher_rates(task):
    segments = task.model.layout.trainable_segments
    is_table = np.array([segment.name.endswith("shop/E") for segment in segments])
    assert is_table.any()
    options = {"weight_decay": 0.2, "rates": {"*/E": 3.0}}
    muon = adapt_to_replicas(replace(task, optimizer=optim.Muon(**options)), 16).optimizer
    assert list(map(muon.get_lr_multiplier, segments)) == np.where(is_table, 12, 1).tolist()
    adam = adapt_to_replicas(replace(task, optimizer=optim.AdamW(**options)), 16).optimizer
    assert list(map(adam.get_lr_multiplier, segments)) == np.where(is_table, 12, 4).tolist()
    assert (muon.weight_decay, adam.weight_decay) == (0.2, 0.05)
    assert adapt_to_replicas(replace(task, has_default_optimizer=False), 16).optimizer == task.optimizer


@pytest.mark.parametrize(
    ("strategy", "workers", "message"),
    [
        (ModelAveraging(50), 2, "strategy.period = 50"),
        (Gossip(period=50), 2, "strategy.period = 50"),
        (ModelAveraging(outer=optim.DiLoCo(momentum=0.9)), 2, "momentum of 0.9"),
        (ModelAveraging(optimizer_state="keep"), 2, 'optimizer_state = "keep"'),
        (THROUGH_DRIVER, 17, "more than 16 replicas"),
        (ModelAveraging(), 2, None),
        (Gossip(), 2, None),
    ],
    ids=["period", "gossip-period", "momentum", "state", "replicas", "averaging", "gossip"],
)
def test_settings_that_cost_accuracy_get_a_warning(strategy, workers, message, caplog):
    fit_blobs(strategy, workers, optimizer="muon", training={"epochs": 1})
    said = [text for text in list_warnings(caplog) if "accuracy" in text and "baseline" not in text]
    assert [message in text for text in said] == [True] * (message is not None)


@pytest.mark.parametrize("through", ["peers", "driver"])
def test_slowmo_survives_a_learning_rate_of_zero(through):
    """Without momentum SlowMo is the plain mean, also if the schedule ends at 0."""
    options = {"optimizer": optim.Adam(0.01), "schedule": optim.Cosine()}
    model = fit_blobs(ModelAveraging(2, optim.SlowMo(0.0), through=through), **options)
    np.testing.assert_allclose(
        model.params, fit_blobs(ModelAveraging(2, through=through), **options).params, atol=1e-12
    )
    params = np.ones(2)
    state = optim.SlowMo().init(params)
    optim.SlowMo().step(params, np.ones(2), state, 0.0, 2)
    assert (params.tolist(), state["velocity"].tolist()) == ([1, 1], [0, 0])


@pytest.mark.filterwarnings("ignore::RuntimeWarning")
@pytest.mark.parametrize("strategy", [ModelAveraging(1, optim.DiLoCo(1e30, 0.0)), AllReduce()], ids=["outer", "exact"])
def test_a_fit_never_returns_weights_that_its_last_update_overflowed(strategy):
    lr = 1e20 if isinstance(strategy, ModelAveraging) else 1e40
    training = {"epochs": 1, "steps_per_epoch": 1, "dtype": "float32"}
    with pytest.raises(TrainingError, match="trained weights must be finite"):
        fit_blobs(strategy, 2, training, optimizer=optim.SGD(lr))


@pytest.mark.parametrize("strategy", [ModelAveraging(3), Gossip()], ids=["averaging", "gossip"])
def test_the_driver_receives_the_replicas_only_for_checkpoints(strategy, tmp_path):
    names = []
    record = AfterEpoch(lambda run: names.append(set(run.strategy_state)))
    plain = fit_blobs(strategy, callbacks=[record])
    assert names[-1] <= {"outer/t"}
    assert np.array_equal(fit_blobs(strategy, callbacks=[record], checkpoints=tmp_path).params, plain.params)
    assert "own/params" in names[-1]
