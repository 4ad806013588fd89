"""Parameter servers on the driver: redundant workers, and workers that join and leave."""

from __future__ import annotations

import json
import os
import signal
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from sparkdl import Callback, CheckpointPlan, DataSpec, TrainedModel, Training, fit, nn, optim
from sparkdl._base import security as _security
from sparkdl.backends import LocalBackend, ProcessBackend
from sparkdl.comm import TransportOptions
from sparkdl.comm.compress import Int8
from sparkdl.comm.transport.auth import RankCredentials
from sparkdl.distributed.pool import jobs, pool, protocol, worker
from sparkdl.distributed.worker.link import DriverConnection
from sparkdl.errors import ConfigError, TrainingError
from sparkdl.strategies import AllReduce, ParameterServer
from sparkdl.train import ShardWorker
from tests.support.callbacks import Does
from tests.support.reference import blobs
from tests.support.waits import wait_until

pytestmark = pytest.mark.long

SPEC = DataSpec(features=("features",), label="label", valid_fraction=0.25)
LAYERS = (nn.Dense(16), nn.BatchNorm(), nn.ReLU(), nn.Dropout(0.3), nn.Dense(3))
REDUNDANT = ParameterServer("bsp", redundant=True, max_restarts=0)
EPOCHS = 3


def train(strategy: Any, workers: int = 4, hook: Any = None, **given: Any) -> TrainedModel:
    settings = {"epochs": EPOCHS, "batch_size": 32, "seed": 3, "dashboard": False} | given.pop("training", {})
    if not getattr(strategy, "elastic", False):
        settings.setdefault("virtual_workers", 8)
    net = given.pop("net", None) or nn.Sequential((Does(hook or do_nothing, do_nothing), *LAYERS))
    given.setdefault("optimizer", optim.Adam(0.01))
    return fit(blobs(200), net, SPEC, training=Training(**settings), strategy=strategy, workers=workers, **given)


def do_nothing(ctx: nn.Ctx) -> None:
    pass


def elastic(folder: Path, **options: Any) -> ParameterServer:
    return ParameterServer("async", elastic=True, trace=str(folder), **{"max_restarts": 0} | options)


def read_pushes(folder: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (folder / "server-0.jsonl").read_text().splitlines()]


def assert_applied_once(folder: Path, model: TrainedModel, shares: int = 4) -> None:
    steps = model.history[0]["step"]
    applied = Counter((push["epoch"], push["index"], push["share"]) for push in read_pushes(folder))
    assert applied == Counter(np.ndindex(EPOCHS, steps, shares))


def assert_same_bits(model: TrainedModel, other: TrainedModel) -> None:
    assert model.params.tobytes() == other.params.tobytes()
    for name in ("loss", "accuracy", "val_loss", "val_accuracy"):
        assert model.history[name] == other.history[name]


class After(Callback):
    """Runs an action on the driver after the given step."""

    def __init__(self, step: int, action: Callable[[Any], Any]) -> None:
        self.pending = {step: action}

    def step_end(self, run: Any, logs: Any) -> None:
        self.pending.pop(run.step, lambda run: None)(run)


class Cluster(LocalBackend):
    """Threads that queue for a limited number of task slots, and know their ranks."""

    def __init__(self, slots: int = 4, reported: int | None = None) -> None:
        super().__init__()
        self.free = threading.Semaphore(slots)
        self.reported = reported
        self.local = threading.local()
        self.started: list[int] = []

    def poll_slot_count(self) -> int | None:
        return self.reported

    @contextmanager
    def open_worker_launcher(self) -> Iterator[Any]:
        with super().open_worker_launcher() as start_worker:
            yield lambda start, fn: QueuedJob(self, start, fn, start_worker)


class QueuedJob:
    def __init__(self, cluster: Cluster, start: Any, fn: Any, start_worker: Any) -> None:
        self.has_slot = self.is_cancelled = False
        inner = start_worker(start, partial(self.run, cluster, start.rank, fn))
        self.done = inner.done
        self.wait = inner.wait

    def run(self, cluster: Cluster, rank: int, fn: Any, handle: Any) -> None:
        while not cluster.free.acquire(timeout=0.01):
            if self.is_cancelled:
                return
        if self.is_cancelled:
            cluster.free.release()
            return
        self.has_slot = True
        cluster.local.rank = rank
        cluster.started.append(rank)
        with suppress(TrainingError):  # it was dismissed; after other errors the slot is gone with its executor
            fn(handle)
        cluster.free.release()

    def running(self) -> bool:
        return self.has_slot

    def cancel(self) -> None:
        self.is_cancelled = True


@pytest.fixture(scope="module")
def expected() -> TrainedModel:
    return train(AllReduce(), 1)


def test_redundant_workers_equal_allreduce_that_batches_its_virtual_workers():
    given = {"net": nn.Sequential((nn.Dense(8), nn.Tanh(), nn.Dense(3))), "training": {"virtual_workers": 9}}
    assert_same_bits(train(REDUNDANT, 3, **given), train(AllReduce(), 1, **given))


@pytest.mark.parametrize("slow", [0, 3])
def test_fit_does_not_wait_for_a_stuck_rank(slow, expected):
    cluster = Cluster()
    released = threading.Event()

    def stall(ctx: nn.Ctx) -> None:
        if getattr(cluster.local, "rank", None) == slow:
            assert released.wait(60)

    class Release(Callback):
        def epoch_end(self, run: Any, logs: Any) -> None:
            if run.epoch == EPOCHS:
                released.set()

    model = train(REDUNDANT, hook=stall, backend=cluster, callbacks=[Release()])
    assert_same_bits(model, expected)
    assert sorted(cluster.started) == [0, 1, 2, 3]
    for record in model.history:
        assert record["pushes"][slow] == 0
        assert sum(record["pushes"]) == 8 * model.history[0]["step"]


def test_late_result_is_dropped(expected):
    cluster = Cluster()
    released = threading.Event()
    resumed = threading.Event()

    def stall(ctx: nn.Ctx) -> None:
        if getattr(cluster.local, "rank", None) == 0:
            if released.is_set():
                resumed.set()
            assert released.wait(60)
        elif released.is_set():
            resumed.wait(0.05)

    model = train(REDUNDANT, hook=stall, backend=cluster, callbacks=[After(2, lambda run: released.set())])
    assert_same_bits(model, expected)
    assert sum(model.history["pushes_dropped"]) >= 1


def test_redundant_fit_resumes_with_other_workers_and_options(tmp_path):
    training = {"ema_decay": 0.9, "accumulate": 2, "mixup": 0.3, "clip": optim.Clip(norm=0.5), "profile": True}
    plan = CheckpointPlan(str(tmp_path), every_steps=2, resume=True)
    train(REDUNDANT, training=training, checkpoints=plan, callbacks=[After(4, lambda run: run.stop("test"))])
    assert_same_bits(train(REDUNDANT, 2, training=training, checkpoints=plan), train(AllReduce(), training=training))


def test_encrypted_shards_are_copied_in_chunks_over_tls(monkeypatch, expected):
    for module in (pool, protocol):
        monkeypatch.setattr(module, "CHUNK_BYTES", 512)
    monkeypatch.setattr(_security, "_inherited", _security.Security(encrypts_disks=True, encrypts_network=True))
    assert_same_bits(train(REDUNDANT, backend=Cluster(reported=2)), expected)


def test_worker_that_hangs_in_a_shard_copy_is_replaced(monkeypatch, expected):
    write_chunk = worker._Worker._write_chunk
    is_first = threading.Semaphore(1)
    released = threading.Event()

    def hang_once(*arguments):
        if is_first.acquire(blocking=False):
            released.wait(60)
        write_chunk(*arguments)

    monkeypatch.setattr(worker._Worker, "_write_chunk", hang_once)
    cluster = Cluster(slots=5)
    strategy = ParameterServer("bsp", redundant=True, max_restarts=0, network=TransportOptions(operation_timeout_s=3))
    model = train(strategy, backend=cluster, callbacks=[After(1, lambda run: released.set())])
    assert_same_bits(model, expected)
    assert len(cluster.started) > 4


def test_replaying_the_trace_gives_the_same_weights(tmp_path, monkeypatch):
    """The oracle is damped SGD on the gradients that the workers computed, at the weights that the trace names."""
    computed = {}
    gradient = ShardWorker.gradient

    def record(self: ShardWorker, params: Any, epoch: int, step: int) -> Any:
        part = gradient(self, params, epoch, step)
        computed[epoch, step, self.share.number] = params.copy(), part.vec.copy(), self.task.model.layout
        return part

    monkeypatch.setattr(ShardWorker, "gradient", record)
    model = train(elastic(tmp_path), optimizer=optim.SGD(0.1), training={"dtype": "float64"})
    assert_applied_once(tmp_path, model)
    versions = []
    for push in read_pushes(tmp_path):
        read, sums, layout = computed[push["epoch"], push["index"], push["share"]]
        n = layout.num_trainable
        versions = versions or [read[:n]]
        np.testing.assert_allclose(read[:n], versions[-1 - push["staleness"]], atol=1e-12)
        versions.append(versions[-1] - 0.1 / (1 + push["staleness"]) * sums[:n] / max(sums[layout.size + 1], 1))
    np.testing.assert_allclose(model.params[:n], versions[-1], atol=1e-12)


def test_late_workers_join_without_a_restart(tmp_path):
    cluster = Cluster(slots=2, reported=2)
    joined = threading.Event()

    def yield_to_newcomers(ctx: nn.Ctx) -> None:
        if getattr(cluster.local, "rank", 0) >= 2:
            joined.set()
        elif len(cluster.started) > 2:
            joined.wait(0.2)

    def grant_slots(run: Any) -> None:
        cluster.free.release(2)
        wait_until(lambda: len(cluster.started) == 4)

    model = train(elastic(tmp_path), hook=yield_to_newcomers, backend=cluster, callbacks=[After(2, grant_slots)])
    assert_applied_once(tmp_path, model)
    assert sorted(cluster.started) == [0, 1, 2, 3]
    assert {push["worker"] for push in read_pushes(tmp_path)[:8]} <= {0, 1}
    assert {push["worker"] for push in read_pushes(tmp_path)} & {2, 3}


def fail_ranks(cluster: Cluster, ranks: set[int]) -> Callable[[nn.Ctx], None]:
    """Return a hook with which the first workers of these ranks fail together, in their first minibatches."""
    together = threading.Barrier(len(ranks), timeout=60)

    def fail(ctx: nn.Ctx) -> None:
        if (rank := getattr(cluster.local, "rank", None)) in ranks:
            together.wait()
            ranks.remove(rank)
            raise OSError("the executor was preempted")

    return fail


@pytest.mark.parametrize("lost", [{0}, {1, 3}], ids=str)
def test_others_apply_the_minibatches_of_workers_that_never_return(lost, tmp_path):
    cluster = Cluster()
    model = train(elastic(tmp_path), hook=fail_ranks(cluster, set(lost)), backend=cluster)
    assert_applied_once(tmp_path, model)
    assert sorted(cluster.started) == [0, 1, 2, 3]
    assert lost.isdisjoint(push["worker"] for push in read_pushes(tmp_path))


def test_shard_without_a_holder_comes_with_a_new_worker(tmp_path):
    cluster = Cluster(slots=8)
    model = train(elastic(tmp_path), hook=fail_ranks(cluster, {0, 1}), backend=cluster)
    assert_applied_once(tmp_path, model)
    assert cluster.started.count(2) == cluster.started.count(3) == 1


def test_shard_without_a_holder_or_a_slot_needs_a_restart(tmp_path, caplog):
    network = TransportOptions(start_timeout_s=0.4)
    cluster = Cluster()
    strategy = elastic(tmp_path, max_restarts=1, network=network)
    assert_applied_once(tmp_path, train(strategy, hook=fail_ranks(cluster, {0, 1}), backend=cluster))
    assert "restarting with 2 workers" in caplog.text
    cluster = Cluster()
    with pytest.raises(TrainingError, match="preempted"):
        train(elastic(tmp_path, network=network), hook=fail_ranks(cluster, {0, 1}), backend=cluster)


def test_restart_budget_refills_with_updates(tmp_path, caplog):
    cluster = Cluster(slots=6)
    hooks = [do_nothing]

    def lose_two_workers(run: Any) -> None:
        hooks.append(fail_ranks(cluster, {0, 1}))

    strategy = elastic(tmp_path, max_restarts=1, network=TransportOptions(start_timeout_s=0.4))
    callbacks = [After(1, lose_two_workers), After(8, lose_two_workers)]
    model = train(strategy, 6, lambda ctx: hooks[-1](ctx), backend=cluster, callbacks=callbacks)
    assert_applied_once(tmp_path, model, shares=6)
    assert caplog.text.count("restarting with") == 2


def test_fit_without_any_slot_fails(tmp_path):
    with pytest.raises(TrainingError, match="start_timeout_s"):
        train(elastic(tmp_path, network=TransportOptions(start_timeout_s=0.1)), backend=Cluster(slots=0))


@pytest.mark.parametrize(("error", "attempts"), [(ValueError, 1), (MemoryError, jobs.MAX_FAILURES)])
def test_recurring_error_fails_the_fit(error, attempts, tmp_path):
    cluster = Cluster(slots=100)

    def fail(ctx: nn.Ctx) -> None:
        if hasattr(cluster.local, "rank"):
            raise error("always")

    with pytest.raises(TrainingError, match=f"{error.__name__}: always"):
        train(elastic(tmp_path), 1, fail, backend=cluster)
    assert len(cluster.started) == attempts


@pytest.mark.parametrize("workers", [2, 4, 6])
def test_resumed_epoch_applies_only_the_remaining_minibatches(workers, tmp_path):
    plan = CheckpointPlan(str(tmp_path / "checkpoints"), every_steps=2, resume=True)
    train(elastic(tmp_path), checkpoints=plan, callbacks=[After(7, lambda run: run.stop("test"))])
    assert len(read_pushes(tmp_path)) == 7 * 4
    assert_applied_once(tmp_path, train(elastic(tmp_path), workers, checkpoints=plan))


@dataclass(frozen=True)
class SignalOnce:
    """Records the processes that train, and sends a signal to the first of them."""

    folder: Path
    what: signal.Signals

    def __call__(self, ctx: nn.Ctx) -> None:
        if ctx.train:
            (self.folder / f"process-{os.getpid()}").touch()
            try:
                (self.folder / "signalled").mkdir()
            except FileExistsError:
                time.sleep(0.005)
            else:
                os.kill(os.getpid(), self.what)


@pytest.mark.parametrize("what", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
def test_other_processes_outlive_a_lost_one(what, tmp_path, caplog):
    places = []
    strategy = elastic(tmp_path, network=TransportOptions(timeout_s=30 if what == signal.SIGKILL else 3))
    steps = [After(step, lambda run: places.append(list(run.workers.places))) for step in (1, 15)]
    model = train(strategy, 3, SignalOnce(tmp_path, what), backend=ProcessBackend(3), callbacks=steps)
    assert_applied_once(tmp_path, model, shares=3)
    assert sum(first == last for first, last in zip(*places, strict=True)) >= 2
    assert len(list(tmp_path.glob("process-*"))) <= 4
    assert caplog.text.count("was lost") == 1


def test_newcomer_needs_the_secret_and_an_unused_ticket(tmp_path, monkeypatch):
    drivers = []
    run_worker = pool.run_worker
    monkeypatch.setattr(pool, "run_worker", lambda driver, *args: (drivers.append(driver), run_worker(driver, *args)))

    def connect_strangers(run: Any) -> None:
        driver = drivers[0]
        for ticket, secret in ((7, bytes(32)), (0, driver.group.secret)):
            identity = RankCredentials.from_job_credentials(ticket, jobs.TICKETS + 1, driver.group.job_id, 0, secret)
            with pytest.raises(TrainingError, match="cannot reach the driver"):
                DriverConnection.connect(driver.address, identity, TransportOptions(connect_timeout_s=0.1))

    assert_applied_once(tmp_path, train(elastic(tmp_path), callbacks=[After(2, connect_strangers)]))


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"redundant": True}, "bsp"),
        ({"elastic": True}, "async"),
        ({"consistency": "bsp", "redundant": True, "backup": 1}, "backup"),
        ({"consistency": "bsp", "redundant": True, "servers": 2}, "servers"),
        ({"consistency": "async", "elastic": True, "replicate": True}, "replicate"),
        ({"consistency": "async", "elastic": True, "compressor": Int8()}, "compressor"),
        ({"consistency": "async", "elastic": True, "update_on": "workers"}, "update_on"),
    ],
)
def test_unsupported_options_are_rejected(options, named):
    with pytest.raises(ConfigError, match=f"(redundant|elastic).*{named}"):
        ParameterServer(**options)


def test_backend_without_single_workers_is_refused_before_the_rows_are_read(tmp_path):
    class AllAtOnce(LocalBackend):
        open_worker_launcher = None  # like Spark Connect

    unusable = {"features": [[1.0], [1.0, 2.0]], "label": [0, 1]}
    with pytest.raises(ConfigError, match="starts workers one by one; got AllAtOnce"):
        fit(pa.table(unusable), nn.Dense(2), SPEC, strategy=elastic(tmp_path), backend=AllAtOnce())


def test_redundant_workers_need_virtual_workers():
    with pytest.raises(ConfigError, match=r"redundant needs training\.virtual_workers"):
        train(REDUNDANT, training={"virtual_workers": None})
