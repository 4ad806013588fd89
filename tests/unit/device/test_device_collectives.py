"""Sums of device vectors over ranks. Gloo runs the code that NCCL runs on GPUs."""

import signal
import threading
from functools import partial
from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch")

from sparkdl._base.devices import AssignedDevice  # noqa: E402
from sparkdl.comm import CommError, allreduce, barrier  # noqa: E402
from sparkdl.comm.transport.errors import OperationTimeout, RendezvousError  # noqa: E402
from sparkdl.device import collectives  # noqa: E402
from tests.support.devices import DEVICE  # noqa: E402
from tests.support.ranks import SOON_S, Processes, group, options_of, run  # noqa: E402

pytestmark = pytest.mark.long

CPU = torch.device("cpu")


def create_sum(comm, device=CPU, backend=None, **settings):
    options = options_of("tcp", **settings)
    on_host = partial(allreduce, comm)
    assigned = AssignedDevice(str(device))
    return collectives.create_device_sum(comm, assigned, host_allreduce=on_host, options=options, backend=backend)


def check_sums(comm, device, backend):
    """Sum several vectors before reading any, and return the name of the back end."""
    total = create_sum(comm, device, backend)
    cases = [(1, torch.float32), (1000, torch.float64), (100_000, torch.float32), (1000, torch.float32)]
    vectors = [torch.arange(length, dtype=dtype, device=device) + comm.rank for length, dtype in cases]
    for vec in vectors:
        total.allreduce(vec)
        vec *= 2
    total.wait()
    for vec in vectors:
        assert vec.tolist() == [2 * comm.size * i + comm.size * (comm.size - 1) for i in range(len(vec))]
    barrier(comm)
    total.close(None)
    total.close(None)
    return total.name


@pytest.mark.parametrize(("kind", "size"), [("tcp", 1), ("tcp", 2), ("tcp", 3), ("inproc", 2)])
def test_two_process_groups_in_turn(kind, size):
    with group(kind, size) as transports:
        for _ in range(2):
            assert run(transports, lambda comm: check_sums(comm, CPU, "gloo")) == ["gloo"] * size
    assert not torch.distributed.is_initialized()


@pytest.mark.parametrize("size", [1, 2, 3])
def test_ranks_that_share_a_device_use_the_transport(size):
    with group("tcp", size) as transports:
        assert run(transports, lambda comm: check_sums(comm, DEVICE, None)) == ["transport"] * size


def test_one_rank_runs_the_process_group_of_its_device():
    backend = "nccl" if DEVICE.type == "cuda" else "gloo"
    with group("tcp", 1) as (comm,):
        for _ in range(2):
            assert check_sums(comm, DEVICE, backend) == backend
        total = create_sum(comm, DEVICE, backend)
        total.allreduce(torch.ones(3, device=DEVICE))
        total.close(ValueError())
        with pytest.raises(CommError, match="closed"):
            total.allreduce(torch.ones(3, device=DEVICE))


@pytest.mark.parametrize(
    ("uuids", "settings", "expected"),
    [
        ("abc", {}, "nccl"),
        ("aba", {}, "transport"),
        ("ab-", {}, "transport"),
        ("abc", {"tls": True}, "transport"),
        ("abc", {"port_range": (4000, 4100)}, "transport"),
    ],
)
def test_nccl_needs_a_gpu_per_rank_and_an_open_network(uuids, settings, expected, monkeypatch):
    monkeypatch.setattr(torch.distributed, "is_nccl_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda device: SimpleNamespace(uuid=uuids[device.index]))

    def choose(comm):
        device = CPU if uuids[comm.rank] == "-" else torch.device("cuda", comm.rank)
        return collectives._choose_backend(comm, device, options_of("tcp", **settings if comm.rank else {}))

    with group("inproc", 3) as transports:
        assert run(transports, choose) == [expected] * 3


@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize(("backend", "closes_group"), [("gloo", True), ("gloo", False), ("transport", True)])
def test_a_failed_rank_ends_the_sums_of_the_others(size, backend, closes_group):
    """A rank that keeps its group open leaves the sum blocked, as any lost rank does with NCCL."""
    noticed = threading.Semaphore(0)

    def work(comm):
        total = create_sum(comm, CPU, backend)
        total.allreduce(torch.ones(10))
        barrier(comm)
        connected.wait()
        if comm.rank == size - 1:
            if closes_group:
                total.close(MemoryError())
            comm.abort("out of memory")
            assert all(noticed.acquire(timeout=SOON_S) for _ in range(size - 1))
            return
        with pytest.raises(CommError, match="out of memory") as raised:
            total.allreduce(torch.ones(10))
        assert raised.value.culprit == size - 1
        with pytest.raises(CommError):
            total.wait()
        total.close(raised.value)
        noticed.release()

    connected = threading.Barrier(size, timeout=SOON_S)
    with group("tcp", size) as transports:
        run(transports, work)


def sum_for_ever(comm, say):
    total = create_sum(comm, CPU, "gloo")
    total.allreduce(torch.zeros(1000))
    say("summing")
    while True:
        total.allreduce(torch.zeros(1000))


@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
def test_a_lost_process_ends_the_sums_of_the_others(how):
    with Processes(3, sum_for_ever, timeout_s=5.0) as ranks:
        assert [ranks.heard(rank, 300) for rank in range(3)] == ["summing"] * 3
        ranks.signal(2, how)
        for error in map(ranks.heard, range(2)):
            assert isinstance(error, CommError)
            assert error.culprit == 2


def test_a_live_rank_that_never_sums_times_out():
    with group("tcp", 2) as transports:
        sums = run(transports, lambda comm: create_sum(comm, CPU, "gloo"))
        sums[0]._timeout_s = 0.05
        with pytest.raises(OperationTimeout):
            sums[0].allreduce(torch.ones(10))
        with pytest.raises(CommError, match="timed out"):
            barrier(transports[1])
        sums[1].close(None)


def test_a_group_that_one_rank_cannot_create(monkeypatch, caplog):
    def create_group(store, comm, *_):
        if comm.rank == 1:
            raise RuntimeError("no shared memory")
        return SimpleNamespace(abort=lambda: aborted.release())

    aborted = threading.Semaphore(0)
    monkeypatch.setattr(collectives, "_create_group", create_group)
    monkeypatch.setattr(collectives, "_choose_backend", lambda *_: "nccl")
    with group("tcp", 2) as transports:
        assert run(transports, lambda comm: check_sums(comm, CPU, None)) == ["transport"] * 2
        assert "rank 1: no shared memory" in caplog.text
        assert aborted.acquire(timeout=SOON_S)
        with pytest.raises(RendezvousError, match="rank 1: no shared memory"):
            run(transports, lambda comm: create_sum(comm, CPU, "nccl"))
