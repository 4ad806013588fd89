"""Authenticate many connections concurrently in one thread, even during a flood of unrelated connections."""

from __future__ import annotations

import errno
import logging
import selectors
import socket
import time
from collections import Counter
from collections.abc import Callable

from sparkdl._base.logs import inform
from sparkdl._base.resources import is_out_of_descriptors
from sparkdl.comm.transport.auth import AUTHENTICATED, ConnectionId, Frames, HandshakeRejected
from sparkdl.comm.transport.stream import Stream, Tls, wrap_socket
from sparkdl.comm.transport.wake_event import WakeEvent

log = logging.getLogger(__name__)


HANDSHAKE_S = 5.0  # time limit for authenticating one connection
MIN_UNKNOWN = 256  # cap on unauthenticated connections, raised to four per expected connection in large jobs
MAX_ACCEPTED = 64  # accepts per iteration, so that open handshakes are not starved
CLOSED_AT_ONCE = 16  # evict 1/16 of the cap at a time, to amortize the selection
MAX_REFUSALS = 10  # rejected connections beyond this number are counted but not logged
NO_DESCRIPTORS = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)
PAUSE_S = 0.05


class Handshake[T]:
    """The non-blocking authentication of one connection. Call `advance` whenever its socket is ready.

    Attributes:
        connection: Target of an outgoing connection, or None for an incoming one.
        address: Remote address of an incoming connection.
        received: Number of frames accepted from the other end.
        error: Cause of the failure of an outgoing handshake.
        result: The outcome of a successful handshake, as returned by the protocol generator `frames`.
    """

    result: T

    def __init__(
        self,
        stream: Stream,
        frames: Frames[T],
        connection: ConnectionId | None = None,
        address: tuple[str, int] = ("", 0),
    ) -> None:
        self.stream, self.connection, self.address = stream, connection, address
        self.deadline = time.monotonic() + HANDSHAKE_S
        self.received = 0
        self.error: Exception | None = None
        self._frames = frames
        self._outgoing, wanted = next(frames)
        self._incoming = memoryview(bytearray(wanted))
        self._filled = 0
        self._secured = False

    def advance(self) -> int:
        """Send and receive as much of the handshake as possible without blocking.

        Return the selector events to wait for, or 0 once the handshake is complete.

        A failed handshake raises OSError or HandshakeRejected.
        """
        if not self._secured:
            if waiting := self.stream.advance_connection_setup():
                return waiting
            self._secured = True
        while True:
            if self._outgoing:
                if not (count := self.stream.write(memoryview(self._outgoing))):
                    return selectors.EVENT_WRITE
                self._outgoing = self._outgoing[count:]
            elif self._filled < len(self._incoming):
                if not (count := self.stream.read(self._incoming[self._filled :])):
                    return selectors.EVENT_READ
                self._filled += count
            else:
                try:
                    self._outgoing, wanted = self._frames.send(bytes(self._incoming))
                except StopIteration as end:
                    self.result = end.value
                    return 0
                self._incoming, self._filled = memoryview(bytearray(wanted)), 0
                self.received += 1

    def close(self) -> None:
        """Abort the handshake and close the connection."""
        self._frames.close()
        self.stream.close()


class HandshakeEventLoop[T]:
    """An event loop for the handshakes of incoming and outgoing connections.

    The number of unauthenticated connections is limited. To make room, the loop first closes connections that have sent
    no valid opening message. It prefers the oldest ones from the address with the most connections. A real rank sends
    its opening message immediately, so idle connections cannot lock it out.

    Args:
        name: Name of this end in log messages.
        listener: Listening socket.
        tls: Factory of TLS contexts, or None for plain TCP.
        respond: Creates the server side of the handshake for an incoming connection.
        expected: Number of connections that the job needs.
    """

    def __init__(
        self, name: str, listener: socket.socket, tls: Tls | None, respond: Callable[[], Frames[T]], expected: int
    ) -> None:
        self._name, self._listener, self._tls, self._respond = name, listener, tls, respond
        self._limit = max(MIN_UNKNOWN, 4 * expected)
        self._open: dict[Handshake[T], None] = {}  # in order of their beginning, and so of their deadlines
        self._refused = 0
        self._selector = selectors.DefaultSelector()
        self._selector.register(listener, selectors.EVENT_READ)

    def wake_on(self, event: WakeEvent) -> None:
        """Make `advance` return whenever `event` is set. The caller clears it."""
        self._selector.register(event, selectors.EVENT_READ, event)

    def start_outgoing_handshake(
        self, sock: socket.socket, host: str, connection: ConnectionId, frames: Frames[T]
    ) -> None:
        """Start authenticating an outgoing connection. `frames` generates the handshake's messages."""
        handshake = Handshake(wrap_socket(sock, self._tls, host), frames, connection)
        self._open[handshake] = None
        self._selector.register(handshake.stream, selectors.EVENT_WRITE, handshake)

    def advance(self, deadline: float) -> list[Handshake[T]]:
        """Wait for socket events until `deadline` (monotonic) at the latest, and advance the ready handshakes.

        Return the completed handshakes, whose streams now belong to the caller, and the failed outgoing ones.
        Raise OSError if the process has no descriptor left for a connection, and none to free.
        """
        finished_handshakes: list[Handshake[T]] = []
        oldest = next(iter(self._open), None)
        alarm = deadline if oldest is None else min(deadline, oldest.deadline)
        for key, _ in self._selector.select(max(0.0, alarm - time.monotonic())):
            if key.data is None:
                self._accept_connections(finished_handshakes)
            elif key.data in self._open:
                self._advance_handshake(key.data, finished_handshakes)
        now = time.monotonic()
        for handshake in [each for each in self._open if each.deadline <= now]:
            timeout = TimeoutError(f"no answer within {HANDSHAKE_S:g} s")
            self._close_failed_handshake(handshake, timeout, finished_handshakes)
        return finished_handshakes

    def reject_connection(self, handshake: Handshake[T], error: Exception) -> None:
        """Close an incoming connection and log the reason."""
        handshake.close()
        self._log_rejection(f"{handshake.address[0]} port {handshake.address[1]}", error)

    def close(self) -> None:
        """Abort all unfinished handshakes. The listening socket stays open. Idempotent."""
        for handshake in self._open:
            self._selector.unregister(handshake.stream)
            handshake.close()
        self._open.clear()
        self._selector.close()
        if self._refused > MAX_REFUSALS:
            inform(log, "%s refused %d connections in all", self._name, self._refused)
        self._refused = 0

    def _accept_connections(self, finished_handshakes: list[Handshake[T]]) -> None:
        for _ in range(MAX_ACCEPTED):
            try:
                sock, address = self._listener.accept()
            except BlockingIOError:
                return
            except OSError as error:  # no descriptors left, a connection that has ended already, or a closed listener
                if error.errno in NO_DESCRIPTORS:
                    if not self._evict_pending_connections(finished_handshakes):
                        if is_out_of_descriptors(error) and not self._open and not finished_handshakes:
                            raise
                        time.sleep(PAUSE_S)
                    self._log_rejection("an unknown address", error)
                return
            if len(self._open) >= self._limit:
                self._evict_pending_connections(finished_handshakes)
            handshake = Handshake(wrap_socket(sock, self._tls, None), self._respond(), address=address[:2])
            self._open[handshake] = None
            self._selector.register(handshake.stream, selectors.EVENT_READ, handshake)
            self._advance_handshake(handshake, finished_handshakes)  # its greeting may be there

    def _evict_pending_connections(self, finished_handshakes: list[Handshake[T]]) -> bool:
        """Close the unauthenticated connections least likely to be from this job. Return False if there are none."""
        unknown = [each for each in self._open if each.connection is None and each.received < AUTHENTICATED]
        unknown = [each for each in unknown if not each.received] or unknown
        if not unknown:
            return False
        by_address = Counter(each.address[0] for each in unknown)
        ((busiest, _),) = by_address.most_common(1)
        for each in [each for each in unknown if each.address[0] == busiest][: self._limit // CLOSED_AT_ONCE]:
            self._close_failed_handshake(each, HandshakeRejected("too many connections at once"), finished_handshakes)
        return True

    def _advance_handshake(self, handshake: Handshake[T], finished_handshakes: list[Handshake[T]]) -> None:
        try:
            events = handshake.advance()
        except (OSError, HandshakeRejected) as error:
            self._close_failed_handshake(handshake, error, finished_handshakes)
            return
        if events:
            self._selector.modify(handshake.stream, events, handshake)
        else:
            self._unregister_handshake(handshake)
            finished_handshakes.append(handshake)

    def _close_failed_handshake(
        self, handshake: Handshake[T], error: Exception, finished_handshakes: list[Handshake[T]]
    ) -> None:
        self._unregister_handshake(handshake)
        if handshake.connection is None:
            self.reject_connection(handshake, error)
        else:
            handshake.close()
            handshake.error = error
            finished_handshakes.append(handshake)

    def _unregister_handshake(self, handshake: Handshake[T]) -> None:
        self._selector.unregister(handshake.stream)
        del self._open[handshake]

    def _log_rejection(self, remote_address: str, error: Exception) -> None:
        self._refused += 1
        if self._refused <= MAX_REFUSALS:
            inform(log, "%s refused a connection from %s: %s", self._name, remote_address, error)
