"""A worker's connection with the driver."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable, Mapping
from types import TracebackType
from typing import Any

from typing_extensions import Self

from sparkdl._typing import Array
from sparkdl.comm import PeerAborted
from sparkdl.comm.transport.auth import ConnectionId, Identity, Refused, client_handshake
from sparkdl.comm.transport.handshake import HANDSHAKE_S, Handshake
from sparkdl.comm.transport.options import TransportOptions
from sparkdl.comm.transport.stream import Tls, stream_over
from sparkdl.comm.transport.tls import tls_of
from sparkdl.distributed.protocol.messages import ABORT, ALIVE, ANSWERS, GATHER, Message, MessageKind
from sparkdl.distributed.protocol.wire import Wire
from sparkdl.errors import TrainingError

__all__ = ["DRIVER_HEARTBEATS", "Link"]

DRIVER_HEARTBEATS = 3  # of them within timeout_s, from either end
REPORTS_PER_S = 100  # about usage, that the driver gets at most from all ranks
RETRY_S = 0.3
MAX_ANSWER_BYTES = 1 << 20  # arrays go to the driver, not from it


class Link:
    """Reports of one rank, and the driver's answers. A driver that is silent for `timeout_s` counts as lost.

    usage: what this rank has spent, as `MessageKind.USAGE` has it, once it can tell; the driver hears it every few
    seconds.

    Errors: TrainingError from all methods; PeerAborted where the driver says that a rank has failed.
    """

    def __init__(self, wire: Wire, rank: int, size: int, timeout_s: float) -> None:
        self._wire, self._rank, self._timeout_s = wire, rank, timeout_s
        self._report_s = max(1.0, size / REPORTS_PER_S)
        self._lock = threading.Lock()
        self._closed = threading.Event()
        self.usage: Callable[[], Mapping[str, Any]] | None = None
        self._beating = threading.Thread(target=self._beat, name=f"sparkdl-link-{rank}", daemon=True)
        self._beating.start()

    @classmethod
    def to(cls, address: tuple[str, int], identity: Identity, options: TransportOptions) -> Link:
        """Connect with the coordinator at address, whose rank is the last of the identity's size.

        Returns once it has sent something: from then on its answers reach this rank.
        """
        deadline, tls = time.monotonic() + options.connect_timeout_s, tls_of(options)
        while True:
            try:
                return cls(_connected(address, identity, tls), identity.rank, identity.size, options.timeout_s)
            except (OSError, Refused) as e:
                if time.monotonic() + RETRY_S >= deadline or isinstance(e, Refused):
                    raise TrainingError(
                        f"rank {identity.rank} cannot reach the driver at {address[0]} port {address[1]}: {e}. "
                        "Executors must be able to connect to spark.driver.host; a firewall may need "
                        "network.port_range."
                    ) from e
                time.sleep(RETRY_S)

    def send(self, kind: str, data: Mapping[str, Any] | None = None, arrays: Mapping[str, Array] | None = None) -> None:
        """Report to the driver."""
        try:
            with self._lock:
                self._wire.send(Message(kind, data or {}, arrays or {}), self._timeout_s)
        except OSError as e:
            raise self._lost(e) from e

    def poll(self) -> Message | None:
        """An answer that has arrived, or None, without waiting."""
        while self._wire.pending():
            message = self._next()
            if message.kind != ALIVE:
                return self._checked(message)
        return None

    def receive(self) -> Message:
        """The driver's next answer. While it is busy it shows that it is alive; there is no other limit."""
        while (message := self._next()).kind == ALIVE:
            pass
        return self._checked(message)

    def allgather(self, text: str) -> list[str]:
        """The texts of all ranks, through the driver. Errors: PeerAborted where a rank has failed meanwhile."""
        self.send(GATHER, {"text": text})
        texts: list[str] = self.receive().data["texts"]
        return texts

    def close(self) -> None:
        """End the connection and the thread that shows the driver that this process is alive."""
        self._closed.set()
        self._wire.shut()
        self._beating.join()
        self._wire.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        self.close()

    def _beat(self) -> None:
        while not self._closed.wait(min(self._timeout_s / DRIVER_HEARTBEATS, self._report_s)):
            try:
                if self.usage is None:
                    self.send(ALIVE)
                else:
                    self.send(MessageKind.USAGE, self.usage())
            except TrainingError:
                return  # the next call of another method finds out

    def _checked(self, message: Message) -> Message:
        if message.kind == ABORT:
            raise PeerAborted(message.data["reason"], rank=self._rank, culprit=message.data["culprit"])
        return message

    def _next(self) -> Message:
        try:
            return self._wire.receive(self._timeout_s)
        except OSError as e:
            raise self._lost(e) from e

    def _lost(self, error: OSError) -> TrainingError:
        why = f"it has been silent for {self._timeout_s:g} s" if isinstance(error, TimeoutError) else str(error)
        return TrainingError(f"rank {self._rank} has lost the driver: {why}")


def _connected(address: tuple[str, int], identity: Identity, tls: Tls | None) -> Wire:
    """An authenticated connection over which the driver has sent its first message."""
    stream = stream_over(socket.create_connection(address, HANDSHAKE_S), tls, address[0])
    try:
        handshake = Handshake(stream, client_handshake(identity, ConnectionId(identity.size - 1, 0)))
        while events := handshake.advance():
            stream.wait(events, handshake.deadline - time.monotonic())
        wire = Wire(stream, "the driver", ANSWERS, MAX_ANSWER_BYTES)
        wire.receive(HANDSHAKE_S)
    except BaseException:
        stream.close()
        raise
    return wire
