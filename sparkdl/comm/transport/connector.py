"""Establish a rank's connections in a single-threaded event loop.

In each pair, the higher rank connects to the lower one. Duplicate connections, and those with a wrong secret or from
before a restart, are logged and rejected without disturbing the others.
"""

from __future__ import annotations

import errno
import logging
import os
import random
import socket
import time
from collections.abc import Iterable, Mapping

from sparkdl.comm.transport.addresses import get_address_family
from sparkdl.comm.transport.auth import (
    ConnectionId,
    Frames,
    HandshakeRejected,
    RankCredentials,
    client_handshake,
    server_handshake,
)
from sparkdl.comm.transport.base import RendezvousError
from sparkdl.comm.transport.handshake import Handshake, HandshakeEventLoop
from sparkdl.comm.transport.memory_sharing import accept_shared_memory, offer_shared_memory
from sparkdl.comm.transport.options import TransportOptions
from sparkdl.comm.transport.shared_memory import SharedMemoryChannel
from sparkdl.comm.transport.stream import Stream
from sparkdl.comm.transport.tls import get_tls_factory
from sparkdl.comm.transport.wake_event import WakeEvent

__all__ = ["Connector"]

log = logging.getLogger(__name__)

FIRST_PAUSE_S, PAUSE_FACTOR, MAX_PAUSE_S = 0.25, 1.3, 3.0  # between attempts to connect to a peer

Connected = tuple[ConnectionId, SharedMemoryChannel | None]


class Connector:
    """Opens and authenticates the connections from one rank to its peers.

    Afterwards, the attribute `streams` holds the TCP connections and `memory` holds the shared-memory channels. Peers
    listed in `sharing` exchange data through shared memory, or over TCP if that cannot be set up.
    """

    def __init__(
        self,
        identity: RankCredentials,
        listener: socket.socket,
        addresses: Mapping[int, tuple[str, int]],
        sharing: Iterable[int],
        wake_event: WakeEvent,
        options: TransportOptions,
    ) -> None:
        self.streams: dict[ConnectionId, Stream] = {}
        self.memory: dict[int, SharedMemoryChannel] = {}
        self._identity, self._addresses, self._wake_event, self._options = identity, addresses, wake_event, options
        self._sharing = frozenset(sharing)
        self._missing = {ConnectionId(peer, 0) for peer in addresses}
        self._due: dict[ConnectionId, float] = {}  # when to try next, for those that this rank begins
        self._attempts: dict[ConnectionId, int] = {}
        self._errors: dict[int, str] = {}  # the latest error for each peer
        expected = len(addresses) * (1 + options.streams)
        self._handshakes: HandshakeEventLoop[Connected] = HandshakeEventLoop(
            f"rank {identity.rank}", listener, get_tls_factory(options), self._run_server_handshake, expected
        )

    def connect_to_peers(self) -> None:
        """Connect to all peers within `connect_timeout_s`, or raise RendezvousError listing the missing ones."""
        deadline = time.monotonic() + self._options.connect_timeout_s
        for peer in self._addresses:
            if peer not in self._sharing:
                self._schedule_tcp_data_connections(peer)
        self._due = {each: 0.0 for each in sorted(self._missing) if each.peer < self._identity.rank}
        try:
            while self._missing:
                self._advance_handshakes(deadline)
        except BaseException:
            self.close()
            raise
        finally:
            self._handshakes.close()

    def close(self) -> None:
        """Close all connections made so far."""
        for stream in self.streams.values():
            stream.close()
        for channel in self.memory.values():
            channel.close()
        self.streams, self.memory = {}, {}

    def _advance_handshakes(self, deadline: float) -> None:
        now = time.monotonic()
        if now >= deadline:
            raise self._build_timeout_error()
        for connection in [each for each, at in self._due.items() if at <= now]:
            del self._due[connection]
            self._open_connection(connection)
        for handshake in self._handshakes.advance(min([deadline, *self._due.values()])):
            if handshake.error is None:
                self._register_connection(handshake)
            elif handshake.connection is not None:
                self._schedule_connection_retry(handshake.connection, handshake.error)

    def _schedule_tcp_data_connections(self, peer: int) -> None:
        wanted = [ConnectionId(peer, stream) for stream in range(1, 1 + self._options.streams)]
        self._missing.update(wanted)
        if peer < self._identity.rank:
            self._due.update(dict.fromkeys(wanted, 0.0))

    def _open_connection(self, connection: ConnectionId) -> None:
        address = self._addresses[connection.peer]
        sock = socket.socket(get_address_family(address[0]), socket.SOCK_STREAM)
        sock.setblocking(False)
        code = sock.connect_ex(address)
        if code in (0, errno.EINPROGRESS):  # how it went shows once the socket is writable
            self._handshakes.start_outgoing_handshake(
                sock, address[0], connection, self._run_client_handshake(connection)
            )
        else:
            sock.close()
            self._schedule_connection_retry(connection, OSError(code, os.strerror(code)))

    def _run_client_handshake(self, connection: ConnectionId) -> Frames[Connected]:
        yield from client_handshake(self._identity, connection)
        shares = connection.stream == 0 and connection.peer in self._sharing
        return connection, (yield from accept_shared_memory(self._wake_event)) if shares else None

    def _run_server_handshake(self) -> Frames[Connected]:
        connection = yield from server_handshake(self._identity, self._check_new_connection)
        shares = connection.stream == 0 and connection.peer in self._sharing
        return connection, (
            yield from offer_shared_memory(self._options.ring_bytes, self._wake_event)
        ) if shares else None

    def _check_new_connection(self, connection: ConnectionId) -> None:
        if connection.peer < self._identity.rank or connection not in self._missing:
            problem = "is connected already" if connection in self.streams else "is not expected"
            raise HandshakeRejected(
                f"rank {connection.peer}, stream {connection.stream}, {problem}. "
                "A rank accepts each TCP connection only once, and only from a higher-ranked peer."
            )

    def _register_connection(self, handshake: Handshake[Connected]) -> None:
        connection, memory = handshake.result
        if connection in self.streams:  # two concurrent connections authenticated as the same rank
            if memory is not None:
                memory.close()
            self._handshakes.reject_connection(
                handshake, HandshakeRejected(f"rank {connection.peer} is connected already")
            )
            return
        self.streams[connection] = handshake.stream
        self._missing.remove(connection)
        if memory is not None:
            self.memory[connection.peer] = memory
        elif connection.stream == 0 and connection.peer in self._sharing:
            log.info("ranks %d and %d cannot share memory; using TCP", self._identity.rank, connection.peer)
            self._schedule_tcp_data_connections(connection.peer)

    def _schedule_connection_retry(self, connection: ConnectionId, error: Exception) -> None:
        attempt = self._attempts[connection] = self._attempts.get(connection, 0) + 1
        address, port = self._addresses[connection.peer]
        self._errors[connection.peer] = f"rank {connection.peer} at {address} port {port}: {error}"
        pause = min(FIRST_PAUSE_S * PAUSE_FACTOR ** (attempt - 1), MAX_PAUSE_S) * random.uniform(0.75, 1.25)
        self._due[connection] = time.monotonic() + pause

    def _build_timeout_error(self) -> RendezvousError:
        missing = sorted({connection.peer for connection in self._missing})
        reasons = [self._errors.get(peer, f"rank {peer} has not connected") for peer in missing[:3]]
        return RendezvousError(
            f"not connected with ranks {missing} within {self._options.connect_timeout_s:.0f} s ({'; '.join(reasons)})",
            rank=self._identity.rank,
            culprit=missing[0],
        )
