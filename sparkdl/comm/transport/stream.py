"""Non-blocking byte streams over a socket, plain or TLS."""

from __future__ import annotations

import os
import select
import selectors
import socket
import ssl
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from sparkdl.errors import SparkdlError

PARTS = 10  # number of intervals into which a timeout is split
KEEPALIVE_S = 60  # there may be no data for hours, and firewalls forget connections that are idle for some minutes

Buffer = Any  # bytes, memoryview or contiguous 1-D array; collections.abc.Buffer has no length
Tls = Callable[[bool], ssl.SSLContext]  # makes the context of a connection, given server_side


class _StreamTimeout(SparkdlError, TimeoutError):
    """The socket did not become ready in time."""


class _StreamClosed(SparkdlError, ConnectionResetError):
    """The peer closed the connection."""


class Stream(ABC):
    """A non-blocking byte stream. Reads and writes return a byte count, 0 if they would block, or raise OSError."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock

    def fileno(self) -> int:
        return self._sock.fileno()

    def close(self) -> None:
        self._sock.close()

    def shutdown(self) -> None:
        """Shut down both directions, which wakes any waiting thread. The socket stays open until `close`."""
        with suppress(OSError):  # it may have ended already
            self._sock.shutdown(socket.SHUT_RDWR)

    def limit_local_send_buffer(self, nbytes: int) -> None:
        """Limit the send buffer to about `nbytes` if the peer is on the same host."""
        with suppress(OSError):  # if the peer has left already, the first message shows it
            if self._sock.getsockname()[0] == self._sock.getpeername()[0]:
                self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, nbytes)

    @property
    def readable(self) -> bool:
        """Whether the socket has data to read or the connection has ended."""
        return self._poll_socket(selectors.EVENT_READ, 0.0)

    def wait(self, events: int, timeout_s: float) -> None:
        """Wait until the socket is ready for one of the selector events, or raise TimeoutError.

        The timeout is split into several short waits. If this process is suspended, only one of those waits expires, so
        the pause does not use up the whole timeout.
        """
        if not any(self._poll_socket(events, timeout_s / PARTS) for _ in range(PARTS)):
            raise _StreamTimeout(f"the peer did not respond within {max(timeout_s, 0):.3g} s")

    @abstractmethod
    def advance_connection_setup(self) -> int:
        """Advance connection setup, including TLS. Return the selector events to wait for, or 0 when ready."""

    @abstractmethod
    def read(self, *views: Buffer) -> int:
        """Read the available bytes into the given buffers in order, and return the number of bytes read."""

    @abstractmethod
    def write(self, *views: Buffer) -> int:
        """Write as many bytes from the given buffers as the socket accepts, and return the number written."""

    def _poll_socket(self, events: int, timeout_s: float) -> bool:
        poller = select.poll()  # unlike select(), takes descriptors of any number
        wanted = (events & selectors.EVENT_READ and select.POLLIN) | (events & selectors.EVENT_WRITE and select.POLLOUT)
        poller.register(self._sock, wanted)
        return bool(poller.poll(max(0.0, timeout_s) * 1e3))

    def _check_connected(self) -> None:
        """Raise OSError if the socket's non-blocking connection attempt has failed."""
        if code := self._sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            raise OSError(code, os.strerror(code))


class PlainStream(Stream):
    """An unencrypted TCP stream. A message's header and payload are sent or received in one system call."""

    def advance_connection_setup(self) -> int:
        self._check_connected()
        return 0

    def read(self, *views: Buffer) -> int:
        try:
            count = os.readv(self._sock.fileno(), views)
        except BlockingIOError:
            return 0
        if not count:
            raise _StreamClosed("connection closed by the peer")
        return count

    def write(self, *views: Buffer) -> int:
        try:
            return os.writev(self._sock.fileno(), views)
        except BlockingIOError:
            return 0


class TlsStream(Stream):
    """A TLS stream. A read returns 0 only when the TLS layer has no buffered data either.

    `context(server_side)` creates the SSL context. `server_name` is None on the listening side.
    """

    def __init__(self, sock: socket.socket, context: Callable[[bool], ssl.SSLContext], server_name: str | None) -> None:
        super().__init__(sock)
        self._context, self._server_name = context, server_name
        self._tls: ssl.SSLSocket | None = None

    @property
    def readable(self) -> bool:
        return (self._tls is not None and self._tls.pending() > 0) or super().readable

    def advance_connection_setup(self) -> int:
        if self._tls is None:
            self._check_connected()
            server_side = self._server_name is None
            self._sock = self._tls = self._context(server_side).wrap_socket(
                self._sock, server_side=server_side, do_handshake_on_connect=False, server_hostname=self._server_name
            )
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return selectors.EVENT_READ
        except ssl.SSLWantWriteError:
            return selectors.EVENT_WRITE
        return 0

    def read(self, *views: Buffer) -> int:
        try:
            count = self._sock.recv_into(memoryview(next(filter(len, views))).cast("B"))
        except ssl.SSLWantReadError, ssl.SSLWantWriteError:
            return 0
        if not count:
            raise _StreamClosed("connection closed by the peer")
        return count

    def write(self, *views: Buffer) -> int:
        total = 0
        for view in filter(len, views):  # all of them, so that a short message is sent at once
            try:
                count = self._sock.send(view)
            except ssl.SSLWantReadError, ssl.SSLWantWriteError:
                break
            total += count
            if count < memoryview(view).nbytes:
                break
        return total


def wrap_socket(sock: socket.socket, tls: Tls | None, server_name: str | None) -> Stream:
    """Wrap a socket in a non-blocking stream. `server_name` is None on the listening side."""
    sock.setblocking(False)
    with suppress(OSError):  # macOS refuses options once the peer has reset the connection; the first read reports that
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        if hasattr(socket, "TCP_KEEPIDLE"):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_S)
    return PlainStream(sock) if tls is None else TlsStream(sock, tls, server_name)
