"""A rank's connection to the driver."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from types import TracebackType
from typing import Any

from sparkdl._base.typing import Array
from sparkdl.backends.errors import DriverUnreachableError
from sparkdl.comm.descriptors import find_descriptor_error
from sparkdl.comm.transport.auth import ConnectionId, HandshakeRejected, RankCredentials, client_handshake
from sparkdl.comm.transport.errors import PeerAborted
from sparkdl.comm.transport.handshake import HANDSHAKE_S, Handshake
from sparkdl.comm.transport.options import TransportOptions
from sparkdl.comm.transport.stream import Tls, wrap_socket
from sparkdl.comm.transport.tls import get_tls_factory
from sparkdl.distributed.protocol.messages import ABORT, ALIVE, ANSWERS, GATHER, Message, MessageKind, MessageSchema
from sparkdl.distributed.protocol.wire import MessageConnection
from sparkdl.errors import ConfigError, TrainingError

DRIVER_HEARTBEATS = 3  # heartbeats per timeout_s, in each direction
REPORTS_PER_S = 100  # cap on the usage reports of all ranks together
RETRY_S = 0.3
MAX_ANSWER_BYTES = 1 << 20


class DriverConnection(AbstractContextManager["DriverConnection"]):
    """Send a rank's reports to the driver and receive its replies.

    Methods raise TrainingError if the driver is silent for `timeout_s`, and PeerAborted if it reports a failed rank.

    Attributes:
        usage: Function that measures this worker's resource usage. Once set, its reports replace plain heartbeats.
    """

    def __init__(self, wire: MessageConnection, rank: int, size: int, timeout_s: float) -> None:
        self._wire, self._rank, self._timeout_s = wire, rank, timeout_s
        self._report_s = max(1.0, size / REPORTS_PER_S)
        self._lock = threading.Lock()
        self._deferred: list[Message] = []  # stop requests that arrived during a request
        self._closed = threading.Event()
        self.usage: Callable[[], Mapping[str, Any]] | None = None
        name = f"sparkdl-link-{rank}"
        self._heartbeat_thread = threading.Thread(target=self._send_heartbeats, name=name, daemon=True)
        self._heartbeat_thread.start()

    @classmethod
    def connect(
        cls,
        address: tuple[str, int],
        identity: RankCredentials,
        options: TransportOptions,
        *,
        schemas: Mapping[str, MessageSchema] = ANSWERS,
        max_bytes: int = MAX_ANSWER_BYTES,
    ) -> DriverConnection:
        """Connect to the coordinator at `address` and wait for its first heartbeat.

        `schemas` and `max_bytes` restrict the driver's messages and the size of their arrays.

        Raises:
            DriverUnreachableError: If that does not succeed within `options.connect_timeout_s`.
            ConfigError: If this process has no descriptor left.
        """
        deadline, tls = time.monotonic() + options.connect_timeout_s, get_tls_factory(options)
        while True:
            try:
                wire = _connect(address, identity, tls, schemas, max_bytes)
                return cls(wire, identity.rank, identity.size, options.timeout_s)
            except (OSError, HandshakeRejected) as e:
                if (limit_error := find_descriptor_error(e)) is not None:
                    raise ConfigError(str(limit_error)) from e
                if time.monotonic() + RETRY_S >= deadline or isinstance(e, HandshakeRejected):
                    raise DriverUnreachableError(
                        f"rank {identity.rank} cannot reach the driver at {address[0]} port {address[1]}: {e}. "
                        "Executors must be able to connect to spark.driver.host. If a firewall is in the way, set "
                        "network.port_range to ports that it allows."
                    ) from e
                time.sleep(RETRY_S)

    def send(self, kind: str, data: Mapping[str, Any] | None = None, arrays: Mapping[str, Array] | None = None) -> None:
        """Send a message to the driver."""
        try:
            with self._lock:
                self._wire.send(Message(kind, data or {}, arrays or {}), self._timeout_s)
        except OSError as e:
            raise self._build_lost_driver_error(e) from e

    def poll(self) -> Message | None:
        """Return a pending message from the driver, or None, without blocking."""
        if self._deferred:
            return self._deferred.pop(0)
        while self._wire.has_pending_data():
            message = self._read_message()
            if message.kind != ALIVE:
                return self._raise_if_aborted(message)
        return None

    def receive(self) -> Message:
        """Wait for the driver's next message for as long as its heartbeats keep arriving."""
        while (message := self._read_message()).kind == ALIVE:
            pass
        return self._raise_if_aborted(message)

    def allgather(self, text: str) -> list[str]:
        """Exchange one string with all ranks through the driver, and return the strings in rank order."""
        texts: list[str] = self.request(GATHER, {"text": text}).data["texts"]
        return texts

    def request(self, kind: str, data: Mapping[str, Any]) -> Message:
        """Send a message, and wait for the driver's answer of the same kind."""
        self.send(kind, data)
        while (message := self.receive()).kind != kind:
            self._deferred.append(message)
        return message

    def close(self) -> None:
        """Close the connection and stop the heartbeat thread."""
        self._closed.set()
        self._wire.shutdown()
        self._heartbeat_thread.join()
        self._wire.close()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        self.close()

    def _send_heartbeats(self) -> None:
        while not self._closed.wait(min(self._timeout_s / DRIVER_HEARTBEATS, self._report_s)):
            try:
                if self.usage is None:
                    self.send(ALIVE)
                else:
                    self.send(MessageKind.USAGE, self.usage())
            except TrainingError:
                return  # the next call of another method finds out

    def _raise_if_aborted(self, message: Message) -> Message:
        if message.kind == ABORT:
            raise PeerAborted(message.data["reason"], rank=self._rank, culprit=message.data["culprit"])
        return message

    def _read_message(self) -> Message:
        try:
            return self._wire.receive(self._timeout_s)
        except OSError as e:
            raise self._build_lost_driver_error(e) from e

    def _build_lost_driver_error(self, error: OSError) -> TrainingError:
        why = f"it has been silent for {self._timeout_s:g} s" if isinstance(error, TimeoutError) else str(error)
        return TrainingError(f"rank {self._rank} has lost the driver: {why}")


def _connect(
    address: tuple[str, int],
    identity: RankCredentials,
    tls: Tls | None,
    schemas: Mapping[str, MessageSchema],
    max_bytes: int,
) -> MessageConnection:
    """Open an authenticated connection and wait for the driver's first message."""
    stream = wrap_socket(socket.create_connection(address, HANDSHAKE_S), tls, address[0])
    try:
        handshake = Handshake(stream, client_handshake(identity, ConnectionId(identity.size - 1, 0)))
        while events := handshake.advance():
            stream.wait(events, handshake.deadline - time.monotonic())
        wire = MessageConnection(stream, "the driver", schemas, max_bytes)
        wire.receive(HANDSHAKE_S)
    except BaseException:
        stream.close()
        raise
    return wire
