"""A process group made of some of the ranks of another transport."""

from __future__ import annotations

from collections.abc import Sequence

from sparkdl._base.typing import Array
from sparkdl.comm.transport.arena import SharedMemoryArena
from sparkdl.comm.transport.base import SendHandle, Transport
from sparkdl.comm.transport.errors import Op

__all__ = ["Subgroup"]


class Subgroup(Transport):
    """A view of a transport that is restricted to `ranks`, renumbered from 0 in that order.

    Error messages use the parent's rank numbers. Closing or aborting the view also closes the parent.
    """

    def __init__(self, transport: Transport, ranks: Sequence[int]) -> None:
        self._transport, self._ranks = transport, tuple(ranks)
        self._numbers = {rank: number for number, rank in enumerate(self._ranks)}
        self.rank, self.size = self._numbers[transport.rank], len(self._ranks)
        self.hosts = tuple(transport.hosts[rank] for rank in self._ranks)
        self.timeout_s, self.arena = transport.timeout_s, transport.get_subgroup_shared_memory(self._ranks)

    def isend(self, peer: int, tag: int, buf: Array) -> SendHandle:
        return self._transport.isend(self._ranks[peer], tag, buf)

    def recv(self, peer: int, tag: int, out: Array) -> None:
        self._transport.recv(self._ranks[peer], tag, out)

    def recv_reduce(self, peer: int, tag: int, out: Array, op: Op) -> None:
        self._transport.recv_reduce(self._ranks[peer], tag, out, op)

    def wait_any(self, peers: Sequence[int], timeout_s: float | None = None) -> int | None:
        ready = self._transport.wait_any([self._ranks[peer] for peer in peers], timeout_s)
        return None if ready is None else self._numbers[ready]

    def get_subgroup_shared_memory(self, ranks: Sequence[int]) -> SharedMemoryArena | None:
        return self._transport.get_subgroup_shared_memory([self._ranks[rank] for rank in ranks])

    def abort(self, reason: str) -> None:
        self._transport.abort(reason)

    def interrupt(self, reason: str) -> None:
        self._transport.interrupt(reason)

    def close(self) -> None:
        self._transport.close()
