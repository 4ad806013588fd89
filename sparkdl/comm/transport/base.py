"""The transport interface: ordered, full-duplex messages between ranks, with timeouts."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from types import TracebackType
from typing import Protocol, Self

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.comm.transport.arena import SharedMemoryArena
from sparkdl.comm.transport.errors import Op


class SendHandle(Protocol):
    """A send in progress. Its buffer may be reused once `wait` returns."""

    def wait(self) -> None: ...


def wait_for_all(sends: Iterable[SendHandle]) -> None:
    """Block until the buffers of all `sends` may be reused."""
    for send in sends:
        send.wait()


class Transport(ABC):
    """Point-to-point messages between ranks. Only `interrupt` is thread-safe.

    A message is a contiguous one-dimensional array. Messages from a peer must be received in the order they were sent,
    with the same tag, dtype and length; anything else raises MessageMismatch. This lets bytes go directly into the
    output array without buffering.

    `isend` returns immediately, and the send progresses during later `recv`, `recv_reduce` and `wait` calls. Two ranks
    can therefore send each other large messages and then receive, but they deadlock until the timeout if both wait
    before receiving.

    Failures raise CommError, after which the transport is unusable and the output array is undefined.

    Attributes:
        rank: Index of this rank.
        size: Number of ranks.
        timeout_s: Time without a heartbeat after which a peer is lost. A live peer may block an operation for up to
            `TransportOptions.operation_timeout_s`.
    """

    rank: int
    size: int
    timeout_s: float
    hosts: tuple[str, ...]  # by rank, the same on all ranks: equal names where memory may be shared
    arena: SharedMemoryArena | None = None  # memory that the ranks of this host can share
    sent_bytes: int = 0  # of messages that went over the network

    @abstractmethod
    def isend(self, peer: int, tag: int, buf: Array) -> SendHandle:
        """Start a non-blocking send.

        Args:
            peer: Destination rank.
            tag: Integer that the receiver must match.
            buf: Array (count,), which must not change until the send completes.

        Returns:
            An object whose `wait()` method blocks until the send is complete.
        """

    @abstractmethod
    def recv(self, peer: int, tag: int, out: Array) -> None:
        """Receive the next message from a peer, in place.

        Args:
            peer: Source rank.
            tag: Expected tag.
            out: Array (count,) to fill, with the message's dtype and length.
        """

    @abstractmethod
    def recv_reduce(self, peer: int, tag: int, out: Array, op: Op) -> None:
        """Receive the next message from a peer and reduce it into `out` as it arrives, in place.

        Args:
            peer: Source rank.
            tag: Expected tag.
            out: Accumulator (count,), with the message's dtype and length.
            op: "sum" or "max".
        """

    @abstractmethod
    def wait_any(self, peers: Sequence[int], timeout_s: float | None = None) -> int | None:
        """Wait until a message starts to arrive from one of several peers, without receiving it.

        Args:
            peers: Ranks to watch, in order of priority.
            timeout_s: Maximum wait. By default, wait for as long as all peers are alive. Pending sends keep advancing.

        Returns:
            The rank of the sender, or None on timeout. A peer that has disconnected is also returned, and receiving
                from that peer raises CommError.
        """

    def get_subgroup_shared_memory(self, ranks: Sequence[int]) -> SharedMemoryArena | None:
        """Return the shared memory (arena) that a subset of the ranks uses for collectives.

        Args:
            ranks: The ranks of the subset, which must include this rank.

        Returns:
            This rank's view of the memory, or None if the transport has no shared memory, which is the default.
        """
        return None

    @abstractmethod
    def abort(self, reason: str) -> None:
        """Tell all peers that this rank has failed and why, and close the transport.

        Args:
            reason: Description of the failure, for the error that the peers raise.
        """

    @abstractmethod
    def interrupt(self, reason: str) -> None:
        """Make the current and all later operations fail, and send `reason` to the peers. Thread-safe.

        Args:
            reason: Why communication is being stopped, for the error messages.
        """

    @abstractmethod
    def close(self) -> None:
        """Disconnect from the peers normally, and release sockets, threads and memory. Safe to call repeatedly."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        if error is None:
            self.close()
        else:
            self.abort(f"{type(error).__name__}: {error}")


def reduce_into(out: Array, incoming: Array, op: Op) -> None:
    """Compute out = op(out, incoming) in place, without warnings for overflow or NaN.

    NumPy adds float16 in float32 and rounds once. "max" propagates NaN.
    """
    with np.errstate(over="ignore", invalid="ignore"):
        (np.add if op == "sum" else np.maximum)(out, incoming, out=out)
