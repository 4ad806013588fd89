"""The contract of a channel: it carries the messages of one pair of ranks, for `Mesh`."""

from __future__ import annotations

import select
from abc import ABC, abstractmethod
from typing import Protocol

from sparkdl._typing import Array
from sparkdl.comm.transport.basics import Op
from sparkdl.comm.transport.frames import FrameError, Header

__all__ = ["Channel", "ChannelClosed", "Transfer", "Unexpected"]


class ChannelClosed(Exception):
    """The peer has closed its end; the text says how that was noticed."""


class Unexpected(Exception):
    """The peer has sent another message than the expected one; the text says which."""

    @classmethod
    def of(cls, header: bytes) -> Unexpected:
        """From the header that was received."""
        try:
            return cls(str(Header.unpack(header)))
        except FrameError as error:
            return cls(str(error))


class Transfer(Protocol):
    """A send or receive under way."""

    @property
    def done(self) -> bool: ...

    def step(self) -> bool:
        """Do what can be done without waiting; returns whether anything moved."""


class Channel(ABC):
    """An ordered, non-blocking connection with one peer, in both directions. Errors: ChannelClosed, Unexpected."""

    @abstractmethod
    def send(self, header: Header, buf: Array) -> Transfer:
        """Queue a message and begin to send it."""

    @abstractmethod
    def push(self) -> bool:
        """Go on with the queued sends; returns whether anything moved."""

    @property
    @abstractmethod
    def sending(self) -> bool:
        """Whether sends are queued."""

    @abstractmethod
    def expect(self, header: Header, out: Array, op: Op | None) -> Transfer:
        """Receive the next message, which must have this header, into out, or reduce it into out."""

    @property
    @abstractmethod
    def news(self) -> bool:
        """Whether a message that is not being received has begun to arrive, or the peer has left."""

    @abstractmethod
    def watch(self, poller: select.poll, reading: bool) -> bool:
        """Register with the poller for room to send and, if reading, data to receive; False if there is some now."""

    @abstractmethod
    def close(self) -> None:
        """Release what the channel holds."""
