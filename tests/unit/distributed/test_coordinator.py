"""Messages between the driver and the ranks over real sockets: delivery, authentication and timeouts."""

from __future__ import annotations

import json
import logging
import os
import re
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from typing import Any

import numpy as np
import pytest

from sparkdl.comm import TransportOptions
from sparkdl.comm.transport import handshake as handshake_module
from sparkdl.comm.transport.auth import ConnectionId, RankCredentials, client_handshake
from sparkdl.comm.transport.errors import PeerAborted
from sparkdl.comm.transport.handshake import MAX_REFUSALS, MIN_UNKNOWN, Handshake
from sparkdl.comm.transport.stream import wrap_socket
from sparkdl.distributed.driver import coordinator
from sparkdl.distributed.driver.coordinator import GONE, Coordinator
from sparkdl.distributed.protocol import wire
from sparkdl.distributed.protocol.messages import MessageKind
from sparkdl.distributed.worker import link as link_module
from sparkdl.distributed.worker.link import DriverConnection
from sparkdl.errors import TrainingError
from tests.support.ranks import SECRET, SOON_S, SilentConnections, on_ranks, tls_options

SIZE = 3
MAX_BYTES = 1 << 20
HEAD = struct.Struct("<4sIQ")  # magic, bytes of text, bytes of arrays
END = {"profile": None}  # all that a report of the kind "end" must hold

RUN = {"epoch": 0, "step": 3, "step_in_epoch": 3, "skipped": 0, "epoch_rows": 96, "epoch_seconds": 1.5}
STATE = {"params": np.zeros(4, np.float32), "metrics": np.zeros(3)}
GOOD = {  # what each kind of report must hold
    "hello": {"host": "here", "pid": 7},
    "steps": {"steps": [{"run": RUN, "logs": {"loss": 1.5, "lr": 1}}]},
    "state": {"run": RUN, "schedule": {}, "strategy": {"any": [None]}},
    "epoch": {
        "run": RUN, "schedule": {}, "strategy": {},
        "record": {"epoch": 1, "step": 3, "lr": 0.1, "seconds": 1.5, "samples_per_s": 64.0, "val_loss": None},
    },
    "end": {"profile": {"forward": {"seconds": 0.5, "calls": 3}}},
    MessageKind.SURVIVOR: {"run": RUN},
    "failed": {
        "kind": "OSError", "text": "", "traceback": "", "culprit": None,
        "own": True, "missing": False, "transient": True,
    },
    "gather": {"text": "x"},
}  # fmt: skip


def identity(rank: int, **changes: Any) -> RankCredentials:
    given = {"size": SIZE + 1, "job_id": "job", "attempt": 2, "secret": SECRET} | changes
    return RankCredentials.from_job_credentials(rank, **given)


def options(timeout_s: float = 30.0, **settings: Any) -> TransportOptions:
    return TransportOptions(timeout_s=timeout_s, interface="lo", **settings)


def links(driver: Coordinator, count: int = SIZE, timeout_s: float = 30.0, **settings: Any) -> list[DriverConnection]:
    chosen = options(timeout_s, connect_timeout_s=30.0, **settings)
    return on_ranks(count, lambda rank: DriverConnection.connect(("127.0.0.1", driver.port), identity(rank), chosen))


def next_report(driver: Coordinator, timeout_s: float = 30.0) -> coordinator.RankMessage:
    report = driver.receive_next_report(timeout_s)
    assert report is not None, f"nothing arrived within {timeout_s} s"
    return report


def in_thread(fn: Callable[[], Any]) -> Callable[[], Any]:
    """Start fn; the result joins it and returns what it returned or raised."""
    outcomes: list[Any] = []

    def run() -> None:
        try:
            outcomes.append(fn())
        except Exception as e:
            outcomes.append(e)

    thread = threading.Thread(target=run)
    thread.start()

    def result() -> Any:
        thread.join(100)
        assert outcomes, "the thread does not end"
        return outcomes[0]

    return result


def authenticate(sock: socket.socket, rank: int) -> None:
    """Connect as a rank, with the secret; the socket blocks afterwards."""
    stream = wrap_socket(sock, None, "127.0.0.1")
    handshake = Handshake(stream, client_handshake(identity(rank), ConnectionId(SIZE, 0)))
    while events := handshake.advance():
        stream.wait(events, 30.0)
    sock.setblocking(True)


def resources() -> tuple[int, int]:
    return threading.active_count(), len(os.listdir("/proc/self/fd"))


@pytest.fixture(autouse=True)
def _check_for_leaks() -> Iterator[None]:
    before = resources()
    yield
    deadline = time.monotonic() + SOON_S
    while (leaked := any(np.greater(resources(), before))) and time.monotonic() < deadline:
        time.sleep(0.01)  # threads of rejected connections exit asynchronously
    assert not leaked


@pytest.fixture
def driver() -> Iterator[Coordinator]:
    with Coordinator(identity(SIZE), options(), MAX_BYTES) as server:
        yield server


class TestMessages:
    @pytest.mark.parametrize("encrypted", [False, True], ids=["plain", "tls"])
    def test_arrays_and_values_round_trip(self, encrypted: bool) -> None:
        arrays = {name: np.arange(6).astype(name).reshape(2, 3) for name in sorted(wire._DTYPES)}
        arrays |= {
            "not finite": np.array([np.nan, np.inf, -np.inf, -0.0]),
            "empty": np.zeros((0, 4), np.float32),
            "scalar": np.array(2.5),
            "every other": np.arange(10.0)[::2],
            "transposed": np.arange(6.0).reshape(2, 3).T,
            "large": np.arange(1 << 16, dtype=np.float64),
        }
        data = END | {
            "text": "ä\n",
            "nan": float("nan"),
            "inf": float("-inf"),
            "none": None,
            "nested": {"list": [1, 2.5]},
        }
        tls = tls_options() if encrypted else {}
        with Coordinator(identity(SIZE), options(**tls), MAX_BYTES) as driver, links(driver, 1, **tls)[0] as link:
            link.send("end", data, arrays)
            rank, message = next_report(driver)
        assert (rank, message.kind) == (0, "end")
        assert np.isnan(message.data["nan"])
        assert {**message.data, "nan": 0} == {**data, "nan": 0}
        assert list(message.arrays) == list(arrays)
        for name, sent in arrays.items():
            got = message.arrays[name]
            assert (got.dtype, got.shape, got.tobytes()) == (sent.dtype, sent.shape, sent.tobytes()), name
            assert got.flags.writeable

    def test_reports_stay_ordered_and_replies_reach_only_their_rank(self, driver: Coordinator) -> None:
        with ExitStack() as stack:
            first, second = (stack.enter_context(link) for link in links(driver, 2))
            for i in range(50):
                second.send("end", END | {"i": i})
            assert [next_report(driver).message.data["i"] for _ in range(50)] == list(range(50))
            assert driver.send(1, "go", {"stop": "enough"})
            assert second.receive() == ("go", {"stop": "enough"}, {})
            assert first.poll() is None
            assert not driver.send(2, "go")

    def test_poll_does_not_block(self, driver: Coordinator) -> None:
        (link,) = links(driver, 1)
        with link:
            assert link.poll() is None
            driver.send(0, "stop", {"stop": "so"})
            deadline = time.monotonic() + SOON_S
            while (message := link.poll()) is None and time.monotonic() < deadline:
                time.sleep(0.01)
            assert message is not None
            assert message.data == {"stop": "so"}

    def test_rank_is_addressable_as_soon_as_it_is_connected(
        self, driver: Coordinator, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """Also where the driver is late to act on the end of the handshake."""

        def slowly(self: Coordinator, handshake: Any) -> None:
            time.sleep(0.3)
            add(self, handshake)

        add = Coordinator._register_worker_connection
        monkeypatch.setattr(Coordinator, "_register_worker_connection", slowly)
        with links(driver, 1)[0] as link:
            assert driver.send(0, "stop", {"stop": "so"})
            assert link.receive().data == {"stop": "so"}

    @pytest.mark.parametrize("encrypted", [False, True], ids=["plain", "tls"])
    def test_repeated_allgathers_reach_all_ranks(self, encrypted: bool) -> None:
        tls = tls_options() if encrypted else {}
        with Coordinator(identity(SIZE), options(**tls), MAX_BYTES) as driver, ExitStack() as stack:
            ends = [stack.enter_context(link) for link in links(driver, **tls)]
            for turn in range(3):
                texts = on_ranks(SIZE, lambda rank, turn=turn: ends[rank].allgather(f"{turn} of {rank}"))
                assert texts == [[f"{turn} of {rank}" for rank in range(SIZE)]] * SIZE

    def test_stop_request_during_an_allgather_is_delivered_afterwards(self, driver: Coordinator) -> None:
        with ExitStack() as stack:
            ends = [stack.enter_context(link) for link in links(driver)]
            driver.send(0, "stop", {"stop": "interrupted"})
            assert on_ranks(SIZE, lambda rank: ends[rank].allgather("x")) == [["x"] * SIZE] * SIZE
            assert ends[0].poll().data == {"stop": "interrupted"}

    def test_heartbeats_do_not_corrupt_messages(self, driver: Coordinator, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(link_module, "DRIVER_HEARTBEATS", 5000)  # one a millisecond
        (link,) = links(driver, 1)
        with link:
            for i in range(100):
                link.send("end", END | {"i": i}, {"a": np.full(3000, float(i))})
            for i in range(100):
                _, message = next_report(driver)
                assert message.data["i"] == i
                assert (message.arrays["a"] == i).all()


class TestRefusals:
    """Clients that are not ranks of this attempt are rejected and logged without affecting the ranks."""

    @pytest.fixture(autouse=True)
    def _the_others_are_unharmed(self, driver: Coordinator, caplog: pytest.LogCaptureFixture) -> Iterator[None]:
        with ExitStack() as stack:
            ends = [stack.enter_context(link) for link in links(driver, 2)]
            with caplog.at_level(logging.WARNING):
                yield
            for rank, link in enumerate(ends):
                link.send("end", END)
                assert next_report(driver) == (rank, ("end", END, {}))
            (third,) = [
                DriverConnection.connect(("127.0.0.1", driver.port), identity(2), options(connect_timeout_s=30.0))
            ]
            with third:
                assert on_ranks(3, lambda rank: [*ends, third][rank].allgather(str(rank))) == [["0", "1", "2"]] * 3

    def refused(self, caplog: pytest.LogCaptureFixture, why: str) -> None:
        deadline = time.monotonic() + SOON_S
        while why not in caplog.text and time.monotonic() < deadline:
            time.sleep(0.01)
        assert why in caplog.text
        assert "the coordinator refused a connection from 127.0.0.1 port" in caplog.text

    def connected(self, driver: Coordinator) -> socket.socket:
        return socket.create_connection(("127.0.0.1", driver.port), 5)

    def test_http_request_is_rejected(self, driver: Coordinator, caplog: pytest.LogCaptureFixture) -> None:
        with self.connected(driver) as sock:
            sock.sendall(b"GET / HTTP/1.1\r\n".ljust(1 << 12, b"x"))
            self.refused(caplog, "greeting of version 2; got 474554202f204854")

    def test_immediate_disconnect_is_logged(self, driver: Coordinator, caplog: pytest.LogCaptureFixture) -> None:
        self.connected(driver).close()
        self.refused(caplog, "connection closed by the peer")

    @pytest.mark.parametrize(
        ("changes", "why"),
        [
            ({"secret": SECRET[::-1]}, "wrong secret from a client that claims to be rank 2"),
            ({"attempt": 1}, "attempt 1 of this job; this is attempt 2"),
            ({"job_id": "another"}, "another job"),
            ({"rank": 0}, "rank 0 is connected already"),
            ({"rank": 3}, "rank 3 tried to reach rank 3"),
        ],
        ids=["secret", "stale attempt", "job", "taken rank", "the driver's own rank"],
    )
    def test_wrong_credentials_are_rejected(
        self, driver: Coordinator, caplog: pytest.LogCaptureFixture, changes: dict[str, Any], why: str
    ) -> None:
        rank = changes.pop("rank", 2)
        with pytest.raises(TrainingError, match=f"rank {rank} cannot reach the driver at 127.0.0.1 port {driver.port}"):
            DriverConnection.connect(
                ("127.0.0.1", driver.port), identity(rank, **changes), options(connect_timeout_s=0.1)
            )
        self.refused(caplog, why)

    def test_replayed_handshake_is_rejected(self, driver: Coordinator, caplog: pytest.LogCaptureFixture) -> None:
        dialer = client_handshake(identity(2), ConnectionId(SIZE, 0))
        hello, nonce_bytes = next(dialer)
        with Coordinator(identity(SIZE), options(), MAX_BYTES) as other, self.connected(other) as sock:
            sock.sendall(hello)
            proof, _ = dialer.send(sock.recv(nonce_bytes, socket.MSG_WAITALL))
            sock.sendall(proof)
            assert sock.recv(32, socket.MSG_WAITALL)  # it was let in there
        with self.connected(driver) as sock:
            sock.sendall(hello + proof)
            self.refused(caplog, "wrong secret from a client that claims to be rank 2")

    def test_slow_handshake_times_out(
        self, driver: Coordinator, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(handshake_module, "HANDSHAKE_S", 0.3)
        hello, _ = next(client_handshake(identity(2), ConnectionId(SIZE, 0)))
        with self.connected(driver) as sock:
            for byte in hello:
                try:
                    sock.sendall(bytes([byte]))
                except OSError:
                    break
                time.sleep(0.02)
            self.refused(caplog, "no answer within 0.3 s")

    def test_rejection_log_is_capped(self, driver: Coordinator, caplog: pytest.LogCaptureFixture) -> None:
        for _ in range(3 * MAX_REFUSALS):
            with self.connected(driver) as sock, suppress(ConnectionResetError):
                sock.sendall(b"x" * 200)
                assert sock.recv(1) == b""
        assert caplog.text.count("refused a connection") == MAX_REFUSALS


def test_idle_connections_do_not_lock_ranks_out(driver: Coordinator) -> None:
    """More than may be open at once, each of which connects again as soon as it is closed."""
    with SilentConnections(("127.0.0.1", driver.port), 2 * MIN_UNKNOWN), ExitStack() as stack:
        patient = options(connect_timeout_s=100.0)
        ends = on_ranks(
            SIZE, lambda rank: DriverConnection.connect(("127.0.0.1", driver.port), identity(rank), patient)
        )
        for link in ends:
            stack.enter_context(link)
        assert on_ranks(SIZE, lambda rank: ends[rank].allgather(str(rank))) == [["0", "1", "2"]] * SIZE


def encode_header(kind: Any, data: Any, arrays: Any, array_bytes: int) -> bytes:
    text = json.dumps([kind, data, arrays]).encode()
    return HEAD.pack(b"SDLc", len(text), array_bytes) + text


class TestMalformedMessages:
    """An authenticated rank that sends an invalid message is disconnected without affecting the others."""

    @pytest.mark.parametrize(
        ("sent", "why"),
        [
            (b"\xff" * 64, "begins with"),
            (HEAD.pack(b"SDLc", wire.MAX_TEXT_BYTES + 1, 0), "at most 67,108,864"),
            (HEAD.pack(b"SDLc", 2, MAX_BYTES + 1), r"announces 2 \+ 1,048,577 bytes"),
            (HEAD.pack(b"SDLc", 4, 0) + b"{]{]", "cannot be read"),
            (HEAD.pack(b"SDLc", 1 << 16, 0) + b"[" * (1 << 16), "cannot be read"),
            (HEAD.pack(b"SDLc", 2, 0) + b"[]", "cannot be read"),
            (encode_header("state", {}, [["a", "float64", [2]]], 8), "does not match its array shapes"),
            (encode_header("state", {}, [["a", "float64", [1]]] * 2, 16), "cannot be read"),
            (encode_header("state", {}, [["a", "object", [1]]], 8), "unsupported array dtype 'object'"),
            (encode_header("state", {}, [["a", "float64", [-1]]], 8), r"shape \[-1\]"),
            (encode_header("state", {}, [["a", "float64", [1.5]]], 8), r"shape \[1\.5\]"),
            (encode_header("state", {}, [["a", "float64", 1]], 8), "cannot be read"),
            (encode_header("state", {}, [["a", "uint8", [1 << 40]]], 8), "does not match its array shapes"),
            (encode_header("state", {}, [["a", "uint8", [1 << 62, 0]]], 0), "unsupported array dtype"),
            (encode_header("state", {}, [["a", "uint8", [1 << 40, 1 << 40, 0]]], 0), "unsupported array dtype"),
            (
                encode_header("state", {}, [[str(i), "uint8", [MAX_BYTES]] for i in range(1000)], 8),
                "does not match its array shapes",
            ),
            (encode_header("state", [], [], 0), "cannot be read"),
            (encode_header(7, {}, [], 0), "cannot be read"),
            (encode_header("gather", {}, [], 0), "gather has no 'text'"),
        ],
        ids=[
            "garbage",
            "long text",
            "long arrays",
            "no JSON",
            "deep JSON",
            "no message",
            "bytes that do not match",
            "one name twice",
            "objects",
            "negative shape",
            "broken shape",
            "no shape",
            "an endless array",
            "an empty array with an endless axis",
            "an empty array with endless axes",
            "many long arrays",
            "data of another kind",
            "no kind",
            "a gathering without text",
        ],
    )
    def test_malformed_message_closes_the_connection(self, driver: Coordinator, sent: bytes, why: str) -> None:
        (link,) = links(driver, 1)
        with link, socket.create_connection(("127.0.0.1", driver.port), 5) as sock:
            authenticate(sock, 1)
            sock.sendall(sent)
            rank, message = next_report(driver)
            assert (rank, message.kind) == (1, GONE)
            assert re.search(why, message.data["reason"])
            assert "a message from rank 1 " in message.data["reason"]
            link.send("end", END)
            assert next_report(driver).rank == 0

    @pytest.mark.parametrize(
        ("kind", "changes", "why"),
        [
            ("gossip", {}, "unknown message kind 'gossip'"),
            (GONE, {}, "unknown message kind 'gone'"),
            ("hello", {"pid": "7"}, "hello.pid is '7', not int"),
            ("hello", {"host": None}, "hello.host is None, not str"),
            ("steps", {"steps": None}, "steps.steps must be a list"),
            ("steps", {"steps": [{"run": RUN, "logs": {}}, {"run": RUN}]}, r"steps.steps\[1\] has no 'logs'"),
            ("steps", {"steps": [{"run": RUN, "logs": {"loss": "x"}}]}, r"logs.loss is 'x', not float"),
            ("state", {"run": {**RUN, "epoch": 1.5}}, "state.run.epoch is 1.5, not int"),
            ("state", {"schedule": [1]}, "state.schedule must be a mapping"),
            ("epoch", {"record": {}}, "epoch.record has no 'epoch'"),
            ("end", {"profile": {"forward": 3}}, "end.profile.forward must be a mapping"),
            (MessageKind.SURVIVOR, {"run": {}}, "survivor.run has no 'epoch'"),
            ("failed", {"own": "yes"}, "failed.own is 'yes', not bool"),
            ("gather", {"text": 3}, "gather.text is 3, not str"),
        ],
    )
    def test_schema_violation_closes_the_connection(
        self, driver: Coordinator, kind: str, changes: dict[str, Any], why: str
    ) -> None:
        """Well formed messages of a rank that has the secret; without the changes all of them are accepted."""
        good = GOOD.get(kind, {})
        with links(driver, 1)[0] as link:
            if kind in GOOD and kind != "gather":
                link.send(kind, good, STATE)
                assert next_report(driver).message.kind == kind
            link.send(kind, {**good, **changes}, STATE)
            rank, message = next_report(driver)
        assert (rank, message.kind) == (0, GONE)
        assert re.search(f"a message from rank 0 is malformed: .*{why}", message.data["reason"])

    @pytest.mark.parametrize(
        ("arrays", "why"),
        [
            ({"metrics": np.zeros(3)}, "state has no array 'params'"),
            (
                STATE | {"params": np.zeros(3, np.float32)},
                r"of float32 and shape \(3,\), not float32 and \(4,\)",
            ),
            (STATE | {"params": np.zeros(4)}, r"of float64 and shape \(4,\), not float32 and \(4,\)"),
            ({"metrics": np.zeros(3), "params[rows]": np.zeros(2)}, r"of float64 and shape \(2,\), not float32"),
        ],
        ids=["none", "shape", "dtype", "rows"],
    )
    def test_state_with_wrong_arrays_closes_the_connection(self, arrays: dict[str, Any], why: str) -> None:
        with Coordinator(identity(SIZE), options(), MAX_BYTES, STATE) as driver, links(driver, 1)[0] as link:
            link.send("state", GOOD["state"], STATE)
            assert next_report(driver).message.kind == "state"
            link.send("state", GOOD["state"], {"metrics": np.zeros(3), "params[rows]": np.zeros(2, np.float32)})
            assert next_report(driver).message.kind == "state"
            link.send("state", GOOD["state"], arrays)
            assert re.search(why, next_report(driver).message.data["reason"])


class TestTimeouts:
    @pytest.mark.long
    def test_rank_without_heartbeats_is_reported_gone(self) -> None:
        with Coordinator(identity(SIZE), options(2.0), MAX_BYTES) as driver, ExitStack() as stack:
            stack.enter_context(links(driver, 1, timeout_s=0.3)[0])
            authenticate(stack.enter_context(socket.create_connection(("127.0.0.1", driver.port))), 1)
            rank, message = next_report(driver)
            assert (rank, message.kind, message.data["reason"]) == (1, GONE, "no heartbeat for 2 s")
            assert driver.receive_next_report(0.7) is None  # rank 0 is idle but sends heartbeats

    def test_closed_link_is_reported_gone(self, driver: Coordinator) -> None:
        (link,) = links(driver, 1)
        link.close()
        link.close()
        assert next_report(driver) == (0, (GONE, {"reason": "connection closed by the peer"}, {}))

    def test_rank_detects_a_driver_without_heartbeats(self) -> None:
        with Coordinator(identity(SIZE), options(60.0), MAX_BYTES) as driver, ExitStack() as stack:
            link = stack.enter_context(links(driver, 1, timeout_s=0.5)[0])
            with pytest.raises(TrainingError, match=r"rank 0 has lost the driver: it has been silent for 0\.5 s"):
                link.receive()

    @pytest.mark.long
    def test_rank_waits_for_a_busy_driver(self) -> None:
        """The reply takes longer than the timeout, but heartbeats keep arriving."""
        with Coordinator(identity(SIZE), options(3.0), MAX_BYTES) as driver, links(driver, 1, timeout_s=3.0)[0] as link:
            answer = in_thread(link.receive)
            time.sleep(3.5)
            driver.send(0, "go", {"stop": None})
            assert answer().kind == "go"

    def test_rank_detects_a_closed_coordinator(self) -> None:
        driver = Coordinator(identity(SIZE), options(), MAX_BYTES)
        (link,) = links(driver, 1)
        with link:
            answer = in_thread(link.receive)
            driver.close()
            driver.close()
            error = answer()
            assert isinstance(error, TrainingError)
            assert "rank 0 has lost the driver: connection closed by the peer" in str(error)
            with pytest.raises(TrainingError, match="lost the driver"):
                for _ in range(100):
                    link.send("steps")  # the first may still find room
                    time.sleep(0.01)

    def test_unreachable_driver_error_names_the_address(self) -> None:
        with socket.socket() as sock:
            sock.bind(("127.0.0.1", 0))
            port = sock.getsockname()[1]
            with pytest.raises(TrainingError, match=f"cannot reach the driver at 127.0.0.1 port {port}.*driver.host"):
                DriverConnection.connect(("127.0.0.1", port), identity(0), options(connect_timeout_s=0.7))

    def test_rank_retries_until_the_driver_listens(self) -> None:
        with socket.socket() as sock:
            sock.bind(("127.0.0.1", 0))
            port = sock.getsockname()[1]
        found = in_thread(
            lambda: DriverConnection.connect(("127.0.0.1", port), identity(0), options(connect_timeout_s=30.0))
        )
        time.sleep(0.5)
        with Coordinator(identity(SIZE), options(port_range=(port, port)), MAX_BYTES):
            found().close()


class TestAbort:
    @pytest.mark.parametrize("waits", ["an answer", "the others"])
    def test_abort_reaches_waiting_ranks(self, driver: Coordinator, waits: str) -> None:
        with ExitStack() as stack:
            ends = [stack.enter_context(link) for link in links(driver)]
            answers = [
                in_thread(link.receive if waits == "an answer" else lambda link=link: link.allgather("x"))
                for link in ends[:2]
            ]
            time.sleep(0.1)
            driver.abort(2, "rank 2 failed: it fell")
            for rank, answer in enumerate(answers):
                error = answer()
                assert isinstance(error, PeerAborted)
                assert (error.rank, error.culprit) == (rank, 2)
                assert "rank 2 failed: it fell" in str(error)
            assert ends[2].poll() is None

    def test_abort_fails_a_later_allgather(self, driver: Coordinator) -> None:
        (link,) = links(driver, 1)
        with link:
            driver.abort(1, "rank 1 failed")
            with pytest.raises(PeerAborted, match="rank 1 failed"):
                link.allgather("x")

    def test_abort_reaches_ranks_that_connect_later(self, driver: Coordinator) -> None:
        driver.abort(1, "rank 1 failed")
        ends = links(driver, 2)
        with ends[0], ends[1]:
            error = in_thread(ends[0].receive)()
            assert isinstance(error, PeerAborted)
            assert "rank 1 failed" in str(error)
            assert ends[1].poll() is None
