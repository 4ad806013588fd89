"""Fits on threads that lose workers again and again: the restart budget, survivors, snapshots and handovers."""

from __future__ import annotations

import threading
from collections import Counter
from dataclasses import dataclass, replace

import numpy as np
import pyarrow as pa
import pytest

from sparkdl import Callback, DataSpec, Training, fit, nn
from sparkdl.backends import LocalBackend
from sparkdl.comm.compress import Int8
from sparkdl.comm.transport.in_process import InProcessTransport
from sparkdl.distributed.driver import launch
from sparkdl.distributed.protocol.messages import MessageKind
from sparkdl.distributed.worker import snapshots
from sparkdl.distributed.worker.link import DriverConnection
from sparkdl.errors import TrainingError
from sparkdl.optim import Adam, Muon
from sparkdl.strategies import AllReduce, Gossip, ModelAveraging
from sparkdl.strategies.allreduce import sparse_steps
from sparkdl.train import TrainingLoop, divided_muon
from sparkdl.train.sparse import embedding_tables
from tests.contract.shortcuts import untimed_allreduce as untimed_allreduce
from tests.support.callbacks import Does
from tests.support.waits import wait_until

pytestmark = pytest.mark.usefixtures("one_core", "untimed_allreduce")

STEPS = 5  # in each of two epochs
SPEC = DataSpec(("ids",), "y")
LAYERS = (nn.Embedding(600, 4), nn.Flatten(), nn.Dense(8), nn.BatchNorm(), nn.Dropout(0.2), nn.Dense(8), nn.Dense(2))
HERE = threading.local()  # .context: that of the thread's rank
CONTEXTS = {}  # of the latest launch, by rank


class RecordsContext:
    def create_worker_steps(self, context):
        HERE.context = CONTEXTS[context.comm.rank] = context
        return super().create_worker_steps(context)


@dataclass(frozen=True)
class WatchedAllReduce(RecordsContext, AllReduce):
    pass


@dataclass(frozen=True)
class WatchedGossip(RecordsContext, Gossip):
    pass


class Steps(Callback):
    def __init__(self):
        self.seen = []

    def step_end(self, run, logs):
        self.seen.append((run.step, logs["loss"]))


class Faults:
    """Fails once in each of the given (rank, step) pairs, and counts how often the last rank completes each step."""

    def __init__(self, monkeypatch, *faults):
        self.pending = set(faults)
        self.completed = Counter()
        notify = TrainingLoop.notify_step_end

        def count(loop, logs):
            context = getattr(HERE, "context", None)
            if context is not None and context.comm.rank == context.comm.size - 1:
                self.completed[loop.run.step] += 1
            notify(loop, logs)

        monkeypatch.setattr(TrainingLoop, "notify_step_end", count)

    def __call__(self, ctx):
        context = getattr(HERE, "context", None)
        if context is not None and ctx.train and (context.comm.rank, context.run.step) in self.pending:
            self.pending.remove((context.comm.rank, context.run.step))
            raise OSError("preempted")


def train(strategy, hook=lambda ctx: None, workers=3, training=None, **given):
    rng = np.random.default_rng(0)
    rows = pa.table({"ids": list(rng.integers(0, 600, (STEPS * 12, 2))), "y": rng.integers(0, 2, STEPS * 12)})
    decay = None if getattr(strategy, "shard_optimizer", False) else 0.9
    training = Training(epochs=2, batch_size=12, ema_decay=decay, dashboard=False, **training or {})
    steps = Steps()
    given = {"optimizer": Adam(0.01), "callbacks": [steps]} | given
    net = nn.Sequential((*LAYERS, Does(hook)))
    model = fit(rows, net, SPEC, valid=rows[:24], training=training, strategy=strategy, workers=workers, **given)
    return model, steps.seen


def assert_same(actual, expected, training_metrics=("accuracy",)):
    """Compare the weights, the history, and the steps that callbacks have seen."""
    assert actual[0].params.tobytes() == expected[0].params.tobytes()
    for name in ("step", "loss", "val_loss", "val_accuracy", *training_metrics):
        np.testing.assert_allclose(actual[0].history[name], expected[0].history[name], rtol=1e-13)
    assert actual[1] == expected[1]


def use_sparse_updates(monkeypatch):
    monkeypatch.setattr(embedding_tables, "LEAST", 1000)
    monkeypatch.setattr(embedding_tables, "SHARE", 0.01)


@pytest.mark.parametrize("kind", ["dense", "overlap", "sparse", "virtual"])
@pytest.mark.quick_sample
def test_allreduce_continues_from_the_survivors_through_more_losses_than_restarts(kind, monkeypatch, caplog):
    if kind == "sparse":
        use_sparse_updates(monkeypatch)
    monkeypatch.setattr(divided_muon, "COST_PER_ROUND", 0)
    monkeypatch.setattr(snapshots.SnapshotTimer, "is_due", lambda self, step: False)
    strategy = WatchedAllReduce(max_restarts=1, bucket_mb=1e-4 if kind == "overlap" else None)
    given = {"optimizer": Muon(0.01), "training": {"virtual_workers": 4 if kind == "virtual" else None}}
    expected = train(strategy, **given)
    faults = Faults(monkeypatch, (0, 2), (1, 4), (0, 8))
    assert_same(train(strategy, faults, **given), expected, ("accuracy",) if kind == "virtual" else ())
    assert (CONTEXTS[0].task.sparse_embeddings is not None) == (kind == "sparse")
    assert caplog.text.count("the surviving workers' state") == 3
    assert set(faults.completed.values()) == {1}


@pytest.mark.parametrize("rank", [0, 1])
def test_training_metrics_after_a_loss_cover_the_survivor_and_the_later_steps(rank, monkeypatch):
    monkeypatch.setattr(snapshots.SnapshotTimer, "is_due", lambda self, step: False)
    given = {"workers": 2, "metrics": ["confusion_matrix"]}
    model, _ = train(WatchedAllReduce(), Faults(monkeypatch, (rank, 3)), **given)
    disturbed, undisturbed = np.sum(model.history["confusion_matrix"], axis=(1, 2))
    assert (STEPS - 3) * 12 < disturbed < undisturbed == STEPS * 12


@pytest.mark.parametrize("kind", ["dense", "sparse"])
def test_metrics_add_no_traffic_to_a_step(kind, monkeypatch):
    if kind == "sparse":
        use_sparse_updates(monkeypatch)
    monkeypatch.setattr(snapshots.SnapshotTimer, "is_due", lambda self, step: False)
    sent = Counter()
    isend = InProcessTransport.isend

    def count(comm, peer, tag, buf):
        if comm.rank == 1 and hasattr(HERE, "context"):
            sent[HERE.context.run.step] += buf.nbytes
        return isend(comm, peer, tag, buf)

    def count_step_bytes(metric):
        train(WatchedAllReduce(algorithm="ring", bucket_mb=0), workers=2, metrics=[metric])
        return sent.pop(2)

    monkeypatch.setattr(InProcessTransport, "isend", count)
    assert count_step_bytes("auc") == count_step_bytes("accuracy")


def test_epoch_whose_record_is_lost_with_rank_0_is_not_trained_again(monkeypatch):
    expected = train(WatchedAllReduce(), workers=2)
    send = DriverConnection.send
    errors = [OSError("preempted")]

    def fail_once(link, kind, *contents):
        if kind == MessageKind.EPOCH and errors:
            raise errors.pop()
        send(link, kind, *contents)

    monkeypatch.setattr(DriverConnection, "send", fail_once)
    faults = Faults(monkeypatch)
    assert_same(train(WatchedAllReduce(), workers=2), expected, ())
    assert not errors
    assert set(faults.completed.values()) == {1}


@pytest.mark.parametrize("kind", ["alone", "sharded", "compressed", "owned rows"])
@pytest.mark.quick_sample
def test_state_that_no_survivor_holds_comes_from_the_last_snapshot(kind, monkeypatch, caplog):
    if kind == "owned rows":
        use_sparse_updates(monkeypatch)
        monkeypatch.setattr(sparse_steps, "MIN_RANKS_FOR_OWNERS", 2)
    options = {"sharded": {"shard_optimizer": True}, "compressed": {"compressor": Int8()}}.get(kind, {})
    strategy = WatchedAllReduce(**options)
    workers = 1 if kind == "alone" else 2
    expected = train(strategy, workers=workers)
    for name in ("RISKED_SHARE", "COST_FACTOR", "MIN_STEPS"):
        monkeypatch.setattr(snapshots, name, 0)
    assert_same(train(strategy, Faults(monkeypatch, (0, 3)), workers), expected)
    assert "resuming from epoch 0, step 3" in caplog.text


def test_callbacks_do_not_see_repeated_steps_again(monkeypatch):
    monkeypatch.setattr("sparkdl.distributed.worker.main.LOG_S", 0)
    monkeypatch.setattr(snapshots.SnapshotTimer, "is_due", lambda self, step: False)
    faults = Faults(monkeypatch, (0, 3))
    _, seen = train(WatchedAllReduce(), faults, workers=1)
    assert faults.completed[1] == 2
    assert [step for step, _ in seen] == list(range(1, 2 * STEPS + 1))


@pytest.mark.parametrize(("strategy", "first_step"), [(WatchedAllReduce(), 2), (WatchedGossip(period=2), 0)])
def test_fit_that_fails_without_progress_ends(strategy, first_step):
    """In gossip, the other rank takes local steps in every launch."""
    failures = []

    def fail(ctx):
        context = getattr(HERE, "context", None)
        if context is not None and context.comm.rank == 1 and context.run.step >= first_step:
            failures.append(context.run.step)
            wait_until(lambda: CONTEXTS[0].run.step >= first_step)  # or the failure may also abort the step before
            raise OSError("disk")

    with pytest.raises(TrainingError, match=rf"OSError: disk.* step {first_step} .*max_restarts = 2"):
        train(replace(strategy, max_restarts=2), fail, workers=2)
    assert len(failures) == 3


class DecommissionsOnce(LocalBackend):
    """Gives notice in its first launch, once `is_held` is set."""

    def __init__(self):
        super().__init__()
        self.launches = 0
        self.is_held = threading.Event()

    def run_peers(self, shards, fn):
        peers = super().run_peers(shards, fn)
        self.launches += 1
        if self.launches == 1:
            peers.find_decommissioned_worker = lambda: "worker 1" if self.is_held.is_set() else None
        return peers


@pytest.mark.parametrize("strategy", [AllReduce(shard_optimizer=True), ModelAveraging(1)], ids=["sharded", "averaging"])
def test_decommissioned_worker_hands_over_without_a_restart(strategy, monkeypatch, caplog):
    strategy = replace(strategy, max_restarts=0)
    expected = train(strategy, workers=2)
    backend = DecommissionsOnce()
    is_stopping = threading.Event()
    perform = launch.LaunchMonitor._perform_supervisor_action

    def note_stop(monitor, action):
        perform(monitor, action)
        if action.kind == MessageKind.STOP:
            is_stopping.set()

    def hold(ctx):
        if backend.launches:
            backend.is_held.set()
            assert is_stopping.wait(60)

    monkeypatch.setattr(launch, "DECOMMISSION_POLL_S", 0)
    monkeypatch.setattr(launch.LaunchMonitor, "_perform_supervisor_action", note_stop)
    model, seen = train(strategy, hold, workers=2, backend=backend)
    assert backend.launches == 2
    assert "worker 1 is being decommissioned" in caplog.text
    assert [step for step, _ in seen] == [step for step, _ in expected[1]]
    assert model.history["step"] == expected[0].history["step"]
    if isinstance(strategy, AllReduce):
        assert_same((model, seen), expected)
