"""Fits on executors that have separate disks, and that arrive late, are busy, or leave."""

from __future__ import annotations

import logging
import os
import signal
import threading
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from unittest import mock

import numpy as np
import pytest

import sparkdl
from sparkdl import nn, tuning
from sparkdl.backends.spark.classic.backend import SparkBackend
from sparkdl.data.shards.shard import Shard
from sparkdl.data.spark.materialize import write_shards
from sparkdl.errors import TrainingError
from sparkdl.spark.executors import list_usable_executors, visit_executors
from sparkdl.tuning.spark_slots import SparkTrialExecutor
from tests.support.separate_disks import ROWS, open_cluster
from tests.support.waits import wait_until

pytestmark = pytest.mark.long

SPEC = sparkdl.DataSpec(["features"], "label")
VALIDATED = sparkdl.DataSpec(["features"], "label", valid_fraction=0.25)
RING = {"name": "allreduce", "algorithm": "ring"}
IMPATIENT = {"network": {"start_timeout_s": 3}}
STRATEGIES = ["tree_aggregate", RING, {"name": "model_averaging", "period": 2}, "gossip"]


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    with open_cluster(tmp_path_factory.mktemp("hosts")) as run:
        yield run


class AfterEpochs(sparkdl.Callback):
    """Calls the first action after the first epoch, and so on."""

    def __init__(self, *actions):
        self.actions = list(actions)

    def epoch_end(self, run, logs):
        if self.actions:
            self.actions.pop(0)()


def fit(rows, strategy, *actions, epochs=3, **options):
    training = {"epochs": epochs, "batch_size": 48, "dtype": "float64", "dashboard": False}
    options |= {"strategy": strategy, "training": training, "callbacks": [AfterEpochs(*actions)]}
    return sparkdl.fit(rows, [nn.Dense(3)], SPEC, optimizer="sgd", **options)


def assert_undisturbed(model, strategy=RING, **options):
    np.testing.assert_allclose(model.params, fit(ROWS, strategy, workers=2, **options).params, rtol=0, atol=1e-12)


def find_mapped_shards(app):
    for pid in (pid for executor in app.executors for pid in app.list_processes(executor)):
        with suppress(OSError):
            if ".train.arrow" in Path(f"/proc/{pid}/maps").read_text():
                yield pid


def train_on_both_disks(app, strategy):
    files = {}
    looks = [lambda: files.update(app.list_shards())] * 3
    assert_undisturbed(fit(app.rows, strategy, *looks, workers=2), strategy)
    assert sorted(files.values(), key=int) == app.executors
    assert "restart" not in app.log.getvalue()
    wait_until(lambda: not any(find_mapped_shards(app)))


@pytest.mark.parametrize("strategy", STRATEGIES, ids=["tree", "ring", "averaging", "gossip"])
def test_each_executor_writes_one_shard_once_and_releases_it(run, strategy):
    run(train_on_both_disks, strategy)


def read_in_turn(mark, handle):
    """Hold the slot of shard 0 until a task has run away from its shard."""
    if not os.path.exists(handle.train.path):
        mark.touch()
    wait_until(lambda: handle.part or mark.exists())
    with Shard(handle.train):
        return handle.part


def aggregate_in_waves(app):
    with write_shards(app.rows, SPEC, 4) as shards:
        files = app.list_shards()
        read = partial(read_in_turn, app.folder / "strayed")
        assert SparkBackend(app.spark).tree_aggregate(shards, read, lambda a, b: (a, b), 2) == ((0, 1), (2, 3))
        assert app.list_shards() == files


def test_tasks_that_stray_are_repeated_next_to_their_shards(run):
    run(aggregate_in_waves)


def hold_slot(mark):
    mark.touch()
    while mark.exists():
        time.sleep(0.05)


def occupy(app, executor, mark):
    holder = {executor: list_usable_executors(app.context)[executor]}
    threading.Thread(target=visit_executors, args=(app.context, holder, partial(hold_slot, mark))).start()
    wait_until(mark.exists)


def train_beside_another_job(app):
    mark = app.folder / "busy"
    counts = []

    def release():
        counts.append(len(app.list_shards()))
        mark.unlink()

    assert_undisturbed(
        fit(app.rows, "tree_aggregate", partial(occupy, app, app.executors[0], mark), release, workers=2)
    )
    assert counts == [3]


def test_only_the_shard_of_a_busy_executor_moves(run):
    run(train_beside_another_job)


def search_beside_another_job(app):
    mark = app.folder / "busy"

    def broadcast(self, shards, original=SparkTrialExecutor._broadcast_shard):
        occupy(app, *app.list_shards().values(), mark)
        try:
            return original(self, shards)
        finally:
            mark.unlink()

    options = {"space": {"optimizer.lr": [0.1]}, "sampler": "grid", "training": {"epochs": 1, "dashboard": False}}
    with mock.patch.object(SparkTrialExecutor, "_broadcast_shard", broadcast):
        there, here = (tuning.search(rows, [nn.Dense(3)], VALIDATED, **options) for rows in (app.rows, ROWS))
    np.testing.assert_allclose(there.model.params, here.model.params, atol=1e-6)


def test_a_search_reads_its_shard_although_the_executor_is_busy(run):
    run(search_beside_another_job)


def hand_over(app):
    seen = []

    def look():
        seen.append(app.list_shards())

    def decommission():
        look()
        app.decommission(app.executors[1])

    assert_undisturbed(fit(app.rows, RING, decommission, look, look, workers=2))
    assert len(seen[-1]) == 2
    assert len(seen[0].keys() & seen[-1].keys()) == 1
    assert "restart" not in app.log.getvalue()


def test_a_hand_over_rewrites_only_the_shard_that_leaves(run):
    run(hand_over)


def lose_an_executor_and_resume(app):
    folder = app.folder / "checkpoints"
    options = {"checkpoints": {"folder": folder, "every_epochs": 100}, "epochs": 3}

    def lose():
        for pid in app.list_processes(app.executors[1]):
            with suppress(OSError):
                if b"pyspark.daemon" in Path(f"/proc/{pid}/cmdline").read_bytes():
                    os.kill(pid, signal.SIGKILL)
        app.grant(1)

    def grant_when_asked(record):
        if "waiting for executors" in record.msg:
            app.grant(2)
        return True

    with pytest.raises(TrainingError, match="min_workers = 1"):
        fit(app.rows, RING | IMPATIENT, lose, workers=2, **options)
    assert any(folder.glob("step-*"))
    with mock.patch.object(logging.getLogger("sparkdl.backends.spark.base"), "filters", [grant_when_asked]):
        model = fit(app.rows, RING, **options)
    assert len(model.history[-1]["compute_s"]) == 2
    assert_undisturbed(model)
    with pytest.raises(TrainingError, match="strategy need more"):
        fit(app.rows, {"name": "parameter_server", "servers": 2} | IMPATIENT, lose)


def test_a_fixed_count_fails_with_a_checkpoint_and_the_next_fit_waits_for_executors(run):
    run(lose_an_executor_and_resume)


def silence_a_host(app):
    stopped = []

    def silence():
        stopped.extend(app.list_processes(app.executors[1]))
        for pid in stopped:
            os.kill(pid, signal.SIGSTOP)

    try:
        with mock.patch("sparkdl.backends.base.ARRIVAL_S", 0.1):
            model = fit(app.rows, RING | {"network": {"timeout_s": 10}}, silence)
    finally:
        for pid in stopped:
            os.kill(pid, signal.SIGCONT)
    assert "does not answer; replacing it" in app.log.getvalue()
    assert "continuing with 1 workers instead of 2" in app.log.getvalue()
    assert_undisturbed(model)


def test_a_fit_continues_without_a_silent_host(run):
    run(silence_a_host)
