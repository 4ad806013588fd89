"""Transport behavior when real processes die or hang, links fail, or unrelated clients connect."""

from __future__ import annotations

import logging
import os
import signal
import socket
import struct
import subprocess
import threading
import time
from contextlib import ExitStack

import numpy as np
import pytest

from sparkdl.comm import CommError, Transport, TransportOptions
from sparkdl.comm.transport.addresses import listen
from sparkdl.comm.transport.auth import ConnectionId, RankCredentials, client_handshake, server_handshake
from sparkdl.comm.transport.connector import Connector
from sparkdl.comm.transport.errors import MessageMismatch, PeerAborted, PeerLost, RendezvousError
from sparkdl.comm.transport.handshake import MAX_REFUSALS, MIN_UNKNOWN
from sparkdl.comm.transport.wake_event import WakeEvent
from tests.support.collectives import shared_memory_allreduce
from tests.support.ranks import SECRET, Processes, SilentConnections

pytestmark = pytest.mark.skipif(not hasattr(signal, "SIGSTOP"), reason="POSIX signals")


# What the processes do. They are imported there, hence at the top level.


def circulate(t: Transport, report, count: int, rounds: int, pause_s: float) -> int:
    """Pass count numbers around the ring, again and again; says "ready" after the first round."""
    mine, out = np.full(count, t.rank, np.float32), np.empty(count, np.float32)
    for i in range(rounds):
        pending = t.isend((t.rank + 1) % t.size, i, mine)
        t.recv((t.rank - 1) % t.size, i, out)
        pending.wait()
        if i == 0:
            report("ready")
        time.sleep(pause_s)
    assert (out == (t.rank - 1) % t.size).all()
    return rounds


def share(t: Transport, report, count: int, rounds: int, pause_s: float) -> int:
    """Add up count numbers in shared memory, again and again; says "ready" after the first time."""
    for i in range(rounds):
        vec = np.full(count, t.rank, np.float32)
        shared_memory_allreduce(t, vec)
        assert (vec == t.size * (t.size - 1) / 2).all()
        if i == 0:
            report("ready")
        time.sleep(pause_s)
    return rounds


def compute_long(t: Transport, report, seconds: float) -> float:
    """Rank 1 computes without a word; the others wait for it."""
    out = np.zeros(1)
    if t.rank == 1:
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            out[0] += 1
        for peer in range(t.size):
            if peer != 1:
                t.isend(peer, 0, np.ones(1)).wait()
        return 1.0
    t.recv(1, 0, out)
    return float(out[0])


def misbehave(t: Transport, report, how: str) -> str:
    """Rank 1 spoils its connection with rank 0, which waits."""
    report("ready")
    if t.rank == 0:
        t.recv(1, 0, np.zeros(4))
    stream = t._channels[0]._writers[0].stream if how != "control" else t._heartbeat._peers[0].stream
    if how == "reset":
        stream._sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        stream.close()
    else:
        stream._sock.send(b"\xff" * 64)
    time.sleep(600)  # until the test kills this process
    return "left alone"


@pytest.mark.parametrize("kind", ["tcp", "shm"])
class TestProcesses:
    @pytest.mark.parametrize("count", [10, 4 << 20], ids=["short", "long"])
    def test_all_ranks_report_a_killed_rank(self, kind, count):
        with Processes(3, circulate, count, 1_000_000, 0.0, kind=kind, timeout_s=3600.0) as ranks:
            for rank in range(3):
                assert ranks.heard(rank) == "ready"
            ranks.signal(1, signal.SIGKILL)
            errors = [ranks.heard(rank) for rank in (0, 2)]
        for rank, error in zip((0, 2), errors, strict=True):
            assert isinstance(error, PeerLost | PeerAborted)
            assert (error.rank, error.culprit) == (rank, 1)
            assert f"rank {rank}, " in str(error)
            assert "rank 1" in error.reason

    @pytest.mark.long
    def test_brief_suspension_is_tolerated(self, kind):
        with Processes(2, circulate, 1000, 12, 0.05, kind=kind, timeout_s=60.0) as ranks:
            for rank in range(2):
                assert ranks.heard(rank) == "ready"
            for rank in range(2):  # one after the other, and once both together
                ranks.signal(rank, signal.SIGSTOP)
                time.sleep(0.3)
            for rank in range(2):
                ranks.signal(rank, signal.SIGCONT)
            assert [ranks.heard(rank) for rank in range(2)] == [12, 12]

    @pytest.mark.long
    def test_a_rank_that_computes_for_longer_than_the_timeout_is_alive(self, kind):
        with Processes(3, compute_long, 4.0, kind=kind, timeout_s=3.0) as ranks:
            assert [ranks.heard(rank) for rank in range(3)] == [1.0, 1.0, 1.0]


class TestSharing:
    @pytest.mark.parametrize("count", [10, 4 << 20], ids=["short", "long"])
    def test_all_ranks_report_a_killed_rank(self, count):
        with Processes(3, share, count, 1_000_000, 0.0, kind="shm", timeout_s=3600.0) as ranks:
            for rank in range(3):
                assert ranks.heard(rank) == "ready"
            ranks.signal(1, signal.SIGKILL)
            errors = [ranks.heard(rank) for rank in (0, 2)]
        for rank, error in zip((0, 2), errors, strict=True):
            assert isinstance(error, PeerLost | PeerAborted)
            assert (error.rank, error.culprit) == (rank, 1)

    @pytest.mark.long
    def test_brief_suspension_is_tolerated(self):
        with Processes(2, share, 100_000, 12, 0.05, kind="shm", timeout_s=60.0) as ranks:
            for rank in range(2):
                assert ranks.heard(rank) == "ready"
            for what in (signal.SIGSTOP, signal.SIGCONT):
                ranks.signal(1, what)
                time.sleep(0.3)
            assert [ranks.heard(rank) for rank in range(2)] == [12, 12]


@pytest.mark.long
class TestTimeouts:
    """Each test suspends several process groups, which then wait out their timeouts at the same time."""

    def test_hung_rank_is_lost_after_the_timeout(self):
        cases = [(circulate, 1000, "tcp"), (circulate, 1000, "shm"), (share, 10, "shm"), (share, 4 << 20, "shm")]
        with ExitStack() as stack:
            groups = {}
            for work, count, kind in cases:
                ranks = stack.enter_context(Processes(3, work, count, 1_000_000, 0.0, kind=kind, timeout_s=3.0))
                for rank in range(3):
                    assert ranks.heard(rank) == "ready"
                ranks.signal(2, signal.SIGSTOP)
                groups[work.__name__, count, kind] = ranks
            for case, ranks in groups.items():
                errors = [ranks.heard(rank) for rank in (0, 1)]
                assert [error.culprit for error in errors] == [2, 2], case
                assert all("no heartbeat" in error.reason for error in errors), case
                ranks.signal(2, signal.SIGCONT)  # it finds that the others have left without it
                assert isinstance(ranks.heard(2), CommError), case

    def test_suspending_all_ranks_causes_no_timeout(self):
        with ExitStack() as stack:
            groups = {}
            for kind in ("tcp", "shm"):
                ranks = stack.enter_context(Processes(2, circulate, 1000, 12, 0.03, kind=kind, timeout_s=3.0))
                for rank in range(2):
                    assert ranks.heard(rank) == "ready"
                for rank in range(2):
                    ranks.signal(rank, signal.SIGSTOP)
                groups[kind] = ranks
            time.sleep(3.5)  # longer than the timeout, as on a paused machine
            for kind, ranks in groups.items():
                for rank in range(2):
                    ranks.signal(rank, signal.SIGCONT)
                assert [ranks.heard(rank) for rank in range(2)] == [12, 12], kind


class TestConnections:
    @pytest.mark.parametrize(
        ("how", "kind_of_error", "match"),
        [
            ("reset", PeerLost, "lost rank 1: .*[Rr]eset"),
            ("garbage", MessageMismatch, "rank 1 sent an invalid message header .*: ffff"),
            ("control", PeerLost, "lost rank 1: invalid control frame"),
        ],
    )
    def test_corrupted_connection_error_names_the_peer(self, how, kind_of_error, match):
        with Processes(2, misbehave, how) as ranks:
            for rank in range(2):
                assert ranks.heard(rank) == "ready"
            error = ranks.heard(0)
        assert isinstance(error, kind_of_error)
        assert error.culprit == 1
        with pytest.raises(CommError, match=match):
            raise error


def report_hosts(t: Transport, report, *args) -> tuple[str, ...]:
    """The hosts of the ranks, after a round between all of them."""
    circulate(t, report, 1000, 2, 0.0)
    return t.hosts


@pytest.fixture
def two_hosts():
    """Two network namespaces with an address each and a link between them; what they are called."""
    names = [f"sparkdl-{os.getpid()}-{i}" for i in (0, 1)]
    script = [f"netns add {name}" for name in names]
    script += [f"-n {names[0]} link add wire type veth peer name wire netns {names[1]}"]
    for i, name in enumerate(names):
        script += [f"-n {name} addr add 10.77.0.{i + 1}/24 dev wire", f"-n {name} link set wire up"]
        script += [f"-n {name} link set lo up"]
    try:
        for line in script:
            ip(line)
    except (OSError, subprocess.CalledProcessError) as error:
        pytest.skip(f"no network namespaces here: {error}")
    yield names
    for name in names:
        ip(f"netns del {name}")


def ip(line: str) -> None:
    subprocess.run(["ip", *line.split()], check=True, capture_output=True)


class TestHosts:
    @pytest.mark.long
    def test_network_namespaces_count_as_separate_hosts(self, two_hosts):
        here, there = two_hosts
        with Processes(3, report_hosts, kind="shm", networks=[here, here, there], interface=None) as ranks:
            for rank in range(3):
                assert ranks.heard(rank) == "ready"
            first, second, third = ranks.heard(0)
            assert first == second != third
            assert ranks.heard(1) == ranks.heard(2) == (first, second, third)

    @pytest.mark.long
    def test_both_sides_detect_a_cut_link(self, two_hosts):
        here, there = two_hosts
        with Processes(
            3, circulate, 1000, 1_000_000, 0.0, kind="shm", networks=[here, here, there], interface=None, timeout_s=3.0
        ) as ranks:
            for rank in range(3):
                assert ranks.heard(rank) == "ready"
            ip(f"-n {here} link set wire down")
            errors = [ranks.heard(rank) for rank in range(3)]
        assert [error.culprit for error in errors[:2]] == [2, 2]
        assert errors[2].culprit in (0, 1)
        assert "no heartbeat for" in errors[2].reason


class Host:
    """Rank 0 of three while it waits for connections, in a thread; `admit` lets ranks 1 and 2 connect."""

    def __init__(self) -> None:
        self.options = TransportOptions(interface="lo", shared_memory=False, connect_timeout_s=100, timeout_s=30)
        self.listener = listen(self.options)
        self.address = self.listener.getsockname()
        nowhere = ("127.0.0.1", 9)  # never dialed: the higher rank dials
        self.wake_event = WakeEvent()
        self.connector = Connector(
            identity(0), self.listener, {1: nowhere, 2: nowhere}, (), self.wake_event, self.options
        )
        self.thread = threading.Thread(target=self.connector.connect_to_peers)
        self.thread.start()

    def admit(self, rank: int) -> None:
        """Bring a real rank in, and wait until it is."""
        with listen(self.options) as listener:
            connector = Connector(identity(rank), listener, {0: self.address}, (), self.wake_event, self.options)
            connector.connect_to_peers()
            connector.close()
        while {ConnectionId(rank, 0), ConnectionId(rank, 1)} - self.connector.streams.keys():
            time.sleep(0.01)

    def finish(self) -> set[ConnectionId]:
        self.thread.join(100)
        found = set(self.connector.streams)
        self.connector.close()
        self.listener.close()
        self.wake_event.close()
        return found


def identity(rank: int, **changed) -> RankCredentials:
    values = {"size": 3, "job_id": "job", "attempt": 1, "secret": SECRET, **changed}
    return RankCredentials.from_job_credentials(rank, **values)


def say_hello(sock: socket.socket, who: RankCredentials, stream: int = 0) -> None:
    """Go through the dialer's part, until the end or until it is cut off."""
    conversation = client_handshake(who, ConnectionId(0, stream))
    frame, wanted = next(conversation)
    while True:
        sock.sendall(frame)
        data = sock.recv(wanted, socket.MSG_WAITALL)
        if len(data) < wanted:
            raise ConnectionResetError
        frame, wanted = conversation.send(data)


def replay(sock: socket.socket) -> None:
    """Say again what rank 1 has said to another listener."""
    dialer, listener = (
        client_handshake(identity(1), ConnectionId(0, 0)),
        server_handshake(identity(0), lambda edge: None),
    )
    hello, _ = next(dialer)
    next(listener)
    nonce, _ = listener.send(hello)
    proof, _ = dialer.send(nonce)
    sock.sendall(hello)
    assert len(sock.recv(32, socket.MSG_WAITALL)) == 32
    sock.sendall(proof)


OTHERS = {
    "garbage": (
        lambda sock: sock.sendall(b"GET / HTTP/1.1\r\nHost: here\r\n\r\n".ljust(200)),
        "expected a sparkdl greeting",
    ),
    "oversized frame": (lambda sock: sock.sendall(b"SDLh" + b"\xff" * (1 << 20)), "expected a sparkdl greeting"),
    "wrong secret": (lambda sock: say_hello(sock, identity(1, secret=SECRET[::-1])), "wrong secret"),
    "stale attempt": (lambda sock: say_hello(sock, identity(1, attempt=0)), "attempt 0 of this job"),
    "another job": (lambda sock: say_hello(sock, identity(1, job_id="other")), "another job"),
    "replayed hello": (replay, "wrong secret"),
    "unknown stream": (lambda sock: say_hello(sock, identity(1), 7), "stream 7, is not expected"),
    "hangs up": (lambda sock: sock.shutdown(socket.SHUT_WR), "connection closed by the peer"),
}


class TestRefusals:
    @pytest.mark.parametrize("name", OTHERS)
    def test_ranks_connect_after_an_invalid_client_is_rejected(self, name, caplog):
        approach, reason = OTHERS[name]
        host = Host()
        with caplog.at_level(logging.WARNING, "sparkdl.comm"), socket.create_connection(host.address) as sock:
            sock.settimeout(60)
            try:
                approach(sock)
                assert sock.recv(1000) == b""
            except ConnectionResetError, BrokenPipeError:
                pass
            host.admit(1)
            host.admit(2)
            assert host.finish() == {ConnectionId(1, 0), ConnectionId(1, 1), ConnectionId(2, 0), ConnectionId(2, 1)}
        assert "rank 0 refused a connection from 127.0.0.1 port " in caplog.text
        assert reason in caplog.text
        assert SECRET.decode() not in caplog.text

    def test_duplicate_rank_is_rejected(self, caplog):
        host = Host()
        host.admit(1)
        with caplog.at_level(logging.WARNING, "sparkdl.comm"), socket.create_connection(host.address) as sock:
            with pytest.raises(ConnectionResetError):
                say_hello(sock, identity(1))
            host.admit(2)
            assert len(host.finish()) == 4
        assert "rank 1, stream 0, is connected already" in caplog.text

    def test_idle_connections_do_not_lock_ranks_out(self):
        host = Host()
        with SilentConnections(host.address, 2 * MIN_UNKNOWN):
            host.admit(1)
            host.admit(2)
            assert len(host.finish()) == 4

    def test_many_refusals_do_not_flood_the_log(self, caplog):
        host = Host()
        with caplog.at_level(logging.WARNING, "sparkdl.comm"):
            for _ in range(3 * MAX_REFUSALS):
                with socket.create_connection(host.address) as sock:
                    sock.sendall(bytes(200))
            host.admit(1)
            host.admit(2)
            host.finish()
        lines = [record.getMessage() for record in caplog.records]
        assert len(lines) == MAX_REFUSALS + 1
        assert lines[-1] == f"rank 0 refused {3 * MAX_REFUSALS} connections in all"


class TestConnecting:
    def test_connect_timeout_names_the_missing_rank(self):
        options = TransportOptions(interface="lo", shared_memory=False, connect_timeout_s=0.5)
        wake_event = WakeEvent()
        with (
            listen(options) as listener,
            pytest.raises(RendezvousError, match=r"ranks \[2\] .*rank 2 has not connected") as caught,
        ):
            Connector(identity(0), listener, {2: ("127.0.0.1", 9)}, (), wake_event, options).connect_to_peers()
        assert caught.value.culprit == 2
        wake_event.close()

    def test_refused_connection_error_names_address_and_cause(self):
        options = TransportOptions(interface="lo", shared_memory=False, connect_timeout_s=0.5)
        wake_event = WakeEvent()
        with listen(options) as listener, listen(options) as closed:
            address = closed.getsockname()
            closed.close()
            with pytest.raises(RendezvousError, match=f"rank 0 at 127.0.0.1 port {address[1]}: .*Connection refused"):
                Connector(identity(1), listener, {0: address}, (), wake_event, options).connect_to_peers()
        wake_event.close()

    def test_late_rank_can_still_connect(self):
        host = Host()
        time.sleep(0.5)
        host.admit(1)
        host.admit(2)
        assert len(host.finish()) == 4
