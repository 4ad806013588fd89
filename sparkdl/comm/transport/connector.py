"""Establish a rank's connections in a single-threaded event loop.

In each pair, the higher rank connects to the lower one. A lower rank that needs a connection later asks the higher one
to call back, so two ranks never open it twice. Duplicate connections, and those with a wrong secret or from before a
restart, are logged and rejected without disturbing the others.
"""

from __future__ import annotations

import errno
import logging
import os
import random
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping

from sparkdl.comm.transport import auth
from sparkdl.comm.transport.addresses import get_address_family
from sparkdl.comm.transport.channel import Channel
from sparkdl.comm.transport.errors import RendezvousError
from sparkdl.comm.transport.handshake import Handshake, HandshakeEventLoop
from sparkdl.comm.transport.memory_sharing import accept_shared_memory, offer_shared_memory
from sparkdl.comm.transport.options import TransportOptions
from sparkdl.comm.transport.shared_memory import SharedMemoryChannel
from sparkdl.comm.transport.stream import Stream
from sparkdl.comm.transport.tcp import TcpChannel
from sparkdl.comm.transport.tls import get_tls_factory
from sparkdl.comm.transport.wake_event import WakeEvent

log = logging.getLogger(__name__)

FIRST_PAUSE_S, PAUSE_FACTOR, MAX_PAUSE_S = 0.25, 1.3, 3.0  # between attempts to connect to a peer
CALL_BACK = 0xFFFF  # stream index of a connection that only asks a higher rank to connect
IDLE_S = 60.0

Connected = tuple[auth.ConnectionId, SharedMemoryChannel | None]


class Connector:
    """Opens and authenticates the connections from one rank to its peers.

    Afterwards, the attribute `streams` holds the TCP connections and `memory` holds the shared-memory channels. Peers
    listed in `sharing` exchange data through shared memory, or over TCP if that cannot be set up.
    """

    def __init__(
        self,
        identity: auth.RankCredentials,
        listener: socket.socket,
        addresses: Mapping[int, tuple[str, int]],
        sharing: Iterable[int],
        wake_event: WakeEvent,
        options: TransportOptions,
    ) -> None:
        self.streams: dict[auth.ConnectionId, Stream] = {}
        self.memory: dict[int, SharedMemoryChannel] = {}
        self._identity, self._addresses, self._wake_event, self._options = identity, addresses, wake_event, options
        self._sharing = frozenset(sharing)
        self._wanted: set[int] = set()  # peers that are connected or being connected
        self._missing: set[auth.ConnectionId] = set()
        self._completed: list[int] = []  # peers whose connections are all open, until `take_connected` is called
        self._due: dict[auth.ConnectionId, float] = {}  # when to try next, for those that this rank begins
        self._attempts: dict[auth.ConnectionId, int] = {}
        self._errors: dict[int, str] = {}  # the latest error for each peer
        expected = len(addresses) * (1 + options.streams)
        self.handshakes: HandshakeEventLoop[Connected] = HandshakeEventLoop(
            f"rank {identity.rank}", listener, get_tls_factory(options), self._run_server_handshake, expected
        )

    def connect_to_peers(self, peers: Iterable[int] | None = None) -> None:
        """Connect within `connect_timeout_s`, or raise RendezvousError listing the missing peers.

        By default, connect to all ranks and stop accepting connections. Given `peers`, each of which must list this
        rank too, the others can still be connected later.
        """
        deadline = time.monotonic() + self._options.connect_timeout_s
        for peer in sorted(self._addresses if peers is None else peers):
            self._expect_peer(peer)
        try:
            while self._missing:
                if time.monotonic() >= deadline:
                    raise self.build_timeout_error(sorted({connection.peer for connection in self._missing}))
                self.advance(deadline)
        except BaseException:
            self.close()
            raise
        if peers is None:
            self.handshakes.close()

    def request_peer(self, peer: int) -> None:
        """Begin to connect to a peer that does not expect it, unless that has begun already."""
        if peer > self._identity.rank and peer not in self._wanted:
            self._due[auth.ConnectionId(peer, CALL_BACK)] = 0.0
        self._expect_peer(peer)

    def take_connected(self) -> list[tuple[int, Channel, Stream]]:
        """Hand over each newly connected peer, with its data channel and its control connection."""
        taken: list[tuple[int, Channel, Stream]] = []
        for peer in self._completed:
            control = self.streams.pop(auth.ConnectionId(peer, 0))
            data = [self.streams.pop(each) for each in sorted(self.streams) if each.peer == peer]
            taken.append((peer, TcpChannel(data) if data else self.memory.pop(peer), control))
        self._completed = []
        return taken

    def close(self) -> None:
        """Close all connections that have not been handed over."""
        self.handshakes.close()
        for stream in self.streams.values():
            stream.close()
        for channel in self.memory.values():
            channel.close()
        self.streams, self.memory = {}, {}

    def advance(self, deadline: float) -> None:
        """Open the connections that are due, and handle socket events until `deadline` (monotonic) at the latest."""
        now = time.monotonic()
        for connection in [each for each, at in self._due.items() if at <= now]:
            del self._due[connection]
            self._open_connection(connection)
        for handshake in self.handshakes.advance(min([deadline, *self._due.values()])):
            if handshake.error is None:
                self._register_connection(handshake)
            elif handshake.connection is not None:
                self._schedule_connection_retry(handshake.connection, handshake.error)

    def build_timeout_error(self, missing: list[int]) -> RendezvousError:
        """Explain why the ranks in `missing` are not connected."""
        reasons = [self._errors.get(peer, f"rank {peer} has not connected") for peer in missing[:3]]
        problem = f"not connected with ranks {missing} within {self._options.connect_timeout_s:.0f} s"
        return RendezvousError(f"{problem} ({'; '.join(reasons)})", rank=self._identity.rank, culprit=missing[0])

    def _expect_peer(self, peer: int) -> None:
        if peer not in self._wanted:
            self._wanted.add(peer)
            self._expect_streams(peer, range(1 if peer in self._sharing else 1 + self._options.streams))

    def _expect_streams(self, peer: int, streams: range) -> None:
        wanted = [auth.ConnectionId(peer, stream) for stream in streams]
        self._missing.update(wanted)
        if peer < self._identity.rank:
            self._due.update(dict.fromkeys(wanted, 0.0))

    def _open_connection(self, connection: auth.ConnectionId) -> None:
        address = self._addresses[connection.peer]
        sock = socket.socket(get_address_family(address[0]), socket.SOCK_STREAM)
        sock.setblocking(False)
        code = sock.connect_ex(address)
        if code in (0, errno.EINPROGRESS):  # how it went shows once the socket is writable
            protocol = self._run_client_handshake(connection)
            self.handshakes.start_outgoing_handshake(sock, address[0], connection, protocol)
        else:
            sock.close()
            self._schedule_connection_retry(connection, OSError(code, os.strerror(code)))

    def _run_client_handshake(self, connection: auth.ConnectionId) -> auth.Frames[Connected]:
        yield from auth.client_handshake(self._identity, connection)
        shares = connection.stream == 0 and connection.peer in self._sharing
        return connection, (yield from accept_shared_memory(self._wake_event)) if shares else None

    def _run_server_handshake(self) -> auth.Frames[Connected]:
        connection = yield from auth.server_handshake(self._identity, self._check_new_connection)
        shares = connection.stream == 0 and connection.peer in self._sharing
        memory = (yield from offer_shared_memory(self._options.ring_bytes, self._wake_event)) if shares else None
        return connection, memory

    def _check_new_connection(self, connection: auth.ConnectionId) -> None:
        peer, stream = connection
        valid = stream == CALL_BACK if peer < self._identity.rank else stream <= self._options.streams
        valid = valid and peer in self._addresses
        if not valid or self._is_duplicate(connection):
            problem = "is connected already" if valid else "is not expected"
            raise auth.HandshakeRejected(
                f"rank {connection.peer}, stream {connection.stream}, {problem}. "
                "A rank accepts each TCP connection only once, and only from a higher-ranked peer."
            )

    def _is_duplicate(self, connection: auth.ConnectionId) -> bool:
        return connection.stream != CALL_BACK and connection.peer in self._wanted and connection not in self._missing

    def _register_connection(self, handshake: Handshake[Connected]) -> None:
        connection, memory = handshake.result
        self._expect_peer(connection.peer)
        if connection.stream == CALL_BACK:
            handshake.close()
            return
        if self._is_duplicate(connection):  # two concurrent connections authenticated as the same rank
            if memory is not None:
                memory.close()
            refusal = auth.HandshakeRejected(f"rank {connection.peer} is connected already")
            self.handshakes.reject_connection(handshake, refusal)
            return
        self.streams[connection] = handshake.stream
        self._missing.remove(connection)
        if memory is not None:
            self.memory[connection.peer] = memory
        elif connection.stream == 0 and connection.peer in self._sharing:
            log.info("ranks %d and %d cannot share memory; using TCP", self._identity.rank, connection.peer)
            self._expect_streams(connection.peer, range(1, 1 + self._options.streams))
        if all(each.peer != connection.peer for each in self._missing):
            self._completed.append(connection.peer)

    def _schedule_connection_retry(self, connection: auth.ConnectionId, error: Exception) -> None:
        if all(each.peer != connection.peer for each in self._missing):  # a request to call back was overtaken
            return
        attempt = self._attempts[connection] = self._attempts.get(connection, 0) + 1
        address, port = self._addresses[connection.peer]
        self._errors[connection.peer] = f"rank {connection.peer} at {address} port {port}: {error}"
        pause = min(FIRST_PAUSE_S * PAUSE_FACTOR ** (attempt - 1), MAX_PAUSE_S) * random.uniform(0.75, 1.25)
        self._due[connection] = time.monotonic() + pause


class BackgroundConnector:
    """Runs a `Connector` on a thread, so that a peer can connect while this rank computes. Owns the listener.

    Attributes:
        error: The exception that has ended the thread, or None.
    """

    def __init__(self, connector: Connector, listener: socket.socket) -> None:
        self.error: Exception | None = None
        self.build_timeout_error = connector.build_timeout_error
        self._connector = connector
        self._listener = listener
        self._requests: deque[int | None] = deque()  # None ends the thread
        self._wake = WakeEvent()
        self._thread: threading.Thread | None = None
        connector.handshakes.wake_on(self._wake)

    def start(self, on_connected: Callable[[int, Channel, Stream], None], on_error: Callable[[str], None]) -> None:
        """Start the connector thread, which calls `on_connected` for each new peer and `on_error` if it fails."""
        self._thread = threading.Thread(
            target=self._run, args=(on_connected, on_error), name="sparkdl-connector", daemon=True
        )
        self._thread.start()

    def request_peer(self, peer: int) -> None:
        """Begin to connect to a peer, without blocking."""
        self._requests.append(peer)
        self._wake.set()

    def close(self) -> None:
        """Stop the thread and stop listening."""
        self._requests.append(None)
        self._wake.set()
        if self._thread is not None:
            self._thread.join()
        self._connector.close()
        self._listener.close()
        self._wake.close()

    def _run(self, on_connected: Callable[[int, Channel, Stream], None], on_error: Callable[[str], None]) -> None:
        try:
            while True:
                self._wake.clear()
                while self._requests:
                    if (peer := self._requests.popleft()) is None:
                        return
                    self._connector.request_peer(peer)
                self._connector.advance(time.monotonic() + IDLE_S)
                for connected in self._connector.take_connected():
                    on_connected(*connected)
        except Exception as error:  # of any kind: peers would wait for this thread
            self.error = error
            on_error(f"cannot connect to further ranks: {error}")
