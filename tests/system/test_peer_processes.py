"""Training on worker processes that are killed, suspended or disconnected gives unchanged weights."""

from __future__ import annotations

import ctypes
import logging
import multiprocessing
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from sparkdl import Callback, DataSpec, TrainedModel, Training, fit
from sparkdl.backends import Backend, ProcessBackend
from sparkdl.comm import TransportOptions
from sparkdl.errors import TrainingError
from sparkdl.optim import Adam
from sparkdl.strategies import AllReduce, ModelParallel, PeerStrategy
from sparkdl.train import TrainState
from tests.support.ranks import SOON_S
from tests.support.reference import blobs, mlp

SPEC = DataSpec(features=("features",), label="label", valid_fraction=0.2)
EPOCHS, WORKERS = 15, 3
ROOT = Path(__file__).resolve().parents[2]


class AtEpoch(Callback):
    """Runs an action once, at the end of an epoch."""

    def __init__(self, epoch: int, act: Callable[[], object]) -> None:
        self.epoch, self.act, self.at = epoch, act, 0.0

    def epoch_end(self, run: TrainState, logs: Any) -> None:
        if run.epoch == self.epoch and not self.at:
            self.at = time.monotonic()
            self.act()


def train(
    master: Any, callbacks: tuple[Callback, ...] = (), mode: type[PeerStrategy] = AllReduce, **settings: Any
) -> TrainedModel:
    network = TransportOptions(
        timeout_s=settings.pop("timeout_s", 5.0 if callbacks else 30.0),
        connect_timeout_s=settings.pop("connect_timeout_s", 60.0),
        **settings.pop("network", {}),
    )
    training = Training(epochs=EPOCHS, batch_size=16, seed=3)
    strategy = mode(network=network, **settings)
    return fit(
        blobs(120),
        mlp(),
        SPEC,
        optimizer=Adam(0.01),
        training=training,
        strategy=strategy,
        workers=WORKERS,
        backend=master,
        callbacks=callbacks,
    )


@pytest.fixture(scope="module")
def undisturbed() -> TrainedModel:
    return train("threads")


def rank_process(rank: int) -> int:
    """The process of a rank of the fit under way."""
    return next(p.pid for p in multiprocessing.active_children() if p.name == f"sparkdl-rank-{rank}" and p.pid)


@pytest.mark.long
def test_processes_equal_threads(undisturbed: TrainedModel) -> None:
    model = train("processes")
    assert np.array_equal(model.params, undisturbed.params)
    assert model.history["val_loss"] == undisturbed.history["val_loss"]
    assert not [p for p in multiprocessing.active_children() if p.name.startswith("sparkdl-rank")]


@pytest.mark.long
def test_tls_does_not_change_the_weights(undisturbed: TrainedModel) -> None:
    model = train("processes", network={"tls": True, "shared_memory": False}, timeout_s=30.0)
    assert np.array_equal(model.params, undisturbed.params)


@pytest.mark.long
def test_restart_after_a_lost_worker_gives_identical_weights(
    undisturbed: TrainedModel, caplog: pytest.LogCaptureFixture
) -> None:
    strike = AtEpoch(7, lambda: os.kill(rank_process(1), signal.SIGKILL))
    with caplog.at_level(logging.WARNING, "sparkdl"):
        model = train("processes", (strike,))
    assert np.array_equal(model.params, undisturbed.params)
    assert model.history["loss"] == undisturbed.history["loss"]
    assert len(model.history) == EPOCHS
    assert any(
        "rank 1" in r.message and "was lost" in r.message and "restart 1 of 3" in r.message for r in caplog.records
    )
    assert not [p for p in multiprocessing.active_children() if p.name.startswith("sparkdl-rank")]


@pytest.mark.long
@pytest.mark.parametrize(
    "stages", [{"pipeline": 3, "microbatches": 2}, {"pipeline": 1, "bucket_mb": 1e-4}], ids=["stages", "replicas"]
)
def test_model_parallel_fit_survives_a_hung_worker(stages: dict[str, Any], caplog: pytest.LogCaptureFixture) -> None:
    """Its neighbours wait for it in channels of their own, and its replicas in threads."""
    stages = {"mode": ModelParallel, **stages}
    strike = AtEpoch(7, lambda: os.kill(rank_process(1), signal.SIGSTOP))
    with caplog.at_level(logging.WARNING, "sparkdl"):
        model = train("processes", (strike,), **stages)
    assert any("rank 1" in r.message and "was lost" in r.message for r in caplog.records)
    assert np.array_equal(model.params, train("threads", **stages).params)


@pytest.mark.long
def test_error_names_the_lost_rank_if_no_restart_is_left() -> None:
    strike = AtEpoch(3, lambda: os.kill(rank_process(2), signal.SIGKILL))
    with pytest.raises(TrainingError, match=r"rank 2 \(host .*, process \d+\) was lost: "):
        train("processes", (strike,), max_restarts=0)


SUSPENDED = """
import time
from tests.support.reference import blobs, mlp
from sparkdl import fit
from sparkdl.comm import TransportOptions
from sparkdl import DataSpec
from sparkdl.strategies import AllReduce
from sparkdl import Callback, Training

class Tell(Callback):
    def epoch_end(self, run, logs):
        print("epoch", run.epoch, flush=True)
        time.sleep(0.2)

if __name__ == "__main__":
    strategy = AllReduce(max_restarts=0, network=TransportOptions(timeout_s=4))
    fit(blobs(120), mlp(), DataSpec(features=("features",), label="label"), training=Training(epochs=8, batch_size=16),
        strategy=strategy, workers=2, backend="processes", callbacks=[Tell()])
    print("done", flush=True)
"""


@pytest.mark.long
def test_suspending_the_whole_job_causes_no_restart(tmp_path: Path) -> None:
    """As when a laptop is closed or a virtual machine moved; no restart is allowed."""
    (tmp_path / "script.py").write_text(SUSPENDED)
    env = os.environ | {"PYTHONPATH": os.pathsep.join((str(ROOT), str(ROOT / "tests")))}
    command = [sys.executable, "script.py"]
    with subprocess.Popen(
        command, cwd=tmp_path, env=env, stdout=subprocess.PIPE, text=True, start_new_session=True
    ) as driver:
        assert driver.stdout is not None
        try:
            for line in driver.stdout:
                if line == "epoch 3\n":
                    os.killpg(driver.pid, signal.SIGSTOP)  # the driver and all that it has started
                    time.sleep(6)
                    os.killpg(driver.pid, signal.SIGCONT)
        finally:
            os.killpg(driver.pid, signal.SIGKILL)
    assert line == "done\n"


@dataclass(frozen=True)
class Enter:
    """Puts rank r into the r-th namespace."""

    names: tuple[str, ...]

    def __call__(self, rank: int) -> None:
        with open(f"/run/netns/{self.names[rank]}") as namespace:
            assert ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0) == 0


@pytest.fixture
def hosts() -> Iterator[tuple[str, ...]]:
    """Three hosts on a switch that this process, as the driver, is on too; their host names resolve to 127.0.1.1."""
    tag = os.getpid() % 10**6
    names = tuple(f"sparkdl-{tag}-{i}" for i in range(WORKERS))
    script = [f"link add sdl{tag} type bridge", f"addr add 10.78.0.254/24 dev sdl{tag}", f"link set sdl{tag} up"]
    for i, name in enumerate(names):
        script += [
            f"netns add {name}",
            f"link add v{tag}-{i} type veth peer name eth0 netns {name}",
            f"link set v{tag}-{i} master sdl{tag} up",
            f"-n {name} addr add 10.78.0.{i + 1}/24 dev eth0",
            f"-n {name} link set eth0 up",
            f"-n {name} link set lo up",
        ]
    try:
        try:
            for line in script:
                ip(line)
        except (OSError, subprocess.CalledProcessError) as e:
            pytest.skip(f"no network namespaces here: {e}")
        yield names
    finally:
        # A deleted namespace frees its devices asynchronously, and the next test reuses their names.
        ports = [f"link del v{tag}-{i}" for i in range(WORKERS)]
        for line in [*ports, *(f"netns del {name}" for name in names), f"link del sdl{tag}"]:
            subprocess.run(["ip", *line.split()], check=False, capture_output=True)


def ip(line: str) -> None:
    subprocess.run(["ip", *line.split()], check=True, capture_output=True)


@pytest.mark.long
def test_training_across_network_namespaces_matches_threads(hosts: tuple[str, ...], undisturbed: TrainedModel) -> None:
    backend: Backend = ProcessBackend(WORKERS, Enter(hosts), "10.78.0.254")
    assert np.array_equal(train(backend).params, undisturbed.params)


@pytest.mark.long
def test_training_resumes_after_a_link_outage(
    hosts: tuple[str, ...], undisturbed: TrainedModel, caplog: pytest.LogCaptureFixture
) -> None:
    def cut() -> None:
        ip(f"-n {hosts[2]} link set eth0 down")
        threading.Thread(target=reconnect).start()

    def reconnect() -> None:
        deadline = time.monotonic() + 600
        while "restart 1 of" not in caplog.text and time.monotonic() < deadline:
            time.sleep(0.05)
        ip(f"-n {hosts[2]} link set eth0 up")

    backend = ProcessBackend(WORKERS, Enter(hosts), "10.78.0.254")
    with caplog.at_level(logging.WARNING, "sparkdl"):
        model = train(backend, (AtEpoch(5, cut),), timeout_s=4.0)
    assert np.array_equal(model.params, undisturbed.params)
    assert any("rank 2" in r.message and "restart 1" in r.message for r in caplog.records)


@pytest.mark.long
def test_training_survives_a_network_partition_that_spans_two_launches(
    hosts: tuple[str, ...], undisturbed: TrainedModel, caplog: pytest.LogCaptureFixture
) -> None:
    """All ranks still reach the driver, so only the failed rendezvous reveals the partition."""

    def cut() -> None:
        for rank, peer in ((0, 2), (1, 2), (2, 0), (2, 1)):  # frames go to an address that nobody has
            ip(f"-n {hosts[rank]} neigh replace 10.78.0.{peer + 1} lladdr 02:00:00:00:00:01 dev eth0 nud permanent")
        threading.Thread(target=repair).start()

    def repair() -> None:
        deadline = time.monotonic() + 600
        while "restart 2 of" not in caplog.text and time.monotonic() < deadline:
            time.sleep(0.05)
        for rank, peer in ((0, 2), (1, 2), (2, 0), (2, 1)):
            ip(f"-n {hosts[rank]} neigh del 10.78.0.{peer + 1} dev eth0")

    backend = ProcessBackend(WORKERS, Enter(hosts), "10.78.0.254")
    with caplog.at_level(logging.WARNING, "sparkdl"):
        model = train(backend, (AtEpoch(5, cut),), timeout_s=4.0, connect_timeout_s=10.0, max_restarts=20)
    assert np.array_equal(model.params, undisturbed.params)
    (first, second, *_) = [r.message for r in caplog.records if "restart" in r.message]
    assert "rank 2 (host" in first
    assert "was cut off: " in first
    assert "could not connect" in second


HOGWILD = """
from sparkdl import DataSpec, Training, fit, nn
from sparkdl.strategies import Hogwild
from tests.support.reference import blobs

net = nn.Sequential((nn.Dense(1000), nn.Dense(1000), nn.Dense(3)))
model = fit(blobs(40), net, DataSpec(features=("features",), label="label"), training=Training(epochs=1),
    strategy=Hogwild(max_restarts=0), workers=2, backend="processes")
print(model.params.nbytes)
"""


@pytest.mark.long
def test_hogwild_trains_a_model_larger_than_dev_shm() -> None:
    """The fit runs in a private mount namespace with a /dev/shm of 1 MiB."""
    if not shutil.which("unshare") or subprocess.run(["unshare", "--mount", "true"]).returncode:
        pytest.skip("mount namespaces are unavailable")
    script = 'mount -t tmpfs -o size=1m tmpfs /dev/shm && exec "$0" -c "$1"'
    command = ["unshare", "--mount", "sh", "-c", script, sys.executable, HOGWILD]
    assert int(subprocess.check_output(command, cwd=ROOT, timeout=300)) > 4e6


THREAD_COUNT_SCRIPT = """
import os, sys
from types import SimpleNamespace
from sparkdl.backends import ProcessBackend

def note(member):
    with open(f"threads-{member.rank}", "w") as file:
        file.write(os.environ["OMP_NUM_THREADS"] + os.environ["VECLIB_MAXIMUM_THREADS"])

if __name__ == "__main__":
    before = dict(os.environ)
    ProcessBackend(2).run_peers(SimpleNamespace(handles=(None, None)), note).wait()
    assert dict(os.environ) == before
"""


@pytest.mark.long
@pytest.mark.parametrize("given", [None, "3"])
def test_processes_default_to_one_blas_thread(tmp_path: Path, given: str | None) -> None:
    """One thread per core in every process would oversubscribe the machine."""
    (tmp_path / "script.py").write_text(THREAD_COUNT_SCRIPT)
    names = ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS", "VECLIB_MAXIMUM_THREADS")
    env = {name: value for name, value in os.environ.items() if name not in names}
    env |= {"PYTHONPATH": str(ROOT)} | ({} if given is None else {"OMP_NUM_THREADS": given})
    subprocess.run([sys.executable, "script.py"], cwd=tmp_path, env=env, check=True, timeout=120)
    assert [(tmp_path / f"threads-{rank}").read_text() for rank in range(2)] == [2 * (given or "1")] * 2


@pytest.mark.long
def test_fit_leaks_no_descriptors_threads_or_files(
    undisturbed: TrainedModel, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    train("processes")  # starts the fork server, which stays
    before = len(os.listdir("/proc/self/fd"))
    train("processes")
    train("threads")
    assert len(os.listdir("/proc/self/fd")) <= before
    for thread in threading.enumerate():
        if thread.name.startswith("sparkdl"):
            thread.join(SOON_S)
            assert not thread.is_alive(), thread.name
    assert not list(tmp_path.glob("sparkdl-*"))
