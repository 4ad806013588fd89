"""The server on the Spark driver that workers connect to, to report progress and receive instructions.

Ranks also exchange their addresses here, because a barrier stage's `allGather` takes a second per call.
"""

from __future__ import annotations

import queue
import selectors
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, suppress
from types import TracebackType
from typing import Any, NamedTuple

from sparkdl._base.typing import Array
from sparkdl.comm.descriptors import find_descriptor_error
from sparkdl.comm.transport.addresses import listen
from sparkdl.comm.transport.auth import ConnectionId, HandshakeRejected, RankCredentials, server_handshake
from sparkdl.comm.transport.handshake import HANDSHAKE_S, Handshake, HandshakeEventLoop
from sparkdl.comm.transport.options import TransportOptions
from sparkdl.comm.transport.tls import get_tls_factory
from sparkdl.comm.transport.wake_event import WakeEvent
from sparkdl.distributed.protocol import messages
from sparkdl.distributed.protocol.wire import MessageConnection
from sparkdl.distributed.worker.link import DRIVER_HEARTBEATS

GONE = "gone"  # message kind that the coordinator generates when a connection ends
IDLE_S = 60.0
TICKS = 10  # checks for silent ranks per timeout_s
READS_PER_TURN = 64  # from one rank, so that a long message does not hold up the others


class RankMessage(NamedTuple):
    """A message together with the rank that sent it."""

    rank: int
    message: messages.Message


class Coordinator(AbstractContextManager["Coordinator"]):
    """Accept one authenticated connection per rank, queue the ranks' reports and relay their allgathers.

    Three threads accept connections, read all ranks' messages and send heartbeats, even while the driver's main thread
    is busy.

    Args:
        identity: The driver's identity, which is the last of size + 1 ranks.
        options: Network options.
        max_bytes: Maximum size of the arrays in one report.
        state: Arrays whose names, shapes and dtypes every reported state must match.
        schemas: Schemas of the reports, if they are not those of ranks that run the training loop.
        concurrent: Number of ranks that are connected at once, if workers come and go and each has a new rank.
    """

    def __init__(
        self,
        identity: RankCredentials,
        options: TransportOptions,
        max_bytes: int,
        state: Mapping[str, Array] | None = None,
        *,
        schemas: Mapping[str, messages.MessageSchema] | None = None,
        concurrent: int | None = None,
    ) -> None:
        self.size = identity.rank
        self._concurrent = concurrent or self.size
        self._identity, self._options, self._max_bytes = identity, options, max_bytes
        self._schemas = schemas or messages.build_rank_message_schemas(state or {})
        self._reports: queue.SimpleQueue[RankMessage | Exception] = queue.SimpleQueue()
        self._wires: dict[int, tuple[MessageConnection, threading.Lock]] = {}
        self._lock = threading.Lock()
        self._closed = threading.Event()
        self._texts: dict[int, str] = {}
        self._aborted: tuple[int | None, str] | None = None
        self._listener = listen(options)
        self.port: int = self._listener.getsockname()[1]
        self._unread: deque[tuple[int, tuple[int | None, str] | None]] = deque()  # new ranks, each with a due abort
        self._wake_reader = WakeEvent()
        loops = {"accept": self._accept_connections, "read": self._read_reports, "beat": self._send_heartbeats}
        self._threads = [self._start_thread(loop, name) for name, loop in loops.items()]

    def receive_next_report(self, timeout_s: float) -> RankMessage | None:
        """Return the next message from any worker, or None after `timeout_s` seconds.

        A connection that closes or times out produces a message of kind `GONE`. If one of the coordinator's threads
        has failed, its exception is raised here.
        """
        try:
            report = self._reports.get(timeout=timeout_s)
        except queue.Empty:
            return None
        if isinstance(report, Exception):
            raise report
        return report

    def send(
        self, rank: int, kind: str, data: Mapping[str, Any] | None = None, arrays: Mapping[str, Array] | None = None
    ) -> bool:
        """Send a message to a rank. Return False if the rank is not connected."""
        if rank not in self._wires:
            return False
        wire, lock = self._wires[rank]
        try:
            with lock:
                wire.send(messages.Message(kind, data or {}, arrays or {}), self._options.timeout_s)
        except OSError:
            return False
        return True

    def has_connected(self, rank: int) -> bool:
        """Return whether a rank has connected, even if it has left since."""
        return rank in self._wires

    def disconnect(self, rank: int) -> None:
        """End a rank's connection, if it has one. A message of kind `GONE` follows."""
        if rank in self._wires:
            self._wires[rank][0].shutdown()

    def release(self, rank: int) -> None:
        """Close the socket of a rank that is `GONE`. The rank still cannot connect again."""
        wire, lock = self._wires[rank]
        with lock:
            wire.close()

    def abort(self, culprit: int | None, reason: str) -> None:
        """Tell all ranks, including any that connect later, that `culprit` (None: the driver) has failed."""
        with self._lock:
            self._aborted, present = (culprit, reason), list(self._wires)
        for rank in present:
            self._send_abort(rank, culprit, reason)

    def close(self) -> None:
        """Close all connections and stop all threads. Idempotent."""
        self._closed.set()
        with self._lock:
            with suppress(OSError):  # it is closed already
                self._listener.shutdown(socket.SHUT_RDWR)  # wakes the thread that accepts
            wires = list(self._wires.values())
            threads = self._threads
            self._threads = []
        self._wake_reader.set()
        for wire, _ in wires:
            wire.shutdown()
        for thread in threads:
            thread.join()
        if threads:
            self._wake_reader.close()
            for wire, _ in wires:
                wire.close()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        self.close()

    def _start_thread(self, target: Callable[[], None], name: str) -> threading.Thread:
        def run() -> None:
            try:
                target()
            except Exception as error:  # of any kind: the fit cannot continue without this thread
                self._reports.put(find_descriptor_error(error) or error)

        thread = threading.Thread(target=run, name=f"sparkdl-coordinator-{name}", daemon=True)
        thread.start()
        return thread

    def _accept_connections(self) -> None:
        """Authenticate incoming connections until every rank is connected, then stop listening."""
        handshakes: HandshakeEventLoop[ConnectionId] = HandshakeEventLoop(
            "the coordinator",
            self._listener,
            get_tls_factory(self._options),
            lambda: server_handshake(self._identity, self._check_new_connection),
            self._concurrent,
        )
        try:
            while len(self._wires) < self.size and not self._closed.is_set():
                for handshake in handshakes.advance(time.monotonic() + IDLE_S):
                    try:
                        self._register_worker_connection(handshake)
                    except (OSError, HandshakeRejected) as e:
                        handshakes.reject_connection(handshake, e)
        finally:
            handshakes.close()
            with self._lock:
                self._listener.close()

    def _check_new_connection(self, connection: ConnectionId) -> None:
        if connection.peer in self._wires or connection.stream:
            raise HandshakeRejected(
                f"rank {connection.peer} is connected already; the driver accepts one connection per rank"
            )

    def _register_worker_connection(self, handshake: Handshake[ConnectionId]) -> None:
        """Register an authenticated rank, pass it to the reader thread and send it a first heartbeat."""
        rank = handshake.result.peer
        self._check_new_connection(handshake.result)
        wire = MessageConnection(handshake.stream, f"rank {rank}", self._schemas, self._max_bytes)
        sending = threading.Lock()
        with sending:
            with self._lock:
                if self._closed.is_set():
                    raise HandshakeRejected(f"rank {rank} cannot connect: the driver has stopped accepting workers")
                self._wires[rank] = (wire, sending)
                self._unread.append((rank, self._aborted))
            self._wake_reader.set()
            with suppress(OSError):  # the thread that reads reports it
                wire.send(messages.Message(messages.ALIVE), HANDSHAKE_S)

    def _read_reports(self) -> None:
        """Queue each worker's messages until its connection ends, then queue a disconnection notice (`GONE`)."""
        timeout_s = self._options.timeout_s
        silent_ticks: dict[int, int] = {}  # by connected rank; a pause of this thread counts as one tick
        next_tick = 0.0
        busy: set[int] = set()  # ranks with more to read, which TLS may hide from the selector

        def disconnect(rank: int, reason: str) -> None:
            wire, _ = self._wires[rank]
            del silent_ticks[rank]
            selector.unregister(wire)
            wire.shutdown()
            self._reports.put(RankMessage(rank, messages.Message(GONE, {"reason": reason})))

        with selectors.DefaultSelector() as selector:
            selector.register(self._wake_reader, selectors.EVENT_READ)
            while not self._closed.is_set():
                while self._unread:
                    rank, abort = self._unread.popleft()
                    selector.register(self._wires[rank][0], selectors.EVENT_READ, rank)
                    silent_ticks[rank] = 0
                    if abort is not None:
                        self._send_abort(rank, *abort)
                events = selector.select(0 if busy else max(0.0, next_tick - time.monotonic()))
                self._wake_reader.clear()
                ready = busy.union(key.data for key, _ in events if key.data is not None)
                busy = set()
                for rank in ready:
                    silent_ticks[rank] = 0
                    try:
                        if self._read_from_rank(rank):
                            busy.add(rank)
                    except OSError as e:
                        disconnect(rank, str(e))
                if time.monotonic() >= next_tick:
                    next_tick = time.monotonic() + timeout_s / TICKS
                    for rank in list(silent_ticks):
                        silent_ticks[rank] += 1
                        if silent_ticks[rank] > TICKS:
                            disconnect(rank, f"no heartbeat for {timeout_s:g} s")

    def _read_from_rank(self, rank: int) -> bool:
        """Handle what a rank has sent, without waiting for more. Return whether more may have arrived already."""
        wire = self._wires[rank][0]
        for _ in range(READS_PER_TURN):
            count, message = wire.read_some()
            if not count:
                return False
            if message is None or message.kind == messages.ALIVE:
                continue
            if message.kind == messages.GATHER:
                self._relay_allgather(rank, message.data["text"])
            else:
                self._reports.put(RankMessage(rank, message))
        return True

    def _send_abort(self, rank: int, culprit: int | None, reason: str) -> None:
        if rank != culprit:
            self.send(rank, messages.ABORT, {"culprit": culprit, "reason": reason})

    def _relay_allgather(self, rank: int, contribution: str) -> None:
        """Record a rank's allgather contribution, and send the result to all ranks once it is complete."""
        with self._lock:
            self._texts[rank] = contribution
            if len(self._texts) < self.size:
                return
            texts, self._texts = [self._texts[r] for r in range(self.size)], {}
        for peer in range(self.size):
            self.send(peer, messages.GATHER, {"texts": texts})

    def _send_heartbeats(self) -> None:
        while not self._closed.wait(self._options.timeout_s / DRIVER_HEARTBEATS):
            for rank in list(self._wires):
                wire, lock = self._wires[rank]
                if lock.acquire(blocking=False):  # else another thread is sending something
                    try:
                        wire.send(messages.Message(messages.ALIVE), self._options.timeout_s)
                    except OSError:
                        pass  # the thread that reads reports it
                    finally:
                        lock.release()
