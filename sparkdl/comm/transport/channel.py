"""The interface of a channel: the TCP or shared-memory connection that carries data between two ranks."""

from __future__ import annotations

import select
from abc import ABC, abstractmethod
from typing import Protocol

from sparkdl._base.typing import Array
from sparkdl.comm.transport.errors import Op
from sparkdl.comm.transport.frames import FrameError, Header
from sparkdl.errors import SparkdlError


class ChannelClosed(SparkdlError):
    """The peer rank closed its end of a data connection."""


class UnexpectedMessage(SparkdlError):
    """The received message header differs from the expected one."""

    @classmethod
    def from_header_bytes(cls, header: bytes) -> UnexpectedMessage:
        """Create the error from the raw bytes of the received header."""
        try:
            return cls(str(Header.unpack(header)))
        except FrameError as error:
            return cls(str(error))


class Transfer(Protocol):
    """A send or receive in progress."""

    @property
    def done(self) -> bool: ...

    def poll_progress(self) -> bool:
        """Advance the transfer without blocking, and return whether it made progress."""


class _CompletedSend:
    """A send that needed no queueing, usable as both a `Transfer` and a `SendHandle`."""

    done = True

    def poll_progress(self) -> bool:
        return False

    def wait(self) -> None:
        pass


COMPLETED_SEND = _CompletedSend()


class Channel(ABC):
    """An ordered, non-blocking, full-duplex connection to one peer.

    Operations may raise ChannelClosed or UnexpectedMessage.
    """

    @abstractmethod
    def send(self, header: Header, buf: Array) -> Transfer:
        """Queue a message and begin to send it."""

    @abstractmethod
    def advance_sends(self) -> bool:
        """Advance the queued sends, and return whether any made progress."""

    @property
    @abstractmethod
    def has_pending_sends(self) -> bool:
        """Whether any outgoing messages have not been fully sent yet."""

    @abstractmethod
    def start_receive(self, header: Header, out: Array, op: Op | None) -> Transfer:
        """Start receiving a message that must match `header`, copying it into `out` or reducing it with `op`."""

    @property
    @abstractmethod
    def readable(self) -> bool:
        """Whether a new message has started to arrive or the peer has disconnected."""

    @abstractmethod
    def register_for_wakeup(self, poller: select.poll, reading: bool) -> bool:
        """Prepare to sleep on `poller` until this channel can send or, if `reading` is true, receive.

        Return False if the channel is already ready, in which case the caller must not sleep.
        """

    @abstractmethod
    def close(self) -> None:
        """Release the channel's sockets or memory."""
