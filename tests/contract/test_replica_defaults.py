"""Model averaging and gossip give each replica a useful batch, and send quantized values."""

from __future__ import annotations

import logging
import math
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import Callback, nn, optim, tuning
from sparkdl.apps.tabular import networks
from sparkdl.backends import LocalBackend
from sparkdl.comm import in_process_group
from sparkdl.comm.compress import TopK
from sparkdl.comm.transport.in_process import InProcessTransport
from sparkdl.core.gossip import Peers
from sparkdl.errors import ConfigError
from sparkdl.planner import planning
from sparkdl.planner.scaling import ScalingEstimate
from sparkdl.strategies import AllReduce, Gossip, ModelAveraging
from sparkdl.strategies.gossip._replica import Replica
from sparkdl.train import TimeBudget, TrainState

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

X = np.random.default_rng(0).normal(size=(1000, 2))
ROWS = pa.table({"a": X[:, 0], "b": X[:, 1], "y": X[:, 0] * X[:, 1]})
SPEC = {"features": ["a", "b"], "label": "y", "task": "regression"}
MLP = {"name": "mlp", "hidden": [48, 48]}
LAYERS = [nn.Dense(64), nn.BatchNorm(), nn.ReLU(), nn.Dense(64), nn.ReLU(), nn.Dense(1)]
BOTH = pytest.mark.parametrize("kind", [ModelAveraging, Gossip])


def fit(strategy, workers=4, net=MLP, spec=SPEC, training=None, rows=ROWS, **options):
    training = {"dashboard": False} | (training or {})
    return sparkdl.fit(rows, net, spec, strategy=strategy, workers=workers, training=training, **options)


class Planned(Exception):
    """Ends a fit before its first step."""


def plan(*args, **options):
    tasks = []

    def stop(task):
        tasks.append(task)
        raise Planned

    with suppress(Planned):
        fit(*args, on_start=stop, **options)
    return tasks[0]


def describe(task):
    return task.training.batch_size, task.training.epochs, task.optimizer.lr


class StopAt(Callback):
    def __init__(self, step):
        self.step = step

    def step_end(self, run, logs):
        if run.step >= self.step:
            run.stop("interrupted")


@pytest.fixture
def sent(monkeypatch):
    """The sizes of all messages."""
    sizes = []
    send = InProcessTransport.isend
    monkeypatch.setattr(InProcessTransport, "isend", lambda *args: sizes.append(args[3].nbytes) or send(*args))
    return sizes


@pytest.mark.parametrize(
    "strategy", [ModelAveraging(), ModelAveraging(8, through="driver"), Gossip()], ids=["peers", "driver", "gossip"]
)
def test_four_replicas_get_the_whole_batch_each_and_twice_the_epochs(strategy):
    synchronous = plan(AllReduce())
    batch_size, epochs, lr = describe(synchronous)
    task = plan(strategy)
    assert describe(task) == (4 * batch_size, 2 * epochs, 4 * lr)
    assert task.schedule.epochs == 2 * synchronous.schedule.epochs
    assert describe(plan(strategy, workers=1)) == (batch_size, epochs, lr)


@pytest.mark.parametrize(
    ("strategy", "options"),
    [
        (ModelAveraging(), {"training": {"epochs": 20}}),
        (ModelAveraging(), {"training": {"batch_size": 32}}),
        (ModelAveraging(), {"optimizer": {"lr": 0.003}, "training": {"recipe": True}}),
        (ModelAveraging(), {"callbacks": [TimeBudget(3600)]}),
        (ModelAveraging(), {"net": LAYERS}),
        (ModelAveraging(50), {}),
        (ModelAveraging(start_step=100), {}),
        (Gossip(period=50), {}),
    ],
    ids=["epochs", "batch", "rate", "budget", "adam", "period", "start", "gossip-period"],
)
def test_a_setting_that_counts_on_the_usual_batches_keeps_them(strategy, options):
    assert describe(plan(strategy, **options)) == describe(plan(AllReduce(), **options))


@pytest.mark.parametrize(
    ("batch_size", "steps", "replicas", "factors"),
    [
        (256, 100, 16, (16, 4, 4)),
        (256, 20, 16, (5, 5**0.5, 4)),
        (256, 7, 16, (1, 1, 1)),
        (256, 400, 64, (16, 4, 4)),
        (4096, 128, 16, (2, 2, 2**0.5)),
        (16384, 128, 4, (1, 1, 1)),
    ],
)
def test_the_factors_follow_the_rows_of_a_replica(batch_size, steps, replicas, factors):
    policy = plan(AllReduce(), 1).local_steps.plan_batches(batch_size, steps, replicas)
    assert (policy.batch_factor, policy.epoch_factor, policy.derive_batch_rate(batch_size)) == pytest.approx(factors)


def test_the_batch_grows_with_the_hosts_if_they_are_the_replicas():
    class TwoHosts(LocalBackend):
        def count_hosts(self):
            return 2

    strategies = ModelAveraging(), ModelAveraging(replicas="workers"), Gossip()
    assert [plan(each, backend=TwoHosts()).local_steps.batch_factor for each in strategies] == [2, 4, 4]


@pytest.fixture(scope="module")
def exact():
    return fit(AllReduce(), 1)


@BOTH
def test_the_defaults_reach_the_loss_of_allreduce_with_a_fraction_of_its_bytes(kind, exact, sent):
    fit(AllReduce(), training={"epochs": 1})
    exact_bytes = sum(sent) * len(exact.history)
    sent.clear()
    model = fit(kind())
    assert sum(sent) < 0.3 * exact_bytes
    assert model.evaluate(ROWS)["mse"] < 1.05 * exact.evaluate(ROWS)["mse"]
    assert model.settings["training.batch_size"].source == "a useful batch for each replica"
    assert model.settings["strategy.bits"].value == (4 if kind is ModelAveraging else 16)


@BOTH
def test_resuming_is_bitwise_and_keeps_the_batch_on_other_workers(kind, tmp_path):
    train, prepare = (partial(function, kind(), rows=ROWS[:520]) for function in (fit, plan))
    whole = train(2)
    assert train(2, checkpoints=tmp_path / "same", callbacks=[StopAt(23)]).stop_reason
    shutil.copytree(tmp_path / "same", tmp_path / "other")
    assert np.array_equal(train(2, checkpoints=tmp_path / "same").params, whole.params)
    batch_size, epochs, lr = describe(prepare(2))
    assert describe(prepare(4, checkpoints=tmp_path / "other")) == (batch_size, epochs, lr) != describe(prepare(4))
    assert describe(prepare(2, checkpoints=tmp_path / "same", training={"epochs": 50})) == (batch_size, 50, lr)


class TwoSlots(LocalBackend):
    def slots(self):
        return super().slots()._replace(tasks=2)


@pytest.mark.parametrize("backends", [(LocalBackend, TwoSlots), (TwoSlots, LocalBackend)], ids=["after", "before"])
def test_resuming_keeps_the_batch_if_one_run_falls_back_to_tree_aggregation(backends, tmp_path):
    strategy = ModelAveraging(on_insufficient_slots="tree_aggregate")
    first, second = (backend() for backend in backends)
    fit(strategy, backend=first, checkpoints=tmp_path, callbacks=[StopAt(5)])
    assert describe(plan(strategy, backend=second, checkpoints=tmp_path)) == describe(plan(strategy, backend=first))
    assert describe(plan(strategy, backend=second)) != describe(plan(strategy, backend=first))


def test_the_advice_of_a_longer_period_keeps_the_bits_and_the_batch():
    def advise(strategy, **options):
        return [remedy.setting for remedy in strategy._list_remedies(plan(strategy, **options), 4)]

    assert advise(Gossip(), optimizer="sgd") == ["strategy.period = 2 and strategy.bits = 16"]
    assert advise(ModelAveraging(8)) == ["strategy.period = 16"]
    assert advise(Gossip(period=8)) == []


def test_the_planner_counts_the_further_epochs_of_each_host():
    row = ScalingEstimate("", 16, *[8.0] * 8)
    task = plan(AllReduce(), 1)
    cases = (AllReduce(), 4), (ModelAveraging(), 4), (Gossip(), 4)
    speeds = [planning._discount_epochs(row, strategy, task, per_host).samples_per_s for strategy, per_host in cases]
    assert speeds == pytest.approx([8, 4, 8 / 7**0.5])  # an epoch has 31 updates, of which 4 must remain


def test_the_settings_of_a_search_repeat_its_baseline():
    options = {"strategy": ModelAveraging(), "workers": 2, "training": {"dashboard": False}}
    space = {"training.batch_size": [16, 64]}
    sampler = {"name": "random", "trials": 1}
    result = tuning.search(ROWS, MLP, SPEC | {"valid_fraction": 0.2}, space, sampler=sampler, slots=2, **options)
    assert result.given == {"training.batch_size": 64}
    assert "batch_size" not in result.settings.get("training", {})


def test_fine_tuning_keeps_its_batches_and_exact_gossip(tmp_path):
    fit(AllReduce(), 1, training={"epochs": 1}).save(tmp_path / "model")
    options = {"weights": tmp_path / "model", "training": {"recipe": True}}
    task = plan(Gossip(), **options)
    assert describe(task) == describe(plan(AllReduce(), **options))
    assert Gossip()._choose_bits(task, 4) == 32


def test_further_bags_train_as_they_do_after_allreduce(monkeypatch):
    trained = []
    train = networks.train_network
    monkeypatch.setattr(networks, "train_network", lambda work, job: trained.append((work, job)) or train(work, job))
    net = {"name": "tabular", "hidden": 8, "bags": 3}
    model = fit(ModelAveraging(), net=net)
    synchronous = plan(AllReduce(), net=net)
    assert {describe(work.task) for work, _ in trained} == {describe(synchronous)}
    assert [job.epochs for _, job in trained if job.fold is None] == [math.ceil(model.saved_epoch / 2)]


@pytest.mark.parametrize(
    ("strategy", "options", "bits"),
    [
        (ModelAveraging(), {}, 4),
        (ModelAveraging(4), {}, 4),
        (ModelAveraging(), {"optimizer": "sgd"}, 8),
        (ModelAveraging(4), {"optimizer": "sgd"}, 32),
        (ModelAveraging(4, bits=16), {"optimizer": "sgd"}, 16),
        (ModelAveraging(), {"training": {"dtype": "float64"}}, 32),
        (ModelAveraging(compressor=TopK()), {}, 32),
        (Gossip(), {}, 16),
        (Gossip(period=1), {"optimizer": "sgd"}, 32),
        (Gossip(push_sum=True), {}, 32),
    ],
)
def test_the_bits_are_derived_unless_the_user_specified_the_algorithm(strategy, options, bits):
    assert strategy._choose_bits(plan(strategy, **options), 4) == bits


@pytest.mark.parametrize(
    "build",
    [
        lambda: ModelAveraging(bits=8, through="driver"),
        lambda: ModelAveraging(bits=8, elastic=optim.Elastic()),
        lambda: Gossip(bits=16, push_sum=True),
        lambda: Gossip(bits=8),
    ],
)
def test_bits_are_refused_where_they_would_have_no_effect(build):
    with pytest.raises((ConfigError, ValueError), match="bits"):
        build()


@pytest.mark.parametrize(("bits", "levels"), [(4, 7), (8, 127), (16, 256)])
@pytest.mark.parametrize("hosts", [None, ("a", "a", "a", "b")], ids=["workers", "hosts"])
def test_a_quantized_round_is_close_to_the_exact_one_and_leaves_buffers_and_zeros_exact(
    bits, levels, hosts, monkeypatch
):
    initialize = InProcessTransport.__init__

    def place(self, *args, **options):
        initialize(self, *args, **options)
        self.hosts = hosts or self.hosts

    monkeypatch.setattr(InProcessTransport, "__init__", place)
    options = {
        "net": LAYERS,
        "optimizer": optim.Adam(0.01, rates={"dense_0/b": 0.0}),
        "training": {"epochs": 1, "steps_per_epoch": 3, "batch_size": 128},
    }
    start = fit(ModelAveraging(3), **options | {"optimizer": optim.Adam(0.01, rates={"*": 0.0})}).params
    exact, model = (fit(ModelAveraging(3, bits=each), **options) for each in (32, bits))
    layout = exact.model.layout
    error = np.abs(model.params - exact.params)
    assert model.history["replicas"] == [2 if hosts else 4]
    # Each of the two quantizations errs by at most one level.
    assert 0 < error.max() < 2.5 * np.abs(exact.params - start)[: layout.num_trainable].max() / levels
    assert error[layout.num_trainable :].max() < 1e-6
    assert not layout.view_by_name(model.params - start)["dense_0/b"].any()


def test_gossip_in_bfloat16_keeps_the_mean_and_sends_half(sent):
    task = plan(Gossip(), 2)
    weights = np.random.default_rng(0).normal(size=(2, task.model.layout.size)).astype(np.float32)
    before = weights.copy()

    def mix(transport):
        context = SimpleNamespace(run=TrainState(weights[transport.rank]), task=task, comm=transport)
        Replica(context, None, False, None, 16).mix(transport, Peers([1 - transport.rank], {1 - transport.rank: 0.5}))

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(mix, in_process_group(2)))
    assert sum(sent) == weights.nbytes / 2
    np.testing.assert_allclose(weights.mean(axis=0), before.mean(axis=0), atol=1e-6)
    assert np.abs(weights[0] - weights[1]).max() < np.abs(before).max() / 128


def test_replicas_share_the_optimizer_state_only_if_their_batches_stay_small():
    def resolve(task, batch_size):
        training = replace(task.training, batch_size=batch_size, steps_per_epoch=None)
        return ModelAveraging()._resolve(replace(task, training=training), 4).optimizer_state

    grown = plan(ModelAveraging())
    assert [resolve(grown, rows) for rows in (256, 512)] == ["average", "keep"]
    assert resolve(plan(ModelAveraging(), training={"epochs": 5}), 512) == "average"


@pytest.mark.parametrize(("bits", "warns"), [(32, True), (None, False)])
def test_a_fit_that_sends_more_than_allreduce_says_so(bits, warns, caplog):
    fit(ModelAveraging(bits=bits), optimizer="muon", training={"epochs": 1})
    warnings = [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]
    assert any("1.5 times the bytes of allreduce" in text for text in warnings) == warns
