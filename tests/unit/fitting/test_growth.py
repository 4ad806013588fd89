"""When a fit takes task slots that appear, and why it does not. tests/platforms has the real cluster."""

from __future__ import annotations

import itertools
import logging
from dataclasses import dataclass
from types import SimpleNamespace

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import nn
from sparkdl.backends import LocalBackend, TaskSlots
from sparkdl.backends.base import ARRIVAL_S, choose_wait_s
from sparkdl.comm import TransportOptions
from sparkdl.fitting.plan.workload import MAX_SLOWDOWN, Workload
from sparkdl.fitting.run import growth
from sparkdl.fitting.shards.dataset import _choose_wait_s
from sparkdl.strategies import AllReduce, Auto, Strategy, TreeAggregate
from sparkdl.strategies.copies import has_clusters
from tests.support.growing_cluster import ROWS, fit_paced

ROW_S = 0.002
EPOCHS = 500  # more than any fit gets to


class Threads(LocalBackend):
    """Threads that count as a cluster, which has one task slot until training starts and then four."""

    def slots(self):
        return TaskSlots(1)

    def poll_slot_count(self):
        return 4


@dataclass(frozen=True)
class Delegating(Strategy):
    def plan(self, workers, slots):
        return self, 1

    def train(self, loop, shards, backend):
        TreeAggregate().train(loop, shards, backend)


@pytest.fixture(autouse=True)
def _quick_decisions(monkeypatch, caplog):
    caplog.set_level(logging.INFO, "sparkdl")
    monkeypatch.setattr(growth, "POLL_S", 0.0)
    monkeypatch.setattr(growth, "SETTLE_S", 0.0)


def stop_once_grown(run):
    if run.history[-1].get("workers", 1) > 1:
        run.stop("it has grown")


def fit_until_grown(rows=ROWS, row_s=ROW_S, backend=None, **options):
    return fit_paced(rows, row_s, EPOCHS, stop_once_grown, backend=backend or Threads(4), **options)


@pytest.mark.long
@pytest.mark.parametrize(
    "strategy",
    [
        "auto",
        "tree_aggregate",
        "model_averaging",
        {"name": "model_averaging", "through": "driver"},
        "gossip",
        "parameter_server",
    ],
    ids=str,
)
def test_a_long_fit_grows_and_records_its_workers(strategy):
    model = fit_until_grown(row_s=5 * ROW_S, strategy=strategy)
    assert [count for count, _ in itertools.groupby(model.history["workers"])] == [1, 4]
    assert model.settings["training.workers"].value == 4


@pytest.mark.long
@pytest.mark.parametrize("strategy", ["auto", "tree_aggregate"])
def test_virtual_workers_keep_their_bits(strategy):
    training = {"virtual_workers": 3}
    model = fit_until_grown(row_s=5 * ROW_S, strategy=strategy, training=training)
    assert model.history[-1]["workers"] == 3
    assert model.params.tobytes() == fit_paced(ROWS, 0.0, len(model.history), training=training).params.tobytes()


@pytest.mark.long
def test_a_resumed_fit_keeps_recording_its_workers(tmp_path):
    epochs = len(fit_until_grown(row_s=5 * ROW_S, checkpoints=tmp_path).history)
    resumed = fit_paced(ROWS, 5 * ROW_S, EPOCHS, lambda run: run.stop("enough"), checkpoints=tmp_path, workers=1)
    assert list(resumed.history["workers"][epochs - 1 :]) == [4, 1]


@pytest.mark.long
def test_the_default_strategy_synchronizes_batch_norm_when_it_grows():
    model = fit_until_grown(layers=[nn.BatchNorm()])
    assert model.settings["strategy.sync_batch_norm"].value
    alone = fit_paced(ROWS, 0.0, len(model.history), layers=[nn.BatchNorm()])
    np.testing.assert_allclose(model.history["loss"], alone.history["loss"], rtol=1e-10)


@pytest.mark.long
def test_copies_of_rows_are_spread_before_replicas_train_on_them():
    class Inspecting(Threads):
        def run_peers(self, shards, fn):
            clustered.append(has_clusters(shards, self))
            return super().run_peers(shards, fn)

    clustered = []
    fit_until_grown(pa.concat_tables([ROWS[:12]] * 8), backend=Inspecting(4), strategy="gossip")
    assert clustered == [True, False]


@pytest.mark.long
def test_a_fit_stays_if_it_ends_before_the_hand_over_pays(monkeypatch):
    monkeypatch.setattr(growth, "REGROUP_BYTES_PER_S", 1e-3)
    monkeypatch.setattr(growth, "HAND_OVER_S", 0.0)
    assert "workers" not in fit_paced(ROWS, ROW_S, 20, backend=Threads(4)).history


@pytest.mark.long
def test_a_fit_stays_on_a_cluster_that_has_not_changed(monkeypatch):
    monkeypatch.setattr(growth, "HAND_OVER_S", 0.0)
    monkeypatch.setattr(Threads, "slots", lambda self: TaskSlots(4))
    assert "workers" not in fit_paced(ROWS, ROW_S, 20, backend=Threads(4)).history


@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"workers": 1}, "training.workers"),
        ({"scale_lr": True}, "training.scale_lr"),
        ({"strategy": {"name": "allreduce", "shard_optimizer": True}}, "AllReduce cannot add workers"),
        ({"strategy": "hogwild"}, "Hogwild cannot add workers"),
        ({"strategy": Delegating()}, "Delegating cannot add workers"),
    ],
)
def test_a_fit_says_why_it_does_not_grow(options, reason, caplog):
    def stop_once_explained(run):
        if "does not grow" in caplog.text:
            run.stop("it has explained itself")

    model = fit_paced(ROWS, ROW_S, EPOCHS, stop_once_explained, backend=Threads(4), **options)
    assert caplog.text.count(f"does not grow from 1 to 4 workers, because {reason}") == 1
    assert "workers" not in model.history


@pytest.mark.long
def test_replicas_do_not_outgrow_their_default_batch(caplog, monkeypatch):
    x = np.random.default_rng(0).normal(size=(4000, 2))
    rows = pa.table({"a": x[:, 0], "b": x[:, 1], "y": x.prod(axis=1) > 0})
    monkeypatch.setattr(growth, "choose_more_workers", lambda *arguments: 4)
    monkeypatch.setattr(growth, "HAND_OVER_S", 0.0)
    strategy = {"name": "model_averaging", "through": "driver"}
    model = sparkdl.fit(rows, label="y", strategy=strategy, backend=Threads(4), effort="fast")
    assert "more replicas would lose accuracy" in caplog.text
    assert "workers" not in model.history


def test_only_work_beyond_a_slow_core_counts_as_divisible():
    counted = Workload(
        1, 100, 1, row_s=0, interpreter_s=1, update_s=0, gradient_bytes=0, inference_s=0, batch_norms=0, shard_bytes=0
    )
    assert counted.calibrate(1, "rare", MAX_SLOWDOWN, 1.0).estimate_step_s(4, "rare") == MAX_SLOWDOWN
    # Half of the step is waiting, and 100 s of the other half are rows.
    step_s = 2 * (100 + MAX_SLOWDOWN)
    assert counted.calibrate(2, "rare", step_s, 0.5).estimate_step_s(4, "rare") == pytest.approx(step_s - 50)


def test_only_the_default_wait_for_a_spare_executor_is_short():
    assert choose_wait_s(TransportOptions(), can_do_without=True) == ARRIVAL_S
    assert choose_wait_s(TransportOptions(), can_do_without=False) == TransportOptions().start_timeout_s
    assert choose_wait_s(TransportOptions(start_timeout_s=300), can_do_without=True) == 300


@pytest.mark.parametrize(
    ("strategy", "is_short"),
    [(Auto(), True), (TreeAggregate(), True), (AllReduce(on_insufficient_slots="run"), True), (AllReduce(), False)],
)
def test_a_fixed_count_waits_long_only_if_the_fit_would_fail(strategy, is_short):
    request = SimpleNamespace(strategy=strategy, workers=4, settings=SimpleNamespace(scale_lr=False))
    assert (_choose_wait_s(request) == ARRIVAL_S) == is_short
