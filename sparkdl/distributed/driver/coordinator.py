"""The server on the Spark driver that workers connect to, to report progress and receive instructions."""

from __future__ import annotations

import logging
import queue
import socket
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from types import TracebackType
from typing import Any, NamedTuple

from typing_extensions import Self

from sparkdl._typing import Array
from sparkdl.comm.transport.addresses import listen
from sparkdl.comm.transport.auth import ConnectionId, HandshakeRejected, RankCredentials, server_handshake
from sparkdl.comm.transport.handshake import HANDSHAKE_S, Handshake, HandshakeEventLoop
from sparkdl.comm.transport.options import TransportOptions
from sparkdl.comm.transport.tls import get_tls_factory
from sparkdl.distributed.protocol.messages import ABORT, ALIVE, GATHER, Message, build_rank_message_schemas
from sparkdl.distributed.protocol.wire import MessageConnection
from sparkdl.distributed.worker.link import DRIVER_HEARTBEATS

__all__ = ["GONE", "Coordinator", "RankMessage"]

log = logging.getLogger(__name__)

GONE = "gone"  # message kind that the coordinator generates when a connection ends
IDLE_S = 60.0


class RankMessage(NamedTuple):
    """A message together with the rank that sent it."""

    rank: int
    message: Message


class Coordinator:
    """Accept one authenticated connection per rank, queue the ranks' reports and relay their allgathers.

    One thread per rank reads messages, and another sends heartbeats even while the driver's main thread is busy.

    Args:
        identity: The driver's identity, which is the last of size + 1 ranks.
        options: Network options.
        max_bytes: Maximum size of the arrays in one report.
        state: Arrays whose names, shapes and dtypes every reported state must match.
    """

    def __init__(
        self,
        identity: RankCredentials,
        options: TransportOptions,
        max_bytes: int,
        state: Mapping[str, Array] | None = None,
    ) -> None:
        self.size = identity.rank
        self._identity, self._options, self._max_bytes = identity, options, max_bytes
        self._schemas = build_rank_message_schemas(state or {})
        self._reports: queue.SimpleQueue[RankMessage] = queue.SimpleQueue()
        self._wires: dict[int, tuple[MessageConnection, threading.Lock]] = {}
        self._lock = threading.Lock()
        self._closed = threading.Event()
        self._texts: dict[int, str] = {}
        self._aborted: tuple[int | None, str] | None = None
        self._listener = listen(options)
        self.port: int = self._listener.getsockname()[1]
        self._threads: list[threading.Thread] = []
        self._start_thread(self._accept_connections, "accept")
        self._start_thread(self._send_heartbeats, "beat")

    def receive_next_report(self, timeout_s: float) -> RankMessage | None:
        """Return the next message from any worker, or None after `timeout_s` seconds.

        A connection that closes or times out produces a message of kind `GONE`.
        """
        try:
            return self._reports.get(timeout=timeout_s)
        except queue.Empty:
            return None

    def send(self, rank: int, kind: str, data: Mapping[str, Any] | None = None) -> bool:
        """Send a message to a rank. Return False if the rank is not connected."""
        if rank not in self._wires:
            return False
        wire, lock = self._wires[rank]
        try:
            with lock:
                wire.send(Message(kind, data or {}), self._options.timeout_s)
        except OSError:
            return False
        return True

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
            wires, threads = list(self._wires.values()), list(self._threads)
        for wire, _ in wires:
            wire.shutdown()
        for thread in threads:
            thread.join()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        self.close()

    def _start_thread(self, target: Callable[..., None], name: str, *args: Any) -> None:
        thread = threading.Thread(target=target, args=args, name=f"sparkdl-coordinator-{name}", daemon=True)
        self._threads.append(thread)
        thread.start()

    def _accept_connections(self) -> None:
        """Authenticate incoming connections until every rank is connected, then stop listening."""
        handshakes: HandshakeEventLoop[ConnectionId] = HandshakeEventLoop(
            "the coordinator",
            self._listener,
            get_tls_factory(self._options),
            lambda: server_handshake(self._identity, self._check_new_connection),
            self.size,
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
        """Register an authenticated rank, start its reader thread and send it a first heartbeat."""
        rank = handshake.result.peer
        self._check_new_connection(handshake.result)
        wire, sending = (
            MessageConnection(handshake.stream, f"rank {rank}", self._schemas, self._max_bytes),
            threading.Lock(),
        )
        with sending:
            with self._lock:
                if self._closed.is_set():
                    raise HandshakeRejected(f"rank {rank} cannot connect: the driver has stopped accepting workers")
                self._wires[rank], aborted = (wire, sending), self._aborted
                self._start_thread(self._read_rank_reports, f"rank-{rank}", rank, wire, aborted)
            with suppress(OSError):  # the thread that reads reports it
                wire.send(Message(ALIVE), HANDSHAKE_S)

    def _read_rank_reports(
        self, rank: int, wire: MessageConnection, pending_abort: tuple[int | None, str] | None
    ) -> None:
        """Queue a worker's messages until its connection ends, then queue a disconnection notice (`GONE`)."""
        if pending_abort is not None:
            self._send_abort(rank, *pending_abort)
        try:
            while True:
                message = wire.receive(self._options.timeout_s)
                if message.kind == GATHER:
                    self._relay_allgather(rank, message.data["text"])
                elif message.kind != ALIVE:
                    self._reports.put(RankMessage(rank, message))
        except OSError as e:
            silent = f"no heartbeat for {self._options.timeout_s:g} s"
            reason = silent if isinstance(e, TimeoutError) else str(e)
            self._reports.put(RankMessage(rank, Message(GONE, {"reason": reason})))
        finally:
            wire.close()

    def _send_abort(self, rank: int, culprit: int | None, reason: str) -> None:
        if rank != culprit:
            self.send(rank, ABORT, {"culprit": culprit, "reason": reason})

    def _relay_allgather(self, rank: int, contribution: str) -> None:
        """Record a rank's allgather contribution, and send the result to all ranks once it is complete."""
        with self._lock:
            self._texts[rank] = contribution
            if len(self._texts) < self.size:
                return
            texts, self._texts = [self._texts[r] for r in range(self.size)], {}
        for peer in range(self.size):
            self.send(peer, GATHER, {"texts": texts})

    def _send_heartbeats(self) -> None:
        while not self._closed.wait(self._options.timeout_s / DRIVER_HEARTBEATS):
            for rank in list(self._wires):
                wire, lock = self._wires[rank]
                if lock.acquire(blocking=False):  # else another thread is sending something
                    try:
                        wire.send(Message(ALIVE), self._options.timeout_s)
                    except OSError:
                        pass  # the thread that reads reports it
                    finally:
                        lock.release()
