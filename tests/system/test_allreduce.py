"""Allreduce on local Spark: equivalence to threads, task slots, and recovery from worker failures."""

from __future__ import annotations

import functools
import logging
import os
import re
import signal
import socket
import stat
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow.parquet as pq
import pytest
from pyspark import BarrierTaskContext, TaskContext, inheritable_thread_target
from pyspark.sql import DataFrame, SparkSession

from sparkdl import Callback, CheckpointPlan, DataSpec, TrainedModel, Training, fit, nn
from sparkdl._base.versions import create_dataframe
from sparkdl.backends.spark.classic import blocked_jobs
from sparkdl.comm import TransportOptions
from sparkdl.data.spark._writing import _write_shard
from sparkdl.errors import ConfigError, TrainingError
from sparkdl.nn.zoo import cnn
from sparkdl.optim import SGD, Adam, Cosine
from sparkdl.strategies import AllReduce
from sparkdl.train import TrainState
from tests.support.leaks import track_storage
from tests.support.reference import blobs, mlp, tolerance

SPEC = DataSpec(features=("features",), label="label", valid_fraction=0.2)
DIGITS = DataSpec(features=("pixels",), label="label", shape=(8, 8, 1), scale=1 / 16, valid_fraction=0.1)
QUICK = TransportOptions(timeout_s=8.0)  # short enough to wait for, long enough for heartbeats on a busy machine
NOTICED_S = 120.0  # deadline for asynchronous cleanup
EPOCHS, STEPS = 3, 4


@dataclass(frozen=True)
class Saboteur(nn.Layer):
    """An identity layer that injects the fault `what` on one rank, once; the file `mark` records that it did.

    `when` is "job" (while unpickling), "valid" (in the first validation) or the number of a training pass.
    """

    what: str = ""
    when: str | int = 0
    mark: str = ""
    rank: int = 1

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__.update(state)
        if self.when == "job":
            self._act()

    def out_shape(self, in_shape: nn.Shape) -> nn.Shape:
        return in_shape

    def forward(self, p: Any, x: nn.Array, ctx: nn.Ctx) -> tuple[nn.Array, Any]:
        if isinstance(self.when, int) and ctx.train:
            passes[self.mark] = passes.get(self.mark, 0) + 1
        if self.when == ("valid" if not ctx.train else passes.get(self.mark)):
            return self._act(x), None
        return x, None

    def backward(self, p: Any, cache: Any, dy: nn.Array, g: Any, ctx: nn.Ctx) -> nn.Array:
        return dy

    def _act(self, x: Any = None) -> Any:
        context = TaskContext.get()
        here = isinstance(context, BarrierTaskContext) and context.partitionId() == self.rank
        if not here or os.path.exists(self.mark):
            return x
        Path(self.mark).write_text(str(os.getpid()))
        if self.what in ("SIGKILL", "SIGSTOP"):
            os.kill(os.getpid(), getattr(signal, self.what))
            time.sleep(5 * NOTICED_S)
        if self.what == "NaN":
            return np.full_like(x, np.nan)
        raise {"OSError": OSError, "MemoryError": MemoryError, "ValueError": ValueError}[self.what]("sabotage")


passes: dict[str, int] = {}  # in a worker: by mark, training passes so far


def net_with(layer: nn.Layer) -> nn.Sequential:
    return nn.Sequential((layer, nn.Dense(8), nn.BatchNorm(), nn.Dropout(0.2), nn.Tanh(), nn.Dense(3)))


def train(data: Any, net: nn.Layer | None = None, workers: int = 2, **settings: Any) -> TrainedModel:
    training = Training(**{"epochs": EPOCHS, "batch_size": 16, "seed": 3} | settings.pop("training", {}))
    settings = {"strategy": AllReduce(network=QUICK), "optimizer": Adam(0.01)} | settings
    return fit(data, net or net_with(Saboteur()), SPEC, training=training, workers=workers, **settings)


def alive(pid: int) -> bool:
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except OSError:
        return False
    return state != "Z"


@dataclass
class Resources:
    """The resources that a fit must not leak."""

    spark: SparkSession
    find_leaks: Callable[[], set[Any]]

    def now(self) -> dict[str, Any]:
        context = self.spark.sparkContext
        scratch = Path(str(context.getConf().get("spark.local.dir")))
        return {
            "new RDDs and broadcasts": self.find_leaks(),
            "threads": {t.name for t in threading.enumerate() if t.name.startswith("sparkdl")},
            "listening": sum(map(_listens, os.listdir("/proc/self/fd"))),
            "shards": {name for _, _, names in os.walk(scratch) for name in names if name.startswith("shard-")},
        }


def _listens(fd: str) -> bool:
    """Whether a descriptor is a socket that waits for connections."""
    try:
        if not stat.S_ISSOCK(os.fstat(int(fd)).st_mode):
            return False
        with socket.socket(fileno=os.dup(int(fd))) as sock:
            return bool(sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN))
    except OSError:  # closed meanwhile
        return False


@pytest.fixture(autouse=True)
def _check_for_leaks(spark: SparkSession) -> Iterator[None]:
    with track_storage(spark) as find_leaks:
        resources = Resources(spark, find_leaks)
        before, descriptors = resources.now(), len(os.listdir("/proc/self/fd"))
        yield
    deadline = time.monotonic() + NOTICED_S
    while (after := resources.now()) != before and time.monotonic() < deadline:
        time.sleep(0.05)  # the JVM ends a task's process, and its connections, on its own time
    assert after == before
    assert len(os.listdir("/proc/self/fd")) < descriptors + 12  # threads keep a connection to the JVM for a while


@pytest.fixture(scope="module")
def df(spark: SparkSession) -> DataFrame:
    return create_dataframe(spark, blobs(80))


@pytest.fixture(scope="module")
def undisturbed(df: DataFrame) -> TrainedModel:
    return train(df)


def assert_same(model: TrainedModel, other: TrainedModel) -> None:
    assert model.params.tobytes() == other.params.tobytes()
    for name in ("epoch", "step", "lr", "loss", "val_loss"):
        np.testing.assert_allclose(model.history[name], other.history[name], rtol=1e-12)


@pytest.mark.smoke
@pytest.mark.parametrize(("workers", "dtype"), [pytest.param(1, "float64", marks=pytest.mark.long), (2, "float32")])
def test_spark_matches_threads_and_a_single_worker(spark: SparkSession, workers: int, dtype: str) -> None:
    table = blobs(50)
    settings: dict[str, Any] = {"training": {"dtype": dtype}, "optimizer": SGD(0.1, 0.9), "net": mlp()}
    model = train(create_dataframe(spark, table).repartition(4), workers=workers, **settings)
    alone = train(table, workers=1, **settings)
    np.testing.assert_allclose(model.params, alone.params, rtol=0, atol=tolerance(dtype))
    assert_same(model, train(table, workers=workers, **settings))


@pytest.mark.parametrize(
    "settings",
    [{"algorithm": "ring"}, {"sync_batch_norm": True, "bucket_mb": 1e-4}],
    ids=["ring", "sync_batch_norm"],
)
def test_allreduce_options_match_threads(df: DataFrame, settings: dict[str, Any]) -> None:
    strategy = AllReduce(network=QUICK, **settings)
    assert_same(train(df, strategy=strategy), train(blobs(80), strategy=strategy))


@pytest.mark.versions
def test_tcp_matches_shared_memory(df: DataFrame, undisturbed: TrainedModel) -> None:
    network = TransportOptions(shared_memory=False, streams=2)
    assert_same(train(df, strategy=AllReduce(network=network)), undisturbed)


def test_digits_pass_97_percent(digits_folder: Path) -> None:
    """Runs on threads, whose weights the tests above show to be those of Spark."""
    train_rows, test_rows = (pq.read_table(digits_folder / f"{part}.parquet") for part in ("train", "test"))
    net = functools.partial(cnn, filters=(16, 32), hidden=64)
    training = Training(epochs=6, batch_size=96, seed=1)
    settings: dict[str, Any] = {"optimizer": Adam(0.01), "schedule": Cosine(), "training": training}
    model = fit(train_rows, net, DIGITS, strategy=AllReduce(), workers=2, **settings)
    assert model.evaluate(test_rows)["accuracy"] >= 0.97


def test_history_has_the_timings_of_each_worker(undisturbed: TrainedModel) -> None:
    assert {"data_s", "compute_s", "waiting_s", "communication_s"} <= set(undisturbed.history.names)
    assert len(undisturbed.history[-1]["compute_s"]) == 2


class TestSlots:
    def test_error_states_required_and_available_slots(self, df: DataFrame) -> None:
        with pytest.raises(ConfigError, match=r"3 workers .* slots .* 2\."):
            train(df, workers=3)

    def test_run_policy_uses_the_available_slots(self, df: DataFrame, undisturbed: TrainedModel) -> None:
        model = train(df, workers=3, strategy=AllReduce(on_insufficient_slots="run"))
        assert len(model.data.train_counts) == 2
        assert_same(model, undisturbed)

    def test_tree_aggregate_policy_keeps_the_worker_count(self, df: DataFrame) -> None:
        strategy = AllReduce(on_insufficient_slots="tree_aggregate")
        model = train(df, workers=3, strategy=strategy, training={"epochs": 1, "batch_size": 80})
        assert len(model.data.train_counts) == 3
        assert "communication_s" not in model.history

    @pytest.mark.long
    def test_unconnectable_workers_fall_back_to_tree_aggregation(
        self, df: DataFrame, caplog: pytest.LogCaptureFixture
    ) -> None:
        nowhere = TransportOptions(cidr="203.0.113.0/24")  # kept for documentation: no host is there
        strategy = AllReduce(on_insufficient_slots="tree_aggregate", network=nowhere)
        model = train(df, strategy=strategy, training={"epochs": 1, "batch_size": 80})
        assert len(model.history) == 1
        assert "communication_s" not in model.history
        assert "Training by tree aggregation instead" in caplog.text


@pytest.mark.long
@pytest.mark.versions
def test_callback_job_without_a_slot_fails_the_fit(df: DataFrame, monkeypatch: pytest.MonkeyPatch) -> None:
    """The workers hold both slots until the callback returns."""

    class Counts(Callback):
        def epoch_end(self, run: TrainState, logs: Any) -> None:
            df.count()

    monkeypatch.setattr(blocked_jobs, "WAIT_S", 2.0)
    monkeypatch.setattr(blocked_jobs, "POLL_S", 0.25)
    with pytest.raises(Exception, match=r"callback .* slot"):
        train(df, callbacks=[Counts()])
    assert len(train(df, workers=1, callbacks=[Counts()]).history) == EPOCHS


@pytest.mark.long
def test_deadlock_between_callbacks_of_two_fits_is_broken(df: DataFrame, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each holds one of the two slots until its callback returns, which needs another."""
    monkeypatch.setattr(blocked_jobs, "WAIT_S", 2.0)
    monkeypatch.setattr(blocked_jobs, "POLL_S", 0.25)
    both = threading.Barrier(2, timeout=120)

    class Counts(Callback):
        def begin(self, run: TrainState) -> None:
            self.met = False

        def epoch_end(self, run: TrainState, logs: Any) -> None:
            if not self.met:
                self.met = True
                both.wait()
                df.count()

    def outcome(_: int) -> str:
        try:
            return f"{len(train(df, workers=1, callbacks=[Counts()]).history)} epochs"
        except Exception as e:
            return str(e)

    with ThreadPoolExecutor(2) as threads:
        results = list(threads.map(outcome, range(2)))
    cancelled = ["needs a slot of its own" in text for text in results]
    assert any(cancelled)
    assert all(cancelled) or f"{EPOCHS} epochs" in results


@pytest.mark.long
def test_a_fit_may_wait_for_the_slots_of_another(
    df: DataFrame, undisturbed: TrainedModel, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """CrossValidator starts fits in threads that share what Spark knows of them."""
    monkeypatch.setattr(blocked_jobs, "WAIT_S", 1.0)
    monkeypatch.setattr(blocked_jobs, "POLL_S", 0.25)
    holds, waits = threading.Event(), threading.Event()

    class Holds(Callback):
        def epoch_end(self, run: TrainState, logs: Any) -> None:
            holds.set()
            waits.wait(120)
            if run.epoch == 1:
                time.sleep(3)  # far longer than a callback's job may wait

    def second() -> TrainedModel:
        assert holds.wait(120)
        waits.set()
        return train(df)

    shared = inheritable_thread_target(df.sparkSession)
    with ThreadPoolExecutor(2) as threads:
        results = [threads.submit(shared(fit)) for fit in (lambda: train(df, callbacks=[Holds()]), second)]
        for model in results:
            assert_same(model.result(), undisturbed)
    assert "cancelling" not in caplog.text


@pytest.mark.long
@pytest.mark.versions
def test_missing_shard_is_rebuilt(df: DataFrame, undisturbed: TrainedModel, caplog: pytest.LogCaptureFixture) -> None:
    class Deletes(Callback):
        def begin(self, run: TrainState) -> None:
            scratch = Path(str(df.sparkSession.sparkContext.getConf().get("spark.local.dir")))
            next(scratch.rglob("shard-*")).unlink()

    assert_same(train(df, callbacks=[Deletes()]), undisturbed)
    assert "restart 1 of 3" in caplog.text
    assert "rewriting all of them" in caplog.text


def _write_and_note(notes: str, *arguments: Any) -> Iterator[Any]:
    """Write a shard and record whether that happened in a barrier stage."""
    with open(notes, "a") as file:
        print(type(TaskContext.get()).__name__, file=file)
    yield from _write_shard(*arguments)


@pytest.mark.long
def test_lost_shards_are_rebuilt_before_the_restart(
    df: DataFrame, undisturbed: TrainedModel, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That may take longer than the others wait for a worker to connect."""

    class Forgets(Callback):
        """Drops the cached shard handles, as the loss of an executor would."""

        def epoch_end(self, run: TrainState, logs: Any) -> None:
            for rdd in dict(df.sparkSession.sparkContext._jsc.getPersistentRDDs()).values():
                level = rdd.getStorageLevel()
                rdd.unpersist(True)
                rdd.persist(level)

    notes = tmp_path / "notes"
    monkeypatch.setattr("sparkdl.data.spark._writing._write_shard", functools.partial(_write_and_note, str(notes)))
    model = train(df, net_with(Saboteur("SIGKILL", 6, str(tmp_path / "mark"))), callbacks=[Forgets()])
    assert_same(model, undisturbed)
    # Both shards are written for the fit, for the restart, and for the verdict after the last epoch.
    assert notes.read_text().split() == ["TaskContext"] * 6


LOST = ("SIGKILL", "SIGSTOP")


# Each case starts two new Python workers, so only a sample of the combinations runs.
@pytest.mark.long
@pytest.mark.parametrize(
    ("what", "when", "rank"),
    [("SIGKILL", "valid", 0), ("SIGSTOP", 6, 1), ("OSError", "job", 1)],
)
def test_fit_recovers_from_a_transient_failure(
    df: DataFrame,
    undisturbed: TrainedModel,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    what: str,
    when: str | int,
    rank: int,
) -> None:
    mark = tmp_path / "mark"
    with caplog.at_level(logging.WARNING):
        model = train(df, net_with(Saboteur(what, when, str(mark), rank)))
    pid = mark.read_text()
    assert_same(model, undisturbed)
    (record,) = [r for r in caplog.records if "restart 1 of 3" in r.getMessage()]
    text = record.getMessage()
    why = "was lost: " if what in LOST else f"failed: {what}: sabotage"
    assert re.match(rf"rank {rank} \(host \S+, process {pid}\) {why}", text)
    survivors = "the surviving workers' state, "
    sources = {"valid": f"{survivors}epoch 0, step 4", 6: f"{survivors}epoch 1, step 5", "job": "epoch 0, step 0"}
    assert f"resuming from {sources[when]}" in text
    if what in LOST:
        deadline = time.monotonic() + NOTICED_S
        while alive(int(pid)) and time.monotonic() < deadline:
            time.sleep(0.05)
        assert not alive(int(pid))


@pytest.mark.long
@pytest.mark.parametrize(("rank", "when"), [(1, "job"), (0, "valid")])
def test_bug_in_a_layer_is_not_retried(
    df: DataFrame, tmp_path: Path, caplog: pytest.LogCaptureFixture, when: str | int, rank: int
) -> None:
    mark = tmp_path / "mark"
    with pytest.raises(TrainingError) as caught:
        train(df, net_with(Saboteur("ValueError", when, str(mark), rank)))
    pid = mark.read_text()
    assert re.fullmatch(rf"rank {rank} \(host \S+, process {pid}\) failed: ValueError: sabotage", str(caught.value))
    (note,) = caught.value.__notes__
    assert "in _act" in note
    assert "restart" not in caplog.text


def test_nonfinite_gradient_is_not_retried(df: DataFrame, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(TrainingError, match=r"A gradient must be finite; step 5 \(epoch 2\): loss nan") as caught:
        train(df, net_with(Saboteur("NaN", 6, str(tmp_path / "mark"))))
    (note,) = caught.value.__notes__
    assert re.match(r"On rank \d \(host \S+, process \d+\):\nTraceback", note)
    assert "restart" not in caplog.text


@pytest.mark.long
def test_restart_resumes_from_a_mid_epoch_checkpoint(
    df: DataFrame, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    plan = CheckpointPlan(str(tmp_path / "checkpoints"), every_steps=2)
    net = net_with(Saboteur("MemoryError", 7, str(tmp_path / "mark")))
    strategy = AllReduce(shard_optimizer=True, network=QUICK)
    model = train(df, net, strategy=strategy, checkpoints=plan)
    assert "failed: MemoryError: sabotage" in caplog.text
    assert "resuming from epoch 1, step 6" in caplog.text
    assert_same(model, train(blobs(80), strategy=strategy))


class Interrupted(Callback):
    """Ends a fit as Ctrl-C does, after some updates."""

    def step_end(self, run: TrainState, logs: Any) -> None:
        if run.step >= 2:
            run.stop("interrupted")


@pytest.mark.long
def test_interrupted_fit_resumes_to_identical_weights(df: DataFrame, undisturbed: TrainedModel, tmp_path: Path) -> None:
    plan = CheckpointPlan(str(tmp_path), every_steps=2)
    stopped = train(df, checkpoints=plan, callbacks=[Interrupted()])
    assert stopped.stop_reason == "interrupted"
    assert len(stopped.history) < EPOCHS
    assert_same(train(df, checkpoints=plan), undisturbed)


class Raises(Callback):
    """Fails after the first reported step."""

    def step_end(self, run: TrainState, logs: Any) -> None:
        raise ZeroDivisionError("mine")


def test_a_callback_that_raises_ends_the_stage(df: DataFrame) -> None:
    tracker = df.sparkSession.sparkContext.statusTracker()
    with pytest.raises(ZeroDivisionError, match="mine"):
        train(df, callbacks=[Raises()], training={"epochs": 1000})
    df.sparkSession.sparkContext._jsc.sc().listenerBus().waitUntilEmpty()  # the tracker is updated asynchronously
    assert tracker.getActiveJobsIds() == []
    assert tracker.getActiveStageIds() == []


@pytest.mark.long
def test_repeated_fits_in_one_session_leak_nothing(df: DataFrame) -> None:
    """There are more fits than `_check_for_leaks` tolerates new descriptors."""
    settings: dict[str, Any] = {"training": {"epochs": 1}, "classes": (0, 1, 2)}
    expected = train(blobs(80), **settings)
    for _ in range(14):
        assert_same(train(df, **settings), expected)
