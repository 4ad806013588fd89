"""The contract of a transport: ordered messages between ranks, in both directions at once, with deadlines."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from types import TracebackType
from typing import Protocol

import numpy as np
from typing_extensions import Self

from sparkdl._typing import Array
from sparkdl.comm.transport.arena import Arena
from sparkdl.comm.transport.basics import (
    NO_DATA,
    CommError,
    MessageMismatch,
    Op,
    OperationTimeout,
    PeerAborted,
    PeerLost,
    RendezvousError,
)

__all__ = [
    "NO_DATA",
    "Array",
    "CommError",
    "MessageMismatch",
    "Op",
    "OperationTimeout",
    "PeerAborted",
    "PeerLost",
    "Pending",
    "RendezvousError",
    "Transport",
    "reduce_into",
]


class Pending(Protocol):
    """A send under way; it is complete, and its buffer free again, when `wait` returns."""

    def wait(self) -> None: ...


class Transport(ABC):
    """Messages between `size` ranks; this one is `rank`. One thread at a time may call it, `interrupt` excepted.

    A message is a contiguous one-dimensional array. Those from one peer must be received in the order in which they
    were sent, with the same tag, dtype and count: anything else is a MessageMismatch that names both ranks and both
    messages. (So no message has to be buffered, and its bytes go directly into `out`.)

    `isend` starts a send and returns; what the channel cannot take at once is sent by later `recv`, `recv_reduce` and
    `wait` calls in the caller's thread. So two ranks that send each other 64 MiB and then receive do not deadlock; two
    that *wait* for such a send before they receive do, until the deadline.

    After an error the transport is broken, and the contents of `out` are undefined.

    A peer that shows no sign of life for `timeout_s` is lost. One that is alive may keep an operation waiting for up to
    `operation_timeout_s`.
    """

    rank: int
    size: int
    timeout_s: float
    hosts: tuple[str, ...]  # by rank, the same on all ranks: equal names where memory may be shared
    arena: Arena | None = None  # memory that the ranks of this host can share
    sent_bytes: int = 0  # of messages that went over the network

    @abstractmethod
    def isend(self, peer: int, tag: int, buf: Array) -> Pending:
        """Start to send buf (count,) to peer. Leave buf alone until the returned send is complete."""

    @abstractmethod
    def recv(self, peer: int, tag: int, out: Array) -> None:
        """Fill out (count,) with the next message from peer."""

    @abstractmethod
    def recv_reduce(self, peer: int, tag: int, out: Array, op: Op) -> None:
        """out = op(out, next message from peer), in place, piece by piece as it arrives."""

    @abstractmethod
    def wait_any(self, peers: Sequence[int], timeout_s: float | None = None) -> int | None:
        """Return the first of peers from which a message has begun to arrive; the message is not received yet.

        None after timeout_s; without one, it waits as long as all peers are alive. Sends go on meanwhile. A peer that
        has left is returned too: the next recv raises the error.
        """

    @abstractmethod
    def subgroup_arena(self, ranks: Sequence[int]) -> Arena | None:
        """As `arena`, for some of the ranks, in the order in which they count; this one is among them."""

    @abstractmethod
    def abort(self, reason: str) -> None:
        """Tell all peers that this rank has failed and why, and close the transport."""

    @abstractmethod
    def interrupt(self, reason: str) -> None:
        """From any thread: tell the peers why, and make the current operation and all later ones fail."""

    @abstractmethod
    def close(self) -> None:
        """Leave without an error, and release sockets, threads and memory. May be called more than once."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        if error is None:
            self.close()
        else:
            self.abort(f"{type(error).__name__}: {error}")


def reduce_into(out: Array, incoming: Array, op: Op) -> None:
    """out = op(out, incoming), in place. NumPy adds float16 in float32 and rounds once; max keeps NaN.

    Infinities and NaN raise no warning: what they mean is the caller's concern.
    """
    with np.errstate(over="ignore", invalid="ignore"):
        (np.add if op == "sum" else np.maximum)(out, incoming, out=out)
